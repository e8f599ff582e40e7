//! The effects that only a broker set's leader runs. They wait here for the node's workers, and each queue occurs at most once.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use leveret_base::{QueueId, SetId};

/// The partitions of queues that one worker must attend to.
#[derive(Debug, Default)]
pub struct ReportedQueues {
    queues: Mutex<BTreeSet<(SetId, QueueId)>>,
    added: Notify,
}

impl ReportedQueues {
    pub(super) fn report(&self, set: SetId, queue: QueueId) {
        if self.queues.lock().insert((set, queue)) {
            self.added.notify_one();
        }
    }

    /// Waits until there are some, and takes them. This is cancel-safe.
    pub async fn take(&self) -> BTreeSet<(SetId, QueueId)> {
        loop {
            let queues = std::mem::take(&mut *self.queues.lock());
            if !queues.is_empty() {
                return queues;
            }
            self.added.notified().await;
        }
    }
}

/// The effects of all sets that this node leads. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SetEffects {
    /// The IDs whose lists have new messages to forward.
    pub outgoing: Arc<ReportedQueues>,
    /// The partitions that have expired or were auto-deleted. Their queues must leave the topology.
    pub deleted: Arc<ReportedQueues>,
    /// The queues whose `x-expires` has passed.
    pub overdue: Arc<ReportedQueues>,
}
