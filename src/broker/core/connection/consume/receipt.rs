//! Adds [receipts](crate::node::receipt) to a connection's deliveries, and handles the receipts that it publishes.

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{BrokerError, ChannelId, ClusterLevel, ConsumerId, ErrorCode, QueueId, SetId};
use leveret_client::{ChannelAnswer, Lease, PublishRequest};
use leveret_queue::set::Command;

use crate::connection::Connection;
use crate::node::receipt::{HEADER, Receipt, parse_outcome, receipt_command};
use crate::rules::answers::channel_error;

impl Connection {
    pub(crate) fn level(&self) -> ClusterLevel {
        self.node.level()
    }

    /// Handles a publish to the exchange for receipts.
    pub(in crate::connection) fn publish_receipt(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
    ) -> Result<(), BrokerError> {
        match self.command_for_receipt_publish(publish)? {
            Some((set, command)) => {
                self.context.publisher.active = true;
                let Some(handle) = self.node.cluster.set(set) else {
                    return Ok(());
                };
                let pushed = handle.outbox().push_from(&self.context.mailbox, &command);
                if let Some(number) = publish.confirm {
                    let (shared, tx) = (false, false);
                    self.context
                        .publisher
                        .confirms
                        .add(set, pushed, channel, number, shared, tx);
                }
                self.context.mark_for_flush(set);
            }
            None => {
                if let Some(number) = publish.confirm {
                    self.frontend.nack_publish(channel, number);
                }
            }
        }
        Ok(())
    }

    fn command_for_receipt_publish(
        &self,
        publish: &PublishRequest,
    ) -> Result<Option<(SetId, Command)>, BrokerError> {
        let receipt = match publish.properties.header(HEADER.as_bytes()) {
            Some(AMQPValue::LongString(text)) => text.as_bytes().to_vec(),
            _ => publish.body.parts.concat(),
        };
        let visibility = publish.properties.header(b"x-visibility-timeout");
        let action = String::from_utf8_lossy(&publish.routing_key);
        let outcome = parse_outcome(&action, visibility.as_ref().and_then(as_int));
        let outcome = outcome.map_err(|text| channel_error(ErrorCode::PreconditionFailed, text))?;
        receipt_command(
            &self.node,
            &self.context.caller.user,
            &receipt,
            None,
            outcome,
        )
    }

    /// Adds a receipt to the result of a `basic.get`, if the queue issues receipts.
    pub(in crate::connection) fn add_receipt(
        &self,
        queue: QueueId,
        answer: &mut ChannelAnswer,
    ) -> Option<Lease> {
        let ChannelAnswer::GetOk {
            lease: Some(lease),
            properties,
            ..
        } = answer
        else {
            return None;
        };
        let holder = self.consumers.all.get(&lease.consumer);
        let (set, lease) = (
            holder.filter(|holder| holder.receipts.is_some())?.set,
            *lease,
        );
        let receipt = Receipt::new(set, queue, lease);
        let with_receipt = receipt.add_to(&self.node.cluster, properties.0.clone());
        *properties = RawProperties(with_receipt);
        Some(lease)
    }

    /// Remembers the delivery tag of the message that was just sent with a receipt.
    pub(in crate::connection) fn remember_receipt_tag(&mut self, channel: ChannelId, lease: Lease) {
        let tag = self.frontend.last_tag(channel);
        let entry = self.consumers.all.get_mut(&lease.consumer);
        if let Some(tags) = entry.and_then(|entry| entry.receipts.as_mut()) {
            tags.insert(lease.no, tag);
        }
    }

    /// Handles a lease that was settled by its receipt. The channel may still settle it, but does not have to.
    pub(in crate::connection) fn on_settled_by_receipt(&mut self, consumer: ConsumerId, no: u64) {
        self.record_settled_by_receipt(consumer, no);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        if let Some(tag) = entry
            .receipts
            .as_mut()
            .and_then(|tags| tags.settle_by_receipt(no))
        {
            let channel = entry.channel;
            if self.frontend.forget_delivery(channel, tag) {
                entry.unsettled = entry.unsettled.saturating_sub(1);
            }
        }
    }
}
