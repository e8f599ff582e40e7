//! The node's local set, which holds queues that end with their connection or node. It runs the same state machine as a broker set, without
//! Raft or a log.
//!
//! The caller of `kick` applies the pending commands itself, under one lock, so an RPC costs no task switch. An entry stays in memory while
//! it has a live message, and for one more sweep, because a consumer without acknowledgements may still have to read the body. Pending
//! deliveries usually hold a reference to their entry, and another node's get keeps its entry until the reply has been sent. Beyond a
//! limit, the oldest live messages [move to disk](spilling).

mod pages;
mod spilling;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use leveret_base::{Clock, Limit, SystemClock, Timestamp};
use leveret_queue::batch::{detach_payload, restamp};
use leveret_queue::set::{Command, Reply};
use leveret_runtime::Supervisor;

pub use self::pages::LocalPages;
pub use self::spilling::SpillOptions;
use self::spilling::Spiller;
use super::message_reader::MessageReader;
use super::outbox::Outbox;
use super::replica::{Deadline, SetReplica};

/// Dead entries are swept after this many bytes or entries have been added, or a quarter of what the last sweep kept if that is more.
const SWEEP_BYTES: Limit<usize> = Limit::new(1024 * 1024, 256);
const SWEEP_ENTRIES: usize = 1024;
/// A set that holds more than this many bytes is also swept by time, because a memory alarm keeps publishers from adding entries.
const TIMED_SWEEP_BYTES: usize = 4 * SWEEP_BYTES.usual();
/// The pause between those sweeps: at least a second, and so long that they take about one percent of a core.
const TIMED_SWEEP_PAUSE_MIN: Duration = Duration::from_secs(1);
const TIMED_SWEEP_PAUSE_PER_ENTRY: Duration = Duration::from_micros(10);
/// Publishers wait while the live entries take this multiple of their limit, because they can be faster than the disk.
const CONGESTION_FACTOR: usize = 3;

/// An unreplicated set for this node's exclusive and non-durable queues.
pub struct LocalSet {
    outbox: Arc<Outbox<Reply>>,
    deadline: Arc<Deadline>,
    inner: Mutex<Inner>,
    store: Arc<LocalEntries>,
    pages: LocalPages,
    /// The reader of the spilled messages, once there are some.
    spilled: OnceLock<Arc<MessageReader>>,
    /// Notified when the live entries exceed their limit.
    is_full: Notify,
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
    last: Timestamp,
    /// Entries that had no live message at the last sweep. The next sweep drops them.
    dead_at_last_sweep: BTreeSet<u64>,
    /// The size of all entries in memory.
    held_bytes: usize,
    /// The size of the entries that the last sweep has kept for their live messages, and its limit.
    live_bytes: usize,
    live_bytes_max: usize,
    /// The live messages of the entries up to this one are on disk.
    last_spilled: u64,
    /// Whether messages are moving to disk, so that waiting for room makes sense.
    is_spilling: bool,
    unswept_bytes: usize,
    unswept_entries: usize,
    sweep_at_bytes: usize,
    sweep_at_entries: usize,
}

impl LocalSet {
    /// Creates an empty set that applies the commands of `outbox` to `replica`, whose state machine has these `pages`.
    #[must_use]
    pub fn new(outbox: Arc<Outbox<Reply>>, mut replica: SetReplica, pages: LocalPages) -> Self {
        replica.set_leadership(true);
        let deadline = replica.deadline();
        let store: Arc<LocalEntries> = Arc::default();
        let replica = replica.with_entries(Arc::clone(&store));
        let inner = Inner {
            replica,
            index: 0,
            last: Timestamp(0),
            dead_at_last_sweep: BTreeSet::new(),
            held_bytes: 0,
            live_bytes: 0,
            live_bytes_max: usize::MAX,
            last_spilled: 0,
            is_spilling: false,
            unswept_bytes: 0,
            unswept_entries: 0,
            sweep_at_bytes: SWEEP_BYTES.get(),
            sweep_at_entries: SWEEP_ENTRIES,
        };
        Self {
            outbox,
            deadline,
            inner: Mutex::new(inner),
            store,
            pages,
            spilled: OnceLock::new(),
            is_full: Notify::new(),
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

    fn update_congestion(&self, inner: &Inner) {
        self.outbox.set_congested(
            inner.is_spilling && inner.live_bytes / CONGESTION_FACTOR > inner.live_bytes_max,
        );
    }

    /// Completes when the set accepts more publishes.
    pub async fn wait_for_room(&self) {
        self.outbox.wait_for_room().await;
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
        inner.held_bytes += payload.len();
        inner.unswept_bytes += payload.len();
        inner.unswept_entries += 1;
        if inner.unswept_bytes >= inner.sweep_at_bytes
            || inner.unswept_entries >= inner.sweep_at_entries
        {
            self.sweep(inner);
        }
    }

    /// Drops the entries that are spilled or have no live message.
    fn sweep(&self, inner: &mut Inner) {
        let live = inner.replica.machine().live();
        let dead_at_last_sweep = std::mem::take(&mut inner.dead_at_last_sweep);
        let unsent = inner.replica.ring().entries_of_unsent_gets();
        let (mut entries, mut bytes) = (0, 0);
        self.store.0.lock().retain(|index, payload| {
            if *index > inner.last_spilled && live.any(*index, *index) {
                entries += 1;
                bytes += payload.len();
                return true;
            }
            let newly_dead = !dead_at_last_sweep.contains(index) || unsent.contains(index);
            if newly_dead {
                inner.dead_at_last_sweep.insert(*index);
            } else {
                inner.held_bytes -= payload.len();
            }
            newly_dead
        });
        inner.live_bytes = bytes;
        self.update_congestion(inner);
        if bytes > inner.live_bytes_max {
            self.is_full.notify_one();
        }
        inner.sweep_at_bytes = (bytes / 4).max(SWEEP_BYTES.get());
        inner.sweep_at_entries = (entries / 4).max(SWEEP_ENTRIES);
        inner.unswept_bytes = 0;
        inner.unswept_entries = 0;
    }

    /// Returns an entry's payload, unless it has been swept.
    #[must_use]
    pub fn payload(&self, index: u64) -> Option<Bytes> {
        self.store.get(index)
    }

    /// Returns the reader of the messages that have moved to disk, if any have.
    #[must_use]
    pub fn spilled(&self) -> Option<&Arc<MessageReader>> {
        self.spilled.get()
    }

    /// Calls `read` with the locked replica.
    pub fn with<T>(&self, read: impl FnOnce(&SetReplica) -> T) -> T {
        read(&self.inner.lock().replica)
    }

    /// Runs the set's timers, and spills its messages, until the node stops.
    pub async fn run(self: Arc<Self>, supervisor: Supervisor, spill: SpillOptions) {
        let mut spiller = Spiller::new(Arc::clone(&self), spill);
        tokio::select! {
            biased;
            () = supervisor.stopping() => {}
            () = self.tick_at_deadlines() => {}
            () = self.sweep_by_time() => {}
            () = spiller.run() => {}
        }
        self.set_spilling(false);
        spiller.erase().await;
    }

    async fn sweep_by_time(&self) {
        loop {
            let entries = u32::try_from(self.store.0.lock().len()).unwrap_or(u32::MAX);
            tokio::time::sleep(TIMED_SWEEP_PAUSE_MIN.max(TIMED_SWEEP_PAUSE_PER_ENTRY * entries))
                .await;
            let inner = &mut *self.inner.lock();
            let has_changed = inner.unswept_entries > 0 || !inner.dead_at_last_sweep.is_empty();
            if has_changed && inner.held_bytes > TIMED_SWEEP_BYTES {
                self.sweep(inner);
            }
        }
    }

    async fn tick_at_deadlines(&self) {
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
            }
        }
    }
}

#[cfg(test)]
mod test {
    use leveret_base::{ConsumerId, NodeId, PipeId, QueueId, SessionId, SetId};
    use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};
    use leveret_queue::set::SetMachine;

    use super::*;
    use crate::registry::Registry;
    use crate::replica::SetEffects;
    use crate::ring::{EventRing, UNWATCHED_MAX};

    #[tokio::test(start_paused = true)]
    async fn purged_backlog_is_freed_without_further_entries_except_what_a_peer_has_yet_to_get() {
        purge_after_the_gets_of_a_peer(true).await;
    }

    #[tokio::test(start_paused = true)]
    async fn gets_of_a_dead_peer_do_not_keep_their_messages_for_ever() {
        purge_after_the_gets_of_a_peer(false).await;
    }

    #[tokio::test]
    async fn publisher_waits_until_the_spill_has_caught_up() {
        let set = start(false);
        tokio::task::yield_now().await;
        publish_megabytes(&set, 30);
        while !set.inner.lock().is_spilling {
            tokio::task::yield_now().await;
        }
        publish_megabytes(&set, 80);
        assert!(!set.outbox.has_room());
        set.wait_for_room().await;
        assert!(set.inner.lock().live_bytes < 50 * SWEEP_BYTES.get());
    }

    /// Starts the set of node 1, with queue 1.
    fn start(is_disk_short: bool) -> Arc<LocalSet> {
        let (node, queue) = (NodeId(1), QueueId(1));
        let pipe = PipeId {
            node,
            incarnation: 1,
        };
        let outbox = Arc::new(Outbox::new(SetId::local(node), pipe));
        let effects = SetEffects::default();
        let (registry, ring) = (
            Arc::new(Registry::new(pipe)),
            Arc::new(EventRing::for_all(node)),
        );
        let disk = Arc::new(leveret_log::faulty_disk::FaultyDisk::new(1));
        let files =
            leveret_raft::GroupOptions::new(SetId::local(node), node, "/spill".into(), disk);
        let pages = LocalPages::create(&files);
        let replica = SetReplica::new(
            SetMachine::local(Box::new(pages.clone())),
            Arc::clone(&outbox),
            registry,
            effects,
            ring,
        );
        let set = Arc::new(LocalSet::new(Arc::clone(&outbox), replica, pages));
        let spill = SpillOptions {
            files,
            is_disk_short: Box::new(move || is_disk_short),
        };
        tokio::spawn(Arc::clone(&set).run(Supervisor::default(), spill));
        outbox.push(&Command::OpenPipe);
        outbox.push(&Command::Create {
            queue,
            config: Box::default(),
        });
        set
    }

    fn publish_megabytes(set: &LocalSet, count: usize) {
        let parts = MessageParts {
            flags: MessageFlags::default(),
            exchange: b"",
            routing_key: b"q",
            bcc_keys: &[],
            properties: &[],
            body: &[Bytes::from(vec![0; SWEEP_BYTES.get()])],
        };
        for _ in 0..count {
            set.outbox.publish(
                &Arc::default(),
                &[QueueId(1)],
                PublishOptions::default(),
                &parts,
            );
            set.kick();
        }
    }

    async fn purge_after_the_gets_of_a_peer(peer_reads: bool) {
        let (set, node, queue) = (start(true), NodeId(1), QueueId(1));
        let (outbox, pipe) = (&set.outbox, set.outbox.pipe());
        let read = |peer, after| set.with(|replica| replica.ring().read(peer, after, usize::MAX));
        publish_megabytes(&set, 20);
        let held = || set.store.0.lock().values().map(Bytes::len).sum::<usize>();
        tokio::time::sleep(TIMED_SWEEP_PAUSE_MIN * 3).await;
        assert!(held() > 20 * SWEEP_BYTES.get());
        let peer = PipeId {
            node: NodeId(2),
            ..pipe
        };
        let peer_outbox = Outbox::<Reply>::new(SetId::local(node), peer);
        peer_outbox.push(&Command::OpenPipe);
        for _ in 0..5 {
            peer_outbox.push(&Command::Get {
                queue,
                holder: ConsumerId(2),
                session: SessionId(2),
                channel: 1,
                no_ack: true,
            });
        }
        set.apply_peer_batch(peer_outbox.seal(Timestamp(0)).unwrap().to_vec());
        outbox.push(&Command::Purge { queue });
        set.kick();
        tokio::time::sleep(TIMED_SWEEP_PAUSE_MIN * 5).await;
        assert_eq!(held() / SWEEP_BYTES.get(), 5);

        if peer_reads {
            let (_, sent) = read(peer, 0).unwrap();
            assert!(read(peer, sent).unwrap().0.is_empty());
        } else {
            tokio::time::sleep(UNWATCHED_MAX).await;
        }
        tokio::time::sleep(TIMED_SWEEP_PAUSE_MIN * 3).await;
        assert_eq!(held(), 0);
        assert_eq!(read(peer, 0).is_some(), peer_reads);
    }
}
