//! The leases that a connection holds under one ID, in one partition of a queue.

mod receipt_tags;
mod trace;

use bytes::Bytes;

use leveret_amqp::FieldTable;
use leveret_amqp::value::{table, table_to_bytes};
use leveret_base::{
    BrokerError, ChannelId, Clock, ConsumerId, ErrorCode, Millis, QueueId, SetId, Timestamp,
    WallClock,
};
use leveret_client::{FailedOperation, Lease, SettleOutcome, Settlement};
use leveret_control::QueueUse;
use leveret_queue::set::Command;
use leveret_topology::{QueueRecord, QueueTransfer};
use leveret_trace::Kind;

use crate::node::Broker;
use crate::node::receipt::Receipt;
use crate::observe::stats::QueueType;
use crate::rules::answers::settle_command;
use crate::work::{ClientIo, PendingWork};
use receipt_tags::ReceiptTags;

pub(super) use trace::{DeliveryTrace, TraceSubject, TracedDeliveries};

/// The state that every consumer and get holder has.
#[derive(Debug)]
pub(crate) struct HeldLeases {
    id: ConsumerId,
    channel: ChannelId,
    set: SetId,
    queue: QueueId,
    queue_type: QueueType,
    /// The next delivery number to send, not counting the deliveries that wait.
    next_no: u64,
    /// Set if the deliveries carry receipts.
    receipts: Option<Box<ReceiptTags>>,
    /// Set from the first traced delivery on.
    trace: Option<Box<DeliveryTrace>>,
    queue_use: QueueUse,
}

impl HeldLeases {
    /// Takes a new ID from the node's registry, which then sends its events to this connection.
    pub(super) fn register(
        io: &ClientIo,
        channel: ChannelId,
        record: &QueueRecord,
        set: SetId,
        has_receipts: bool,
    ) -> Self {
        Self {
            id: io
                .node
                .cluster
                .registry()
                .register_consumer(&io.context.mailbox),
            channel,
            set,
            queue: record.id,
            queue_type: QueueType::of(record.kind),
            next_no: 1,
            receipts: has_receipts.then(Box::default),
            trace: None,
            queue_use: io.node.topology().uses().begin(record.id),
        }
    }

    /// Gives the ID back. Traced messages are recorded as released, unless the leases outlive their holder.
    pub(super) fn unregister(self, io: &mut ClientIo, keeps_leases: bool) {
        if let Some(mut trace) = self.trace.filter(|_| !keeps_leases) {
            trace.record_ended(io, (0, u64::MAX), Kind::Released);
        }
        io.node.cluster.registry().unregister(self.id);
    }

    /// Lets a handover go ahead, if it concerns this queue.
    pub(super) fn suspend(&mut self, node: &Broker, transfer: &QueueTransfer) {
        if self.queue == transfer.queue {
            self.close_pool(node);
            self.queue_use.suspend(transfer.handover);
        }
    }

    /// Follows a committed transfer. Returns whether it has moved these leases.
    pub(super) fn follow(&mut self, transfer: &QueueTransfer) -> bool {
        let has_moved = (self.queue, self.set) == (transfer.queue, transfer.from);
        if has_moved {
            self.set = transfer.to;
        }
        has_moved
    }

    pub fn id(&self) -> ConsumerId {
        self.id
    }

    pub fn channel(&self) -> ChannelId {
        self.channel
    }

    pub fn set(&self) -> SetId {
        self.set
    }

    pub fn queue(&self) -> QueueId {
        self.queue
    }

    pub fn queue_type(&self) -> QueueType {
        self.queue_type
    }

    pub(super) fn next_no(&self) -> u64 {
        self.next_no
    }

    pub(super) fn set_next_no(&mut self, no: u64) {
        self.next_no = no;
    }

    /// Returns the first delivery number that is neither sent nor in the pending work.
    pub(super) fn first_unseen(&self, work: &PendingWork) -> u64 {
        self.next_no.max(work.last_no(self.id) + 1)
    }

    /// Counts and traces a settlement, and returns its command.
    #[inline]
    pub(super) fn settle(&mut self, io: &mut ClientIo, settlement: &Settlement) -> Command {
        let (first, last) = (settlement.first, settlement.last);
        if let Some(tags) = &mut self.receipts {
            tags.remove(first..=last);
        }
        io.context.tally.touch(self.channel);
        if settlement.outcome == SettleOutcome::Ack {
            io.context
                .tally
                .acked(self.channel, self.queue_type, last - first + 1);
        }
        if let Some(trace) = &mut self.trace {
            let kind = match settlement.outcome {
                SettleOutcome::Ack => Kind::Acked,
                SettleOutcome::Reject => Kind::Rejected,
                SettleOutcome::Requeue | SettleOutcome::RequeueFailed => Kind::Requeued,
            };
            trace.record_ended(io, (first, last), kind);
        }
        settle_command(self.id, first..=last, settlement.outcome)
    }

    /// Closes the queue's lease pool before messages are requeued, so that those are delivered next.
    pub(super) fn close_pool(&self, node: &Broker) {
        if let Some(pool) = node.pools.find(self.set, self.queue) {
            pool.close();
        }
    }

    pub(super) fn annotate(&self, io: &mut ClientIo, no: u64, headers: &FieldTable) {
        let encoded = headers.inner().iter().filter_map(|(name, value)| {
            let value = table_to_bytes(&table([("", value.clone())])).ok()?;
            Some((name.to_string(), value))
        });
        let command = Command::Annotate {
            consumer: self.id,
            no,
            annotations: encoded.collect(),
        };
        io.context.push(self.set, &command);
        let due = headers
            .inner()
            .get(leveret_client::DELIVERY_TIME)
            .and_then(leveret_amqp::value::as_int)
            .and_then(|due| u64::try_from(due).ok());
        if let Some(due) = due {
            io.context.push(
                self.set,
                &Command::DelayRequeue {
                    consumer: self.id,
                    no,
                    delay: Timestamp(due).since(WallClock.now()),
                },
            );
        }
    }

    pub(super) fn has_receipts(&self) -> bool {
        self.receipts.is_some()
    }

    /// Returns the properties of a delivery, with its receipt if it has one.
    pub(super) fn with_receipt(&self, node: &Broker, no: u64, properties: Bytes) -> Bytes {
        if !self.has_receipts() {
            return properties;
        }
        let lease = Lease {
            consumer: self.id,
            no,
        };
        Receipt::new(self.set, self.queue, lease).add_to(&node.cluster, properties)
    }

    /// Remembers the delivery tag of the message that was just sent, if it had a receipt.
    #[inline]
    pub(super) fn remember_tag(&mut self, io: &mut ClientIo, no: u64) {
        if let Some(tags) = &mut self.receipts {
            tags.insert(no, io.frontend.last_tag(self.channel));
        }
    }

    /// Handles a lease that was settled by its receipt. Returns whether the channel has forgotten an unsettled delivery as a result.
    pub(super) fn on_settled_by_receipt(&mut self, io: &mut ClientIo, no: u64) -> bool {
        if let Some(trace) = &mut self.trace {
            trace.record_ended(io, (no, no), Kind::Settled);
        }
        let tag = self
            .receipts
            .as_mut()
            .and_then(|tags| tags.settle_by_receipt(no));
        tag.is_some_and(|tag| io.frontend.forget_delivery(self.channel, tag))
    }

    /// Records that traced messages were delivered.
    pub(super) fn trace_deliveries(
        &mut self,
        io: &mut ClientIo,
        subject: &TraceSubject,
        deliveries: TracedDeliveries,
    ) {
        if self.trace.is_none() {
            let trace = DeliveryTrace::new(io, (self.channel, self.queue, Some(self.id)), subject);
            self.trace = trace.map(Box::new);
        }
        if let Some(trace) = &mut self.trace {
            trace.record_delivered(io, deliveries);
        }
    }

    /// Logs a consumer timeout, and closes the channel unless the caller cancels the consumer.
    pub(super) fn report_timeout(
        &self,
        io: &mut ClientIo,
        timeout: Option<Millis>,
        is_cancelled: bool,
    ) {
        let channel = self.channel;
        let Some(timeout) = timeout else {
            let text =
                "an exclusive consumer was cancelled while the cluster could not reach this node";
            tracing::warn!(
                vhost = &*io.context.caller.vhost,
                queue = io.node.record_of(self.queue).map(|record| record.name),
                "{text}"
            );
            if !is_cancelled {
                io.frontend
                    .shut_down(&leveret_base::BrokerError::forced(text));
            }
            return;
        };
        tracing::warn!(
            vhost = &*io.context.caller.vhost,
            queue = io.node.record_of(self.queue).map(|record| record.name),
            %channel,
            timeout_ms = timeout.0,
            "a consumer did not acknowledge a delivery in time; {}",
            if is_cancelled { "cancelling it" } else { "closing its channel" }
        );
        if is_cancelled {
            return;
        }
        let text = format!(
            "delivery acknowledgement on channel {channel} timed out. Timeout value used: {} ms. This timeout value can \
             be configured, see consumers doc guide to learn more",
            timeout.0
        );
        let error = BrokerError::new(ErrorCode::PreconditionFailed, text);
        io.frontend
            .fail_channel(channel, error, FailedOperation::Settlement);
    }
}
