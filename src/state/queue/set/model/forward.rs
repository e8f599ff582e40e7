//! The command and the queries by which a broker set's leader forwards dead letters and the publishes of committed transactions.

use std::collections::BTreeMap;

use super::effect::DeadLetter;
use leveret_base::{Digest, QueueId, fields, variants};

/// A digest of the name of a queue that messages wait for. They also wait for a queue that is declared again under that name. Two
/// queues with the same digest would only share a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TargetName {
    pub(crate) digest: u64,
}

impl TargetName {
    /// Stands for the missing target of the messages that can be neither routed nor read.
    pub const UNKNOWN: Self = Self { digest: 0 };

    /// Returns the digest of a queue's name. Its value is part of the stored format.
    #[must_use]
    pub fn of(name: &str) -> Self {
        let mut digest = Digest::default();
        digest.bytes(name.as_bytes());
        let digest = digest.value();
        Self { digest }
    }
}

/// One list of messages that wait to be forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutgoingList {
    /// The queue whose dead letters they are, or an ID from [`QueueId::committed_for`].
    pub queue: QueueId,
    /// The queue that they wait for. Others in its broker set may [share](OutgoingBatch::sharing) the list. Without it, they
    /// are for all their targets.
    pub target: Option<TargetName>,
}

impl OutgoingList {
    /// Returns the list in which a queue's new messages arrive.
    #[must_use]
    pub fn of(queue: QueueId) -> Self {
        let target = None;
        Self { queue, target }
    }

    /// Returns whether its messages are the publishes of committed transactions.
    #[must_use]
    pub fn is_committed(self) -> bool {
        self.queue.committed_target().is_some()
    }
}

/// The next messages of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutgoingBatch {
    /// The messages, by rising ID.
    pub messages: Vec<DeadLetter>,
    /// The name under which targets know their IDs. There is none below feature level 8.
    pub source: Option<u128>,
    /// The further queues that the list waits for, in order. One publish serves all of them.
    pub sharing: Vec<TargetName>,
}

/// The lists that have messages for the targets of one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetLists {
    /// See [`ForwardedPublish::round`](super::ForwardedPublish::round).
    pub round: u64,
    /// The first ID in the list for all targets.
    pub first: Option<u64>,
    /// For each queue that messages wait for, the first ID in their list.
    pub waiting: BTreeMap<QueueId, u64>,
}

impl TargetLists {
    /// Returns the lowest ID that one of these queues may still need.
    #[must_use]
    pub fn floor(&self, queues: &[QueueId]) -> u64 {
        let waiting = queues.iter().filter_map(|queue| self.waiting.get(queue));
        let firsts = waiting.copied().chain(self.first);
        firsts.min().unwrap_or(0)
    }
}

/// The result of forwarding `count` messages of a list, from the ID `first` on. A message that is not in the list, or has another
/// source, is left alone, so a former leader's report is harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardReport {
    /// The list.
    pub list: OutgoingList,
    /// See [`OutgoingBatch::source`].
    pub source: u128,
    /// The first ID.
    pub first: u64,
    /// The number of consecutive IDs.
    pub count: u16,
    /// The result of each.
    pub result: ForwardResult,
}

/// The result of forwarding one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardResult {
    /// Its targets have stored it, or it has none.
    Finished,
    /// It moves to the lists of these targets.
    Waits {
        /// The queues that have not stored it. Each is paired with the queue whose list it shares, unless it already has a list.
        targets: Vec<(TargetName, TargetName)>,
        /// Whether another queue has stored it.
        is_stored_elsewhere: bool,
    },
    /// It is no longer routed to the target that it waited for. If no other queue has stored it or can still do so, it is forwarded
    /// again under a new ID.
    Unrouted,
    /// Like `Finished`, but its queue counts it as discarded (from feature level 9 on).
    Discarded(super::DiscardReason),
}

/// The part of a publish's identity that only the broker's own forwarding has (from feature level 8 on). Level 9 replaces it with
/// [`ForwardedPublish`](super::ForwardedPublish), except for a transaction's publishes to queues that are not durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// The source has finished all lower numbers for the queues of this publish.
    pub floor: u64,
    /// Whether it belongs to a committed transaction, so that no length limit refuses it.
    pub is_committed: bool,
}

fields!(TargetName { digest });
fields!(OutgoingList { queue, target });
fields!(ForwardReport {
    list,
    source,
    first,
    count,
    result
});
variants!(ForwardResult { 0 => Finished, 1 => Waits { targets, is_stored_elsewhere }, 2 => Unrouted, 3 => Discarded(reason) });
fields!(Forwarding {
    floor,
    is_committed
});
