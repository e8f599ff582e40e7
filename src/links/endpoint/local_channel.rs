//! The front end of a local endpoint: the state of its one channel, which the core updates through [`Frontend`].

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode};
use leveret_client::{
    ChannelAnswer, ChannelState, FailedOperation, Frontend, Lease, OutgoingMessage, SettleOutcome,
    Settlement,
};
use leveret_core::Publication;

use super::inbox::{Confirms, Inbox};
use super::{Delivery, PublishOutcome, Settle};

pub(super) const CHANNEL: ChannelId = ChannelId(1);

/// The channel of a local endpoint.
#[derive(Default)]
pub(super) struct LocalChannel {
    pub inbox: Inbox,
    /// Whether a request is in progress.
    pub awaits_answer: bool,
    pub prefetch: u16,
    last_tag: u64,
    /// The leases of unsettled deliveries, by tag.
    unsettled: BTreeMap<u64, Lease>,
    /// Settlements that have not been passed to the core yet.
    pub settlements: Vec<Settlement>,
    /// Whether the core has returned a message. The next confirm is that message's.
    returned: bool,
    /// Whether an alarm or an operator forbids publishing.
    pub publishing_forbidden: bool,
}

impl LocalChannel {
    /// Moves deliveries from the unsettled ones to [`Self::settlements`].
    pub(super) fn settle(&mut self, settle: Settle) {
        let outcome = if settle.is_ack() {
            SettleOutcome::Ack
        } else {
            SettleOutcome::Requeue
        };
        for (_, lease) in self.unsettled.extract_if(settle.tags(), |_, _| true) {
            Settlement::append(&mut self.settlements, lease, outcome);
        }
    }

    fn unconfirmed(&self) -> u64 {
        self.inbox
            .confirms
            .as_ref()
            .map_or(0, Confirms::unconfirmed)
    }
}

impl Frontend for LocalChannel {
    fn has_room(&mut self) -> bool {
        self.inbox.has_room()
    }

    fn answer_channel(&mut self, _: ChannelId, answer: ChannelAnswer) {
        match &answer {
            ChannelAnswer::Consuming { consumer, tag, .. } => {
                self.inbox.consumers.push((*consumer, tag.clone()));
            }
            ChannelAnswer::Failed(error) if error.code.is_fatal() => self.inbox.fail(error.clone()),
            _ => {}
        }
        self.awaits_answer = false;
        self.inbox.add_answer(match answer {
            ChannelAnswer::Failed(error) => Err(error.into()),
            answer => Ok(answer),
        });
    }

    fn deliver(
        &mut self,
        _: ChannelId,
        consumer: ConsumerId,
        lease: Lease,
        redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        if !self.inbox.has_consumer(consumer) {
            return false;
        }
        let OutgoingMessage {
            exchange,
            routing_key,
            properties,
            body,
            ..
        } = message;
        let mut copy = Bytes::from([exchange, routing_key, properties, body].concat());
        let message = Publication {
            exchange: copy.split_to(exchange.len()),
            routing_key: copy.split_to(routing_key.len()),
            properties: RawProperties(copy.split_to(properties.len())),
            body: copy,
        };
        self.last_tag += 1;
        let tag = self.last_tag;
        self.unsettled.insert(tag, lease);
        self.inbox.add_delivery(Delivery {
            tag,
            redelivered,
            may_count_requeues: false,
            message,
        });
        true
    }

    fn return_message(&mut self, _: ChannelId, _: Option<u64>, _: OutgoingMessage<'_>) {
        self.returned = true;
    }

    fn confirm(&mut self, _: ChannelId, numbers: RangeInclusive<u64>) {
        let outcome = if std::mem::take(&mut self.returned) {
            PublishOutcome::Returned
        } else {
            PublishOutcome::Confirmed
        };
        numbers.for_each(|number| self.inbox.record_outcome(number, outcome));
    }

    fn nack_publish(&mut self, _: ChannelId, number: u64) {
        self.inbox.record_outcome(number, PublishOutcome::Refused);
    }

    fn cancel_consumer(&mut self, _: ChannelId, consumer: ConsumerId) {
        self.inbox.consumers.retain(|(id, _)| *id != consumer);
    }

    fn fail_channel(&mut self, _: ChannelId, error: BrokerError, _: FailedOperation) {
        self.inbox.fail(error);
    }

    fn set_blocked(&mut self, reason: Option<&str>) {
        self.publishing_forbidden = reason.is_some();
    }

    fn shut_down(&mut self, BrokerError { text: reason, .. }: &BrokerError) {
        self.inbox
            .fail(BrokerError::new(ErrorCode::ConnectionForced, reason));
    }

    fn released(&mut self) {
        self.answer_channel(CHANNEL, ChannelAnswer::Done);
    }

    fn is_blocked(&self) -> bool {
        self.inbox.blocked.load(Ordering::Relaxed)
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        vec![ChannelState {
            number: CHANNEL.0,
            prefetch: self.prefetch,
            global_prefetch: 0,
            unacked: self.unsettled.len(),
            unconfirmed: self.unconfirmed(),
            uncommitted: (0, 0),
            confirm: self.inbox.confirms.is_some(),
            transactional: false,
            consumers: self.inbox.consumers.clone(),
        }]
    }

    fn outstanding_counts(&mut self, _: ChannelId) -> Option<[u64; 2]> {
        Some([self.unsettled.len() as u64, self.unconfirmed()])
    }

    fn consumer_tag(&self, _: ChannelId, consumer: ConsumerId) -> Option<String> {
        let mut consumers = self.inbox.consumers.iter();
        consumers.find_map(|(id, tag)| (*id == consumer).then(|| tag.clone()))
    }

    fn last_tag(&mut self, _: ChannelId) -> u64 {
        self.last_tag
    }

    fn forget_delivery(&mut self, _: ChannelId, tag: u64) -> bool {
        self.unsettled.remove(&tag).is_some()
    }
}
