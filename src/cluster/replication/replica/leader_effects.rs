//! The effects that only a broker set's leader runs. They wait here for the node's workers, and each queue occurs at most once.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use leveret_base::{QueueId, SetId};
use leveret_queue::set::OutgoingList;

/// The partitions of queues, or the lists, that one worker must attend to.
#[derive(Debug)]
pub struct Reported<T> {
    items: Mutex<BTreeSet<(SetId, T)>>,
    added: Notify,
}

impl<T> Default for Reported<T> {
    fn default() -> Self {
        Self {
            items: Mutex::default(),
            added: Notify::new(),
        }
    }
}

impl<T: Ord> Reported<T> {
    pub(super) fn report(&self, set: SetId, item: T) {
        if self.items.lock().insert((set, item)) {
            self.added.notify_one();
        }
    }

    /// Waits until there are some, and takes them. This is cancel-safe.
    pub async fn take(&self) -> BTreeSet<(SetId, T)> {
        loop {
            let items = std::mem::take(&mut *self.items.lock());
            if !items.is_empty() {
                return items;
            }
            self.added.notified().await;
        }
    }
}

/// The effects of all sets that this node leads. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SetEffects {
    /// The lists that have new messages to forward.
    pub outgoing: Arc<Reported<OutgoingList>>,
    /// The partitions that have expired or were auto-deleted. Their queues must leave the topology.
    pub deleted: Arc<Reported<QueueId>>,
    /// The queues whose `x-expires` has passed.
    pub overdue: Arc<Reported<QueueId>>,
}
