//! The node's local set, which holds queues that end with their connection or node. It runs the same state machine as a broker set, without
//! Raft or a disk.
//!
//! The caller of `kick` applies the pending commands itself, under one lock, so an RPC costs no task switch. An entry stays in memory while
//! it has a live message, and for one more sweep, because a consumer without acknowledgements may still have to read the body. Pending
//! deliveries hold a reference to their entry. The memory alarm bounds the total.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use leveret_base::{Clock, Millis, SystemClock};
use leveret_queue::batch::{detach_payload, restamp};
use leveret_queue::set::{Command, Reply};
use leveret_runtime::Supervisor;

use super::outbox::Outbox;
use super::replica::{Deadline, SetReplica};

/// Dead entries are swept after this many bytes or entries have been added, or as many as the last sweep kept if that is more.
const SWEEP_BYTES: usize = 1024 * 1024;
const SWEEP_ENTRIES: usize = 1024;

/// An in-memory, unreplicated set for this node's exclusive and non-durable queues.
pub struct LocalSet {
    outbox: Arc<Outbox<Reply>>,
    deadline: Arc<Deadline>,
    inner: Mutex<Inner>,
    store: Arc<LocalEntries>,
}

/// The set's entries by index.
#[derive(Debug, Default)]
pub struct LocalEntries(Mutex<BTreeMap<u64, Bytes>>);

impl LocalEntries {
    /// Returns an entry's payload, unless it has been swept.
    #[must_use]
    pub fn get(&self, index: u64) -> Option<Bytes> {
        self.0.lock().get(&index).cloned()
    }
}

struct Inner {
    replica: SetReplica,
    index: u64,
    last: Millis,
    /// Entries that had no live message at the last sweep. The next sweep drops them.
    dead_at_last_sweep: BTreeSet<u64>,
    unswept_bytes: usize,
    unswept_entries: usize,
    sweep_at_bytes: usize,
    sweep_at_entries: usize,
}

impl LocalSet {
    /// Creates an empty set that applies the commands of `outbox` to `replica`.
    #[must_use]
    pub fn new(outbox: Arc<Outbox<Reply>>, mut replica: SetReplica) -> Self {
        replica.set_leadership(true);
        let deadline = replica.deadline();
        let store: Arc<LocalEntries> = Arc::default();
        let replica = replica.with_entries(Arc::clone(&store));
        let inner = Inner {
            replica,
            index: 0,
            last: Millis(0),
            dead_at_last_sweep: BTreeSet::new(),
            unswept_bytes: 0,
            unswept_entries: 0,
            sweep_at_bytes: SWEEP_BYTES,
            sweep_at_entries: SWEEP_ENTRIES,
        };
        Self {
            outbox,
            deadline,
            inner: Mutex::new(inner),
            store,
        }
    }

    /// Applies the pending commands of the outbox.
    pub fn kick(&self) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        inner.last = inner.last.max(SystemClock.now());
        while let Some(payload) = self.outbox.seal(inner.last) {
            self.apply(inner, detach_payload(payload));
        }
    }

    /// Applies a batch that another node sealed.
    pub fn apply_peer_batch(&self, mut batch: Vec<u8>) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        inner.last = inner.last.max(SystemClock.now());
        if !restamp(&mut batch, inner.last) {
            tracing::warn!("received an invalid batch from a peer");
            return;
        }
        let payload = Bytes::from(batch);
        if inner.replica.check_entry(&payload) {
            self.apply(inner, payload);
        }
    }

    fn apply(&self, inner: &mut Inner, payload: Bytes) {
        leveret_raft::record_activity(self.outbox.set());
        inner.index += 1;
        self.store.0.lock().insert(inner.index, payload.clone());
        inner.replica.apply_entry(inner.index, &payload);
        inner.unswept_bytes += payload.len();
        inner.unswept_entries += 1;
        if inner.unswept_bytes >= inner.sweep_at_bytes
            || inner.unswept_entries >= inner.sweep_at_entries
        {
            self.sweep(inner);
        }
    }

    /// Drops the entries without a live message. The cost is amortised: the next sweep waits until as much has been added as this one kept.
    fn sweep(&self, inner: &mut Inner) {
        let live = inner.replica.machine().live();
        let dead_at_last_sweep = std::mem::take(&mut inner.dead_at_last_sweep);
        let (mut entries, mut bytes) = (0, 0);
        self.store.0.lock().retain(|index, payload| {
            if live.any(*index, *index) {
                entries += 1;
                bytes += payload.len();
                return true;
            }
            let newly_dead = !dead_at_last_sweep.contains(index);
            if newly_dead {
                inner.dead_at_last_sweep.insert(*index);
            }
            newly_dead
        });
        inner.sweep_at_bytes = bytes.max(SWEEP_BYTES);
        inner.sweep_at_entries = entries.max(SWEEP_ENTRIES);
        inner.unswept_bytes = 0;
        inner.unswept_entries = 0;
    }

    /// Returns an entry's payload, unless it has been swept.
    #[must_use]
    pub fn payload(&self, index: u64) -> Option<Bytes> {
        self.store.get(index)
    }

    /// Calls `read` with the locked replica.
    pub fn with<T>(&self, read: impl FnOnce(&SetReplica) -> T) -> T {
        read(&self.inner.lock().replica)
    }

    /// Sends a tick at each deadline of the state machine, until the node stops.
    pub async fn run(self: Arc<Self>, supervisor: Supervisor) {
        loop {
            let wait = self.deadline.get().map(|at| at.since(SystemClock.now()).0);
            if wait == Some(0) {
                self.outbox.push(&Command::Tick);
                self.kick();
                tokio::task::yield_now().await;
                continue;
            }
            let sleep = async {
                match wait {
                    Some(ms) => tokio::time::sleep(Duration::from_millis(ms.min(60_000))).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = sleep => {}
                () = self.deadline.earlier() => {}
                () = supervisor.stopping() => return,
            }
        }
    }
}
