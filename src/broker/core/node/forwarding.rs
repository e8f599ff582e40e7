//! The state that a node's [forwarding tasks](crate::forward) share: their limits, and what holds each of them up.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use leveret_base::{Limit, PipeId, QueueId, SetId};
use leveret_control::SetHandle;
use leveret_queue::set::{OutgoingList, TransactionId};

use crate::node::Broker;
use leveret_runtime::LogLimit;

/// The most bytes of messages of one [`ReadKind`] that have been read and not yet sent.
const READ_BYTES_MAX: Limit<u32> = Limit::new(16 << 20, 1);

/// Each kind of read has memory of its own, so that it does not wait for the others.
#[derive(Clone, Copy)]
pub(crate) enum ReadKind {
    DeadLetters,
    /// The publishes of transactions, whose clients wait.
    Committed,
    /// Messages in the bucket.
    Tiered,
}

/// The reason why messages cannot be forwarded now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// This queue is at its length limit.
    Full(QueueId),
    /// This queue's broker set does not respond.
    Unresponsive(QueueId),
    /// This queue is moving, or a migration makes its publishers wait.
    Paused(QueueId),
    /// A node of this queue's broker set has a disk alarm.
    DiskAlarm(QueueId),
    /// The dead-letter exchange routes them to no queue.
    NoRoute,
    /// They cannot be read from the disk or from the bucket.
    Unreadable,
    /// This node cannot prove its definitions current.
    Topology,
}

/// A list whose messages cannot be forwarded now.
#[derive(Clone, Copy, Debug)]
pub struct HeldUpList {
    /// The broker set that has the list.
    pub set: SetId,
    /// The list.
    pub list: OutgoingList,
    /// The number of its messages.
    pub messages: u64,
    /// The latest reason.
    pub obstacle: Obstacle,
    /// The time since which the list has had one.
    pub since: Instant,
}

/// See the module's description.
pub(crate) struct ForwarderState {
    reads: [Semaphore; 3],
    /// For each set that has not stored a message in time, how far it had applied this node's pipe then.
    slow_sets: Mutex<BTreeMap<SetId, u64>>,
    costly_routes: Mutex<BTreeMap<Arc<str>, Weak<tokio::sync::Mutex<()>>>>,
    staging_locks: Mutex<BTreeMap<SetId, Arc<tokio::sync::Mutex<()>>>>,
    prepared_transactions: AtomicU64,
    obstacles: Mutex<BTreeMap<(SetId, OutgoingList), (Obstacle, Instant)>>,
    pub missing_logged: LogLimit,
    pub dropped_logged: LogLimit,
    pub refused_logged: LogLimit,
    pub unrouted_logged: LogLimit,
}

impl Default for ForwarderState {
    fn default() -> Self {
        Self {
            reads: [(); 3].map(|()| Semaphore::new(READ_BYTES_MAX.get() as usize)),
            slow_sets: Mutex::default(),
            costly_routes: Mutex::default(),
            staging_locks: Mutex::default(),
            prepared_transactions: AtomicU64::new(0),
            obstacles: Mutex::default(),
            missing_logged: LogLimit::default(),
            dropped_logged: LogLimit::default(),
            refused_logged: LogLimit::default(),
            unrouted_logged: LogLimit::default(),
        }
    }
}

impl ForwarderState {
    /// Waits until this many bytes may be read. A larger message than the limit is read alone.
    pub async fn reserve(&self, bytes: u32, kind: ReadKind) -> Option<SemaphorePermit<'_>> {
        let reads = &self.reads[kind as usize];
        reads
            .acquire_many(bytes.min(READ_BYTES_MAX.get()))
            .await
            .ok()
    }

    /// Notes that a set has left this node's commands unanswered for too long.
    pub fn mark_slow(&self, handle: &SetHandle) {
        let outbox = handle.outbox();
        self.slow_sets
            .lock()
            .insert(outbox.set(), outbox.applied_seq());
    }

    /// Returns whether a set has applied nothing since it was marked, so that nothing need wait for it again.
    pub fn is_stalled(&self, handle: &SetHandle) -> bool {
        let outbox = handle.outbox();
        self.slow_sets.lock().get(&outbox.set()) == Some(&outbox.applied_seq()) && outbox.is_busy()
    }

    /// Returns the lock that a route in slices holds. It keeps the bindings with which it began, so a vhost has one such route at a time.
    pub fn costly_route_lock(&self, vhost: &Arc<str>) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.costly_routes.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(vhost).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(Arc::clone(vhost), Arc::downgrade(&lock));
        lock
    }

    /// Returns the lock that a transaction holds while it stages its publishes in a set.
    pub fn staging_lock(&self, set: SetId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.staging_locks.lock().entry(set).or_default())
    }

    pub fn next_transaction_id(&self, PipeId { node, incarnation }: PipeId) -> TransactionId {
        let number = self.prepared_transactions.fetch_add(1, Ordering::Relaxed);
        TransactionId {
            node,
            incarnation,
            number,
        }
    }

    pub fn report(&self, list: (SetId, OutgoingList), obstacle: Option<Obstacle>) {
        let mut obstacles = self.obstacles.lock();
        match obstacle {
            Some(obstacle) => {
                obstacles
                    .entry(list)
                    .or_insert((obstacle, Instant::now()))
                    .0 = obstacle
            }
            None => _ = obstacles.remove(&list),
        }
    }
}

impl Broker {
    /// Returns the lists that this node cannot forward now, in the sets that it leads.
    #[must_use]
    pub fn held_up_lists(&self) -> Vec<HeldUpList> {
        let obstacles = self.forwarding.obstacles.lock().clone();
        let held_up = obstacles
            .into_iter()
            .filter_map(|((set, list), (obstacle, since))| {
                let messages = self.cluster.set(set)?.with(|replica| {
                    let count = replica.machine().lists().outgoing_count(list);
                    (count > 0 && replica.is_leader()).then_some(count)
                })??;
                Some(HeldUpList {
                    set,
                    list,
                    messages,
                    obstacle,
                    since,
                })
            });
        held_up.collect()
    }
}
