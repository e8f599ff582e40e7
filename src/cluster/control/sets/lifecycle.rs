//! The stages of a node's life in its cluster: its start, and its departure.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The reason that a node shuts down without having been stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveReason {
    /// The cluster has removed or replaced it.
    Removed,
    /// It must restart, to join another cluster or to continue a recovered topology.
    JoiningOther,
}

/// The cluster that a node joins when it has stopped.
pub(crate) struct PendingJoin {
    pub member: String,
    /// Whether an operator has asked for it, and has so given up the node's definitions.
    pub is_requested: bool,
}

/// The stage that a running node has reached.
#[derive(Default)]
pub struct Lifecycle {
    seeded: AtomicBool,
    is_serving: AtomicBool,
    removed: CancellationToken,
    joining_other: CancellationToken,
    pub(crate) pending_join: Mutex<Option<PendingJoin>>,
    /// The digest of the definitions, if the node was [unused](crate::membership::lone) when it began to serve.
    pub(crate) configured_definitions: Mutex<Option<u64>>,
    /// A member of the cluster to which this node belongs, but which it cannot join.
    pub(crate) apart_from: Mutex<Option<String>>,
    /// The time from which this node agrees to a higher feature level.
    pub(crate) may_raise_level_at: Mutex<Option<Instant>>,
}

impl Lifecycle {
    /// Returns whether this start found an empty topology and had defaults to seed it with. Several nodes that start at the same time may
    /// all return true.
    #[must_use]
    pub fn seeded(&self) -> bool {
        self.seeded.load(Ordering::Acquire)
    }

    pub(crate) fn set_seeded(&self, seeded: bool) {
        self.seeded.store(seeded, Ordering::Release);
    }

    /// Returns whether the replicas that this node had at startup are running.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Acquire)
    }

    pub(crate) fn mark_serving(&self) {
        self.is_serving.store(true, Ordering::Release);
    }

    pub(crate) fn apart_from(&self) -> Option<String> {
        self.apart_from.lock().clone()
    }

    /// Returns the problem and its remedy, if the node runs apart from its cluster.
    #[must_use]
    pub fn apart_reason(&self) -> Option<(String, String)> {
        let member = self.apart_from()?;
        let problem = format!(
            "this node belongs to the cluster of {member}, but may have data of its own, so it blocks publishers"
        );
        let action = format!(
            "Move its messages and definitions, if it has any. Then run `leveret cluster join {member}` on it if it is alone, or else \
             reset its whole cluster. To keep this node instead, reset that other cluster. A reset is `stop_app` and `force_reset` on \
             all nodes, and only then `start_app`"
        );
        Some((problem, action))
    }

    pub(crate) fn leave(&self, reason: LeaveReason) {
        match reason {
            LeaveReason::Removed => self.removed.cancel(),
            LeaveReason::JoiningOther => self.joining_other.cancel(),
        }
    }

    /// Completes when this node is no member of its cluster any more, or is about to join another.
    pub async fn leaving(&self) -> LeaveReason {
        tokio::select! {
            () = self.removed.cancelled() => LeaveReason::Removed,
            () = self.joining_other.cancelled() => LeaveReason::JoiningOther,
        }
    }
}

#[cfg(test)]
mod test {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn every_later_waiter_learns_why_the_node_leaves() {
        for reason in [LeaveReason::Removed, LeaveReason::JoiningOther] {
            let lifecycle = Lifecycle::default();
            assert_eq!(lifecycle.leaving().now_or_never(), None);
            lifecycle.leave(reason);
            assert_eq!(
                [(); 2].map(|()| lifecycle.leaving().now_or_never()),
                [Some(reason); 2]
            );
        }
    }
}
