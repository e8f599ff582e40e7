//! The interface through which the broker sends events to a protocol's connection.

use std::ops::RangeInclusive;

use leveret_amqp::FieldTable;
pub use leveret_amqp::OutgoingMessage;
use leveret_base::{BrokerError, ChannelId, ConsumerId, Timestamp};

use crate::{ChannelAnswer, ChannelState, CreditReport, Lease};

/// The operation that made a channel fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedOperation {
    /// A publish was refused.
    Publish,
    /// A delivery was not settled in time.
    Settlement,
}

/// One connection's protocol state. The core calls it from the connection's own task, and no method may block.
///
/// A channel is a scope for confirms, transactions and a shared prefetch limit. A protocol without channels uses a single one. Calls for a
/// channel that the front end has closed must be ignored.
pub trait Frontend: Send {
    /// Returns whether the output buffer can take another delivery. While it cannot, deliveries and answers wait in the core, in order.
    fn has_room(&mut self) -> bool;

    /// Receives the answer to a channel's request.
    fn answer_channel(&mut self, channel: ChannelId, answer: ChannelAnswer);

    /// Sends a message to a consumer. The front end later passes `lease` back to settle it, unless the consumer is a no-ack one. Returns
    /// `false` if the consumer is gone, and the core then requeues the message.
    fn deliver(
        &mut self,
        channel: ChannelId,
        consumer: ConsumerId,
        lease: Lease,
        redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> bool;

    /// Returns whether a consumer can take another message. If not, a later `SetCredit` resumes its deliveries. For a consumer without
    /// link credit, the core asks only once for each run of messages.
    fn has_credit(&mut self, _consumer: ConsumerId) -> bool {
        true
    }

    /// Announces that a consumer will be cancelled because its user may no longer read the queue.
    fn revoke_consumer(&mut self, _consumer: ConsumerId, _queue: &str) {}

    /// Returns the number of publishers, if the protocol declares them.
    fn publisher_count(&self) -> Option<usize> {
        None
    }

    /// Returns whether a consumer is the active one, if it belongs to a stream's consumer group.
    fn is_active_member(&self, _consumer: ConsumerId) -> Option<bool> {
        None
    }

    /// Receives the report that a `SetCredit` has asked for, with the number of ready messages.
    fn credit_reported(
        &mut self,
        _channel: ChannelId,
        _consumer: ConsumerId,
        _report: CreditReport,
        _available: u64,
    ) {
    }

    /// Announces deliveries from a stream that were stored together.
    ///
    /// Returns whether the front end takes offsets from the leases, whose numbers are one higher. If not, it gets `x-stream-offset`.
    fn begin_stream_run(&mut self, _consumer: ConsumerId, _run: StreamRunOrigin) -> bool {
        false
    }

    /// Returns whether the client filters a stream's messages again, and prefers a few unwanted ones to a gap in the offsets.
    fn fills_filter_gaps(&self) -> bool {
        false
    }

    /// Returns whether a message from a stream passes the consumer's own filter. One that does not is skipped, and uses no credit.
    fn selects(&mut self, _consumer: ConsumerId, _message: OutgoingMessage<'_>) -> bool {
        true
    }

    /// Returns an unroutable mandatory message to its publisher. This directly precedes the message's confirm, if it has a `number`.
    fn return_message(
        &mut self,
        channel: ChannelId,
        number: Option<u64>,
        message: OutgoingMessage<'_>,
    );

    /// Reports that the publishes with these numbers are stored. Confirms for different queues may arrive out of order.
    fn confirm(&mut self, channel: ChannelId, numbers: RangeInclusive<u64>);

    /// Reports that a publish was refused, or that its outcome is unknown.
    fn nack_publish(&mut self, channel: ChannelId, number: u64);

    /// Like [`Self::nack_publish`], because this queue is full.
    fn nack_for_queue(&mut self, channel: ChannelId, number: u64, _queue: &str) {
        self.nack_publish(channel, number);
    }

    /// Like [`Self::cancel_consumer`], because a delivery was not settled in time.
    fn time_out_consumer(&mut self, channel: ChannelId, consumer: ConsumerId) {
        self.cancel_consumer(channel, consumer);
    }

    /// Reports that the broker has cancelled a consumer, for example because its queue was deleted.
    fn cancel_consumer(&mut self, channel: ChannelId, consumer: ConsumerId);

    /// Reports an error that is not the answer to a request. The front end must close the channel.
    fn fail_channel(&mut self, channel: ChannelId, error: BrokerError, operation: FailedOperation);

    /// Reports that an alarm or an operator blocks publishers, or with `None` that they may continue.
    fn set_blocked(&mut self, reason: Option<&str>);

    /// Reports that the block from [`Self::set_blocked`] applies to a message that this client has already published.
    fn block_publisher(&mut self) {}

    /// Asks the front end to close the connection, for example because its user was deleted.
    fn shut_down(&mut self, reason: &BrokerError);

    /// Reports that the connection's consumers, leases and exclusive queues have been released, as the front end requested.
    fn released(&mut self) {}

    /// Returns whether the client is notified when a consumer is cancelled. If it is not, a consumer timeout fails the channel instead.
    fn supports_cancel_notify(&self) -> bool {
        true
    }

    /// Returns whether a consumer timeout must fail the channel although the client supports cancellation.
    fn expects_close_at_timeout(&mut self, _channel: ChannelId, _is_classic_queue: bool) -> bool {
        false
    }

    /// Returns the number of messages that may wait for a no-ack consumer while there is no room, if older ones may be dropped.
    fn backlog_limit(&self, _consumer: ConsumerId) -> Option<u32> {
        None
    }

    /// Returns whether the front end has stopped reading because publishers are blocked.
    fn is_blocked(&self) -> bool;

    /// Returns whether redelivered messages carry `x-delivery-count` from every type of queue, and not only from quorum queues.
    fn wants_delivery_counts(&self) -> bool {
        false
    }

    /// Returns whether the protocol publishes to queues by name, so that it needs write permission on them instead of on an exchange.
    fn publishes_to_queues(&self) -> bool {
        false
    }

    /// Describes the protocol's own objects, such as links, for the management API.
    fn describe(&self) -> FieldTable {
        FieldTable::default()
    }

    /// Describes the open channels for the management API.
    fn channel_states(&self) -> Vec<ChannelState>;

    /// Returns a channel's numbers of unsettled deliveries and unconfirmed publishes, for metrics.
    fn outstanding_counts(&mut self, channel: ChannelId) -> Option<[u64; 2]>;

    /// Returns the name under which the client knows a consumer, for the message trace.
    fn consumer_tag(&self, channel: ChannelId, consumer: ConsumerId) -> Option<String>;

    /// Returns the front end's own number for the channel's latest delivery. Only a front end that allows `x-receipts` needs it.
    fn last_tag(&mut self, _channel: ChannelId) -> u64 {
        0
    }

    /// Forgets a delivery that was settled by its receipt, and returns whether it was still unsettled. `tag` is from [`Self::last_tag`].
    fn forget_delivery(&mut self, _channel: ChannelId, _tag: u64) -> bool {
        false
    }
}

/// The origin of consecutive messages of a stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamRunOrigin {
    /// The index of their log entry.
    pub entry: u64,
    /// The time at which they were stored.
    pub stored_at: Timestamp,
    /// The offset after the stream's last message.
    pub stream_end: u64,
    /// The offset after the last of them.
    pub end: u64,
}
