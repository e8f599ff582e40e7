//! What must be done after a command: of a pipe (by that pipe's own replica), or of the set (by the leader).
//!
//! Safe to repeat or to lose: the leases in the state are the truth. A confirm is no effect: when the replica has
//! applied sequence number `n` of a pipe, every publish up to `n` that was not [`Effect::Refused`] is confirmed.

use leveret_base::{ConsumerId, Millis, PipeId, Position, QueueId};

use super::command::{First, Source};
use super::deduplication::WindowEntry;
use super::part::PartStatus;

/// One thing to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Pipe: send messages to a consumer.
    Deliver(Delivery),
    /// Pipe: the publish at this sequence number was refused by a queue (basic.nack).
    Refused(Source),
    /// Pipe: the publish at this sequence number was a repeat, of this.
    Repeats(Source, First),
    /// Pipe: the answer to a command that has one.
    Reply(Source, Reply),
    /// Pipe: the set ended this consumer (its queue is gone); basic.cancel to the client.
    Cancelled(ConsumerId),
    /// Pipe: a lease of this consumer ended by its deadline, and with it the consumer.
    TimedOut(TimedOut),
    /// Pipe: this lease of a consumer was ended by somebody with its receipt.
    Redeemed(ConsumerId, u64),
    /// Pipe: what this consumer was leased and not sent before this was taken back.
    Recalled(ConsumerId),
    /// Pipe: its node waits for messages of this queue, and there are some, or the queue is gone.
    Available(PipeId, QueueId),
    /// Set: dead letter `id` of `queue` waits to be routed and published, then `DeadLettered`.
    DeadLetter(DeadLetter),
    /// Set: the queue deleted itself (auto-delete, expiry); the topology must forget it.
    QueueGone(QueueId),
}

/// A run of messages leased to one consumer: delivery numbers `first_no ..`, positions `first ..`, `count` of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// To whom.
    pub consumer: ConsumerId,
    /// Delivery number of the first; with the consumer it is the lease's fencing token. From 1, never reused.
    pub first_no: u64,
    /// Position of the first.
    pub first: Position,
    /// How many, at least 1.
    pub count: u32,
    /// Body bytes of each.
    pub size: u32,
    /// Handed out before.
    pub redelivered: bool,
    /// Earlier deliveries (x-acquired-count).
    pub acquired: u32,
    /// Earlier failed deliveries (x-delivery-count).
    pub failed: u32,
    /// They are more than the consumer may have: its node keeps them until others were settled.
    pub ahead: bool,
    /// Offset of the first, if they come from a stream; its place in the past, if they are only read there.
    pub offset: Option<u64>,
}

impl Delivery {
    /// Without what came before delivery number `no`; `None` if nothing is left.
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

/// A consumer, or a channel's holder of basic.get leases, that was too slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedOut {
    /// Who. A consumer is detached by now.
    pub consumer: ConsumerId,
    /// Its channel is to be closed; otherwise it is told basic.cancel.
    pub close: bool,
    /// How long its leases were, ms.
    pub timeout: Millis,
}

/// A message that must move to the dead-letter exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// The queue it died in.
    pub queue: QueueId,
    /// Names the dead letter in the queue's outbox.
    pub id: u64,
    /// Where its bytes are.
    pub position: Position,
    /// Why.
    pub reason: DeathReason,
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

/// The answer to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Done.
    Done,
    /// CloseNode of a node that came back so many times.
    Returned(u64),
    /// Messages removed (purge, delete).
    Count(u64),
    /// Inspect.
    Counts {
        ready: u64,
        unsettled: u64,
        consumers: u32,
    },
    /// Rewind: what came again, or with `dry` what would.
    Rewound(Rewound),
    /// Delete with if_unused.
    InUse,
    /// Delete with if_empty.
    NotEmpty,
    /// The queue does not exist here.
    NoQueue,
    /// Subscribed; deliveries follow.
    Subscribed,
    /// Another consumer is exclusive, or this one asked to be and is not alone.
    ExclusiveUse,
    /// Unsubscribed. `deleted`: the queue went with its last consumer (auto-delete).
    Unsubscribed { deleted: Option<QueueId> },
    /// The session or channel is closed; queues that went with it.
    Closed { deleted: Vec<QueueId> },
    /// basic.get: the message, and how many are ready after it.
    Got { delivery: Delivery, ready: u64 },
    /// basic.get on an empty queue.
    GotNothing,
    /// Redeem of a lease that had ended; Subscribe and Receive of what is not known yet; Get of a withheld message; a stale ChangePart.
    Late,
    /// Receive: the messages, in their order; none if there were none.
    Received {
        /// In runs.
        runs: Vec<ReceivedRun>,
        /// When, by the set's clock.
        at: Millis,
        /// Messages that are ready after it.
        ready: u64,
    },
    /// Redeem with a claim, of a lease that had ended.
    Ended(Ended),
    /// Pick: those that were there, one by one, in the queue's order.
    Picked(Vec<Delivery>),
    /// Pick: so many were taken out of the middle of the queue that no more can be remembered.
    Full,
    /// ChangePart and InspectPart: the state of the part after the command.
    Part(PartStatus),
    /// ExportWindow: the next keys, in the order of their names; none after the last.
    Window(Vec<WindowEntry>),
}

/// A run of messages that were received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedRun {
    /// The messages, and their leases.
    pub delivery: Delivery,
    /// How often each was received, this time included.
    pub receives: u32,
    /// When that was for the first time.
    pub first: Millis,
}

/// What became of a received message whose lease had ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It is in its queue, and nobody has had it since.
    Free,
    /// Somebody has it, or has had it since.
    Taken,
    /// It is not in its queue any more.
    Gone,
}

/// What a rewind brings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rewound {
    /// Messages that become visible, or go.
    pub messages: u64,
    /// Their body bytes.
    pub bytes: u64,
    /// When the first and the last of all that comes again were published.
    pub first: Option<Millis>,
    /// See `first`.
    pub last: Option<Millis>,
}

/// Effects in order, reused from batch to batch.
pub type Effects = Vec<Effect>;
