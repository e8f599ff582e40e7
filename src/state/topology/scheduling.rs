//! The state and the queue options that the controller's scheduling depends on (feature level 6).

use std::collections::BTreeSet;

use super::command::TopologyReply;
use super::table::{integer, lookup, text};
use super::{MemberTable, QueueTable, Version};
use crate::queue::record::QueueRecord;
use leveret_base::{QueueId, SetId};
use leveret_base::{fields, variants};

/// A change to the scheduling state. The reply is `Done`, also if the subject no longer exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchedulingCommand {
    /// Marks a broker set as having lost its quorum, or as having regained it.
    MarkUnavailable { set: SetId, unavailable: bool },
    /// Keeps a queue in the broker sets that an operator chose, or releases it to the controller.
    Pin { queue: QueueId, pinned: bool },
}

/// The policy key `failover`, which applies when a queue's broker set has lost its quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverMode {
    /// A new partition takes the publishes, and delivers after the old one.
    Ordered,
    /// A new partition takes the publishes, and delivers at once.
    Available,
    /// Publishers wait until the set returns.
    Wait,
}

/// The controller's view of the broker sets, and the choices of operators.
#[derive(Debug, Default)]
pub struct Scheduling {
    unavailable: BTreeSet<SetId>,
    pinned: BTreeSet<QueueId>,
}

fn set_membership<T: Ord>(all: &mut BTreeSet<T>, value: T, is_member: bool) -> bool {
    match is_member {
        true => all.insert(value),
        false => all.remove(&value),
    }
}

impl QueueRecord {
    /// Returns the number of partitions over which the controller may spread the queue. It is at least what `x-parts` requests.
    #[must_use]
    pub fn max_parts(&self) -> usize {
        let limits = [
            lookup(&self.settings.values, "max-parts"),
            self.policy("max-parts"),
        ];
        let allowed = limits.into_iter().flatten().filter_map(integer).min();
        let allowed = allowed.and_then(|parts| usize::try_from(parts).ok());
        allowed
            .unwrap_or(1)
            .max(Self::requested_parts(&self.arguments))
    }

    /// Returns the queue's `failover` policy. By default, only a queue that may be spread gives up its order.
    #[must_use]
    pub fn failover_mode(&self) -> FailoverMode {
        match self.policy("failover").and_then(text) {
            Some(b"wait") => FailoverMode::Wait,
            Some(b"available") => FailoverMode::Available,
            None if self.max_parts() > 1 => FailoverMode::Available,
            // A new partition would not recognise a repeated PUBLISH at QoS 2.
            None if super::mqtt::may_deliver_at_qos_2(&self.name) => FailoverMode::Wait,
            _ => FailoverMode::Ordered,
        }
    }
}

impl Scheduling {
    /// Returns whether the controller has found that a broker set has no quorum.
    #[must_use]
    pub fn is_unavailable(&self, set: SetId) -> bool {
        self.unavailable.contains(&set)
    }

    /// Returns the broker sets that have no quorum, in the controller's view.
    #[must_use]
    pub fn unavailable_sets(&self) -> &BTreeSet<SetId> {
        &self.unavailable
    }

    /// Returns whether an operator has placed the queue.
    #[must_use]
    pub fn is_pinned(&self, queue: QueueId) -> bool {
        self.pinned.contains(&queue)
    }

    pub(super) fn change(
        &mut self,
        version: &mut Version,
        members: &MemberTable,
        queues: &QueueTable,
        command: SchedulingCommand,
    ) -> TopologyReply {
        let changed = match command {
            SchedulingCommand::MarkUnavailable { set, unavailable } => {
                let unavailable = unavailable && members.set(set).is_some();
                let changed = set_membership(&mut self.unavailable, set, unavailable);
                if changed {
                    // Consumers attach to the partitions that they skipped.
                    version.bump_parts();
                }
                changed
            }
            SchedulingCommand::Pin { queue, pinned } => {
                let pinned = pinned && queues.get(queue).is_some();
                set_membership(&mut self.pinned, queue, pinned)
            }
        };
        if changed {
            version.bump();
        }
        TopologyReply::Done
    }

    /// Pins the queues that an operator spread below feature level 6, so that the controller does not gather them.
    pub(super) fn pin_spread_queues(&mut self, queues: &QueueTable) {
        let spread = queues
            .all()
            .filter(|queue| queue.active_sets().count() > queue.max_parts());
        self.pinned.extend(spread.map(|queue| queue.id));
    }

    /// Returns the queues that an operator has placed.
    pub fn pinned(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.pinned.iter().copied()
    }

    pub(super) fn forget_queue(&mut self, queue: QueueId) {
        self.pinned.remove(&queue);
    }
}

variants!(SchedulingCommand { 1 => MarkUnavailable { set, unavailable }, 2 => Pin { queue, pinned } });
fields!(Scheduling {
    unavailable,
    pinned
});
