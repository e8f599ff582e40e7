//! The commands of a transaction, and their encoding.

use super::command::Outcome;
use super::publish::PublishOptions;
use leveret_base::{ConsumerId, Millis, NodeId, QueueId, SetId, fields, variants};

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

/// A [`Commit`] from feature level 9 on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitRequest {
    /// The commit.
    pub commit: Commit,
    /// The queues whose messages must stay in order, each with the broker set that it is in.
    pub placements: Vec<(QueueId, SetId)>,
    /// The transaction's ID and the sets in which it has been [prepared](Preparation), if there are any.
    pub prepared: Option<(TransactionId, Vec<SetId>)>,
}

/// Identifies a transaction that acknowledges messages in several broker sets. The IDs of one node rise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// The client's node.
    pub node: NodeId,
    /// That node's incarnation.
    pub incarnation: u64,
    /// A counter of that incarnation.
    pub number: u64,
}

/// A transaction's acknowledgements and rejections in a broker set that does not decide it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preparation {
    /// The transaction.
    pub id: TransactionId,
    /// The set that decides it.
    pub deciding_set: SetId,
    /// The leases that must not end until the decision is known.
    pub settlements: Vec<LeaseSettlement>,
}

/// What the sender knows about a prepared transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// Its settlements take effect.
    Committed,
    /// Its leases return to their consumers. If those have ended, the messages are requeued.
    RolledBack,
    /// The set's leader must ask the deciding set.
    Unknown,
}

/// A committed transaction's publishes for another broker set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedPart {
    /// That set.
    pub target: SetId,
    /// See [`CommittedNumbers::source`].
    pub source: u128,
    /// Each queue, with the number of its last message.
    pub last: std::collections::BTreeMap<QueueId, u64>,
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
    /// Some of the publishes were withdrawn, or were dropped when their node was declared lost. Or a further set has rolled it back.
    Incomplete,
    /// This queue has moved, and the publishes of an earlier transaction have not followed it yet. The node tries again.
    WouldOvertake(QueueId),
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
variants!(CommitRefusal { 0 => LeaseEnded(queue), 1 => Full(queue), 2 => Misrouted(queue), 3 => Incomplete, 4 => WouldOvertake(queue) });
fields!(CommitRequest {
    commit,
    placements,
    prepared
});
fields!(TransactionId {
    node,
    incarnation,
    number
});
fields!(Preparation {
    id,
    deciding_set,
    settlements
});
variants!(Resolution { 0 => Committed, 1 => RolledBack, 2 => Unknown });
fields!(CommittedPart {
    target,
    source,
    last
});
