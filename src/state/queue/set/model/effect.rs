//! The actions that follow from a command. A pipe effect is handled by that pipe's node, and a set effect by the broker set's leader.
//!
//! Effects are safe to repeat or lose, because the leases in the state are authoritative. A confirm is not an effect: once the replica has
//! applied sequence number `n` of a pipe, every publish up to `n` that was not [`Effect::Refused`] is confirmed.

use super::command::Source;
use super::deduplication::{ExportedKeys, OriginalPublish, WindowEntry};
use super::forward::OutgoingList;
use super::part::{PartStatus, PartSurvey};
use super::sources::{KnownSources, UnfinishedSources};
use super::transaction::{CommitRefusal, CommittedNumbers};
use leveret_base::coding::{Bits, DefaultIsNone, Fixed, PlusOne};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{
    ConsumerId, Millis, PipeId, Position, PositionRun, QueueId, Timestamp, fields, variants,
};

/// The reason why a broker set has refused a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The queue itself has refused it. A node of an earlier release gives no other reason.
    ByQueue,
    /// The queue has a message with the same key (from feature level 8 on).
    Duplicate,
    /// This queue is full.
    Full(QueueId),
    /// The broker set has no partition of the queue that takes publishes. The queue has moved or is still being created, so it may well
    /// accept the message. A forwarded message also has this reason if it is out of order.
    Misrouted,
    /// The broker set has deleted all the queues that the publish names (from feature level 7 on). The publisher's node decides whether
    /// the message may be dropped. A change by key that finds no message has this reason too.
    Deleted,
}

/// An action that follows from a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Pipe: send messages to a consumer.
    Deliver(Delivery),
    /// Pipe: the publish at this sequence number was refused (basic.nack).
    Refused(Source, Refusal),
    /// Pipe: the publish at this sequence number was a duplicate of this original.
    Duplicate(Source, OriginalPublish),
    /// Pipe: the reply to a command.
    Reply(Source, Reply),
    /// Pipe: the broker set ended this consumer, for example because its queue was deleted. The client gets basic.cancel.
    Cancelled(ConsumerId),
    /// Pipe: a lease of this consumer timed out, which ends the consumer.
    TimedOut(TimedOut),
    /// Pipe: this lease of a consumer was settled by its receipt.
    SettledByReceipt(ConsumerId, u64),
    /// Pipe: the consumer's earlier leases that were not sent yet have been recalled.
    Recalled(ConsumerId),
    /// Pipe: a queue that this node is waiting on has messages, or was deleted.
    Available(PipeId, QueueId),
    /// Set: a dead letter must be forwarded.
    DeadLetter(DeadLetter),
    /// Set: other messages have joined this list.
    Outgoing(OutgoingList),
    /// Set: the queue deleted itself (auto-delete or expiry), so its topology record must be removed.
    QueueDeleted(QueueId),
    /// Set: the queue's `x-expires` has passed. This is repeated until the leader sends `Command::Expire`, or a client uses the queue.
    ExpiryDue(QueueId),
}

/// A run of messages leased to one consumer: delivery numbers `first_no ..`, positions `first ..`, `count` of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The consumer.
    pub consumer: ConsumerId,
    /// Delivery number of the first message. Together with the consumer, it is the lease's fencing token. Starts at 1 and is never reused.
    pub first_no: u64,
    /// Position of the first message.
    pub first: Position,
    /// Number of messages, at least 1.
    pub count: u32,
    /// Body size of each message, in bytes.
    pub size: u32,
    /// Whether the messages were delivered before.
    pub redelivered: bool,
    /// Earlier deliveries (x-acquired-count).
    pub acquired: u32,
    /// Earlier failed deliveries (x-delivery-count).
    pub failed: u32,
    /// The messages exceed the consumer's prefetch. Only nodes of releases 0.2 and 0.3 ask for that.
    pub read_ahead: bool,
    /// Offset of the first message in a stream, or among the retained messages for a read-only consumer.
    pub offset: Option<u64>,
}

impl Delivery {
    /// Returns the positions of the messages.
    #[must_use]
    #[inline]
    pub fn run(&self) -> PositionRun {
        let (first, count) = (self.first, self.count);
        PositionRun { first, count }
    }

    /// Returns the size of all bodies.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        self.size as usize * self.count as usize
    }

    /// Returns the delivery number of the last message.
    #[must_use]
    pub fn last_no(&self) -> u64 {
        self.first_no + u64::from(self.count) - 1
    }

    /// Returns the messages from delivery number `no` on, or `None` if there are none.
    #[must_use]
    pub fn from_no(&self, no: u64) -> Option<Self> {
        let before = no.saturating_sub(self.first_no);
        let before = u32::try_from(before).unwrap_or(u32::MAX);
        (before < self.count).then(|| Self {
            first_no: self.first_no + u64::from(before),
            first: self.first.plus(before),
            count: self.count - before,
            offset: self.offset.map(|offset| offset + u64::from(before)),
            ..*self
        })
    }
}

/// A consumer, or a channel's holder of basic.get leases, whose lease or node has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedOut {
    /// The consumer, which is already detached.
    pub consumer: ConsumerId,
    /// Whether to close its channel, rather than send basic.cancel.
    pub close: bool,
    /// The lease duration, or `None` if the node of an exclusive consumer was silent.
    pub timeout: Option<Millis>,
}

/// A message that must move to the dead-letter exchange. A committed transaction's publish waits in the same form, and its reason means
/// nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// The source queue.
    pub queue: QueueId,
    /// The dead letter's ID among those of its queue.
    pub id: u64,
    /// The message's position in the log.
    pub position: Position,
    /// The reason for dead-lettering.
    pub reason: DeathReason,
    /// When the message's TTL ended. It is 0 for any other reason, and may be 0 if that was below feature level 7.
    pub expired_at: Timestamp,
    /// The size of its body.
    pub size: u32,
}

/// x-death's `reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeathReason {
    /// basic.reject or basic.nack with requeue=false.
    Rejected,
    /// TTL.
    Expired,
    /// Length limit.
    MaxLen,
    /// Delivery limit.
    DeliveryLimit,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Done.
    Done,
    /// CloseNode was ignored, because the node has returned this many times.
    Returned(u64),
    /// Messages removed (purge, delete).
    Count(u64),
    /// ChangeByKey has changed this many messages, and others with the key may follow from `next` on.
    PartlyChanged { count: u64, next: Position },
    /// Inspect.
    Counts {
        ready: u64,
        unsettled: u64,
        consumers: u32,
    },
    /// Rewind: the messages that were restored, or would be in a dry run.
    Rewound(Rewound),
    /// Delete with if_unused.
    InUse,
    /// Delete with if_empty.
    NotEmpty,
    /// The queue does not exist here.
    NoQueue,
    /// Subscribed; deliveries follow.
    Subscribed,
    /// Another consumer is exclusive, or this one requested exclusive access to a queue that has consumers.
    ExclusiveUse,
    /// Unsubscribed. `deleted` is the queue, if it was auto-deleted with its last consumer.
    Unsubscribed { deleted: Option<QueueId> },
    /// The session or channel is closed. `deleted` lists the queues that were auto-deleted with it.
    Closed { deleted: Vec<QueueId> },
    /// basic.get: the message, and how many are ready after it.
    Got { delivery: Delivery, ready: u64 },
    /// basic.get on an empty queue.
    GotNothing,
    /// The command did not apply.
    Late(LateReason),
    /// Receive: the messages in order, possibly none.
    Received {
        /// The messages, as runs.
        runs: Vec<ReceivedRun>,
        /// Time of the receive, by the broker set's clock.
        at: Timestamp,
        /// Number of messages that are still ready.
        ready: u64,
    },
    /// A settlement by receipt with a claim, whose lease had already ended.
    EndedLease(EndedLease),
    /// Pick: the messages that were found, one per delivery, in queue order.
    Picked(Vec<Delivery>),
    /// Pick: the limit on messages removed from the middle of the queue has been reached.
    Full,
    /// ChangePart and InspectPart: the state of the partition after the command.
    Part(PartStatus),
    /// The reply to [`PartChange::Survey`](crate::set::PartChange::Survey).
    Survey(Box<PartSurvey>),
    /// The reply to [`PartChange::ExportKeys`](crate::set::PartChange::ExportKeys).
    Keys(Box<ExportedKeys>),
    /// ExportWindow: the next keys, in the order of their names; none after the last. ExportForwarded: one entry for each message.
    Window(Vec<WindowEntry>),
    /// The transaction has taken effect. Its publishes for other sets have these numbers.
    Committed(Vec<CommittedNumbers>),
    /// Nothing of the transaction has taken effect.
    CommitRefused(CommitRefusal),
    /// The reply to [`Command::FindUnfinished`](super::Command::FindUnfinished).
    Unfinished(UnfinishedSources),
    /// The reply to [`PartChange::ExportSources`](crate::set::PartChange::ExportSources).
    Sources(Box<KnownSources>),
}

/// A run of messages that were received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedRun {
    /// The messages, and their leases.
    pub delivery: Delivery,
    /// Receive count of each message, including this receive.
    pub receives: u32,
    /// Time of the first receive.
    pub first: Timestamp,
}

/// The state of a received message whose lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndedLease {
    /// It is back in its queue, and has not been delivered since.
    Requeued,
    /// It has been delivered again.
    Redelivered,
    /// It is no longer in its queue.
    Removed,
}

/// The result of a rewind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rewound {
    /// Number of messages that are restored, or removed by an undo.
    pub messages: u64,
    /// Their body bytes.
    pub bytes: u64,
    /// Publish time of the oldest message that will be replayed.
    pub first: Option<Timestamp>,
    /// Publish time of the newest message that will be replayed.
    pub last: Option<Timestamp>,
}

/// Effects in order, reused from batch to batch.
pub type Effects = Vec<Effect>;

// A watch sends these to a node without a replica.
variants!(Reply {
    1 => Done,
    2 => Count(count),
    3 => Counts { ready, unsettled, consumers as Fixed },
    4 => InUse,
    5 => NotEmpty,
    6 => NoQueue,
    7 => Subscribed,
    8 => ExclusiveUse,
    9 => Unsubscribed { deleted as DefaultIsNone },
    10 => Closed { deleted },
    11 => Got { delivery, ready },
    12 => GotNothing,
    13 => Returned(times),
    14 => Rewound(rewound),
    15 => Late(reason),
    16 => Received { runs, at, ready },
    17 => EndedLease(ended),
    18 => Picked(picked),
    19 => Full,
    20 => Part(status),
    21 => Window(entries),
    22 => Survey(survey),
    23 => Keys(keys),
    24 => PartlyChanged { count, next },
    25 => Committed(numbers),
    26 => CommitRefused(why),
    27 => Unfinished(sources),
    28 => Sources(sources),
});

/// The reason for [`Reply::Late`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LateReason {
    /// The reply came from another node. Replies between nodes omit the reason, so a caller must not depend on it.
    Unstated,
    /// The command needs a higher feature level.
    LevelTooLow,
    /// The sender's view of the topology, or of a move, is out of date.
    StaleEpoch,
    /// The queue is being transferred to another broker set.
    Transferring,
    /// The lease of this receipt has ended.
    LeaseEnded,
    /// The queue may have a message, but cannot deliver it yet. The caller should try again.
    Withheld,
    /// The MQTT client must wait until its earlier session has ended, or its will has been published.
    SessionHasDuties,
    /// The duty of an MQTT shard is no longer needed, or a newer retained message has replaced its will.
    DutyIsObsolete,
    /// Clients already use the MQTT shard, so it imports nothing more.
    ShardIsInUse,
}

impl Stored for LateReason {
    fn put(&self, _: &mut Vec<u8>) {}

    fn get(_: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self::Unstated)
    }
}

fields!(Delivery {
    consumer,
    first_no,
    first as Fixed,
    count,
    size as Fixed,
    redelivered + read_ahead as Bits,
    acquired as Fixed,
    failed as Fixed,
    offset as PlusOne,
});
fields!(ReceivedRun {
    delivery,
    receives,
    first
});
fields!(Rewound { messages, bytes, first as PlusOne, last as PlusOne });
variants!(EndedLease { 0 => Requeued, 1 => Redelivered, 2 => Removed });

variants!(DeathReason { 0 => Rejected, 1 => Expired, 2 => MaxLen, 3 => DeliveryLimit });
