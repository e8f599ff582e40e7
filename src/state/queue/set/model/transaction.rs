//! The commands of a transaction, and their encoding.

use super::command::Outcome;
use super::publish::PublishOptions;
use leveret_base::{ConsumerId, Millis, QueueId, SetId, fields, variants};

/// A transaction's publish, which takes effect with the [`Commit`] that follows it. Its message follows it in the entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedPublish {
    /// The number of the transaction's publishes before it.
    pub index: u32,
    /// The size of the body.
    pub size: u32,
    /// Its destination.
    pub target: StagedTarget,
    /// The slot of its message. The entry's reader sets this and the next field.
    pub slot: u32,
    /// The size of the message with its properties and routing.
    pub whole_size: u32,
}

/// The destination of a staged publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StagedTarget {
    /// Queues of the deciding set. Most publishes have no options.
    Queues(Vec<QueueId>, Option<Box<PublishOptions>>),
    /// Queues of this other broker set. The message names them, for the forwarder.
    Set(SetId),
}

/// A transaction's settlement of the leases `first..=last` of one consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseSettlement {
    /// The consumer's queue.
    pub queue: QueueId,
    /// The consumer.
    pub consumer: ConsumerId,
    /// The first delivery number.
    pub first: u64,
    /// The last delivery number.
    pub last: u64,
    /// The outcome of all.
    pub outcome: Outcome,
}

/// The number and the body size of a transaction's messages for one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredRoom {
    /// The number of messages.
    pub count: u64,
    /// The size of their bodies.
    pub bytes: u64,
    /// The size and the options of those that may need no room, because they are duplicates, replace a message or expire at once.
    pub candidates: Vec<(u32, PublishOptions)>,
}

impl RequiredRoom {
    /// Further candidates count as needing room, so that a commit remains one entry of a usual size.
    const CANDIDATES_MAX: usize = 16_384;

    /// Returns whether a message with these options may need no room.
    #[must_use]
    pub fn may_need_no_room(options: &PublishOptions) -> bool {
        !options.identity.is_empty() || options.ttl == Some(Millis(0))
    }

    /// Adds a message with a body of this size, and with its options if it may need no room.
    pub fn add(&mut self, size: u32, candidates: Option<&PublishOptions>) {
        self.count += 1;
        self.bytes += u64::from(size);
        if self.candidates.len() < Self::CANDIDATES_MAX {
            self.candidates
                .extend(candidates.map(|options| (size, *options)));
        }
    }
}

/// The conditions that one broker set must meet for a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitConditions {
    /// Its settlements. The leases that it acknowledges or rejects must not have ended.
    pub settlements: Vec<LeaseSettlement>,
    /// The queues that it publishes to.
    pub room: std::collections::BTreeMap<QueueId, RequiredRoom>,
    /// Whether a deleted queue fails the commit. A route from an outdated topology needs that, because the queue may exist again.
    pub needs_queues: bool,
}

/// Decides a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// The number of its staged publishes.
    pub publishes: u32,
    /// Its settlements and its other conditions in the deciding set.
    pub conditions: CommitConditions,
}

/// The numbers that the deciding set has given to a transaction's publishes for another set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedNumbers {
    /// The other set.
    pub target: SetId,
    /// See [`OutgoingBatch::source`](super::OutgoingBatch::source).
    pub source: u128,
    /// The number of the first publish. The others follow it.
    pub first: u64,
    /// See [`Forwarding::floor`](super::Forwarding::floor).
    pub floor: u64,
}

/// The reason why nothing of a transaction has taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitRefusal {
    /// A lease of a message in this queue has ended.
    LeaseEnded(QueueId),
    /// This queue has no room for the publishes.
    Full(QueueId),
    /// The broker set has no partition of this queue that takes publishes.
    Misrouted(QueueId),
    /// Some of the publishes were withdrawn, or were dropped when their node was declared lost.
    Incomplete,
}

fields!(StagedPublish { index, size, target } + { slot, whole_size });
variants!(StagedTarget { 0 => Queues(queues, options), 1 => Set(set) });
fields!(LeaseSettlement {
    queue,
    consumer,
    first,
    last,
    outcome
});
fields!(RequiredRoom {
    count,
    bytes,
    candidates
});
fields!(CommitConditions {
    settlements,
    room,
    needs_queues
});
fields!(Commit {
    publishes,
    conditions
});
fields!(CommittedNumbers {
    target,
    source,
    first,
    floor
});
variants!(CommitRefusal { 0 => LeaseEnded(queue), 1 => Full(queue), 2 => Misrouted(queue), 3 => Incomplete });
