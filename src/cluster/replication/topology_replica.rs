//! Connects the topology's state machine to Raft. All tasks on the node read one copy under a read lock. Route caches compare its version
//! without locking.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::queue_uses::{QueueUse, QueueUses};
use leveret_base::coding::CodecError;
use leveret_base::coding::{Reader, Stored, Writer};
use leveret_base::{Feature, NodeId, PipeId, QueueId, SetId, Timestamp};
use leveret_queue::Meta;
use leveret_queue::batch::{Batch, BatchError, BatchItem};
use leveret_raft::{Machine, MachineError, epoch_of};
use leveret_topology::{MembersCommand, Topology, TopologyCommand, TopologyReply};

use super::outbox::Outbox;

/// Longest time that a thread blocks at once while it waits for publishers.
const PUBLISHERS_WAIT: Duration = Duration::from_millis(20);

/// The node's shared copy of the topology.
#[derive(Debug, Default)]
pub struct SharedTopology {
    topology: RwLock<Topology>,
    version: AtomicU64,
    parts_version: AtomicU64,
    policies_version: AtomicU64,
    access_version: AtomicU64,
    changes: watch::Sender<u64>,
    /// The state machine's clock, in milliseconds.
    clock: AtomicU64,
    last_change: Mutex<Option<(u64, Instant)>>,
    /// Whether no command has been applied since a snapshot was restored.
    is_restored: AtomicBool,
    needs_lease: AtomicBool,
    closings: watch::Sender<u64>,
    /// The incarnation of each node that has been declared failed, and how often.
    all_closings: Mutex<BTreeMap<NodeId, (u64, u64)>>,
    closed_at: Mutex<BTreeMap<NodeId, Instant>>,
    /// Read-locked from routing a publish until it is in its outbox.
    publishers: RwLock<()>,
    uses: QueueUses,
}

impl SharedTopology {
    /// Reads under the lock: no await inside.
    pub fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        read(&self.topology.read())
    }

    /// Returns whether the cluster's feature level enables a feature.
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.read(|topology| topology.has(feature))
    }

    /// As [`Self::read`]; also returns an epoch, which is higher for every later version of the topology. It includes the clock, so
    /// that it keeps rising after a restore from a backup.
    pub fn read_with_epoch<T>(&self, read: impl FnOnce(&Topology) -> T) -> (T, u64) {
        let clock = self.clock.load(Ordering::Acquire);
        self.read(|topology| (read(topology), clock + topology.version()))
    }

    /// A publisher holds this guard from routing until its message is in the outbox, without an await in between. So does a
    /// connection from the lookup of a queue until its use has begun.
    pub fn publishing(&self) -> RwLockReadGuard<'_, ()> {
        self.publishers.read()
    }

    /// Completes when every publish that was routed before the call is in its outbox.
    pub async fn publishers_flushed(&self) {
        while self.publishers.try_write_for(PUBLISHERS_WAIT).is_none() {
            tokio::task::yield_now().await;
        }
    }

    /// Returns this node's uses of queues.
    #[must_use]
    pub fn uses(&self) -> &QueueUses {
        &self.uses
    }

    /// Begins a use of a queue, unless it is in a handover. The caller must read its placement afterwards.
    pub fn try_use(&self, queue: QueueId) -> Option<QueueUse> {
        let queue_use = self.uses.begin(queue);
        let is_in_handover = self.read(|topology| topology.transfers().is_in_handover(queue));
        (!is_in_handover).then_some(queue_use)
    }

    /// Like [`Self::try_use`], but waits for the end of the handover.
    pub async fn use_queue(&self, queue: QueueId) -> QueueUse {
        loop {
            match self.try_use(queue) {
                Some(begun) => return begun,
                None => {
                    Box::pin(self.until(|topology| !topology.transfers().is_in_handover(queue)))
                        .await
                }
            }
        }
    }

    /// Completes when the version is no longer `version`.
    pub async fn changed_since(&self, version: u64) {
        let mut changes = self.changes();
        while self.version() == version && changes.changed().await.is_ok() {}
    }

    /// Completes when the topology meets a condition.
    pub async fn until(&self, condition: impl Fn(&Topology) -> bool) {
        let mut changes = self.changes();
        // The sender lives as long as `self`.
        while !self.read(&condition) && changes.changed().await.is_ok() {}
    }

    /// Subscribes to version changes. A slow receiver sees only the latest.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Subscribes to the number of times that the cluster has declared this incarnation of the node failed.
    #[must_use]
    pub fn closings(&self) -> watch::Receiver<u64> {
        self.closings.subscribe()
    }

    /// Returns the number of times that the cluster has declared an incarnation of any node failed.
    #[must_use]
    pub fn closings_of(&self, pipe: PipeId) -> u64 {
        value_for_pipe(&self.all_closings.lock(), pipe)
    }

    /// Returns the time at which this node learnt that a member was declared failed, unless that member has committed a command since.
    #[must_use]
    pub fn closed_at(&self, node: NodeId) -> Option<Instant> {
        self.closed_at.lock().get(&node).copied()
    }

    /// Changes whenever a queue's placement changes.
    #[must_use]
    pub fn parts_version(&self) -> u64 {
        self.parts_version.load(Ordering::Acquire)
    }

    /// Changes whenever the effective policy of an existing queue may have changed.
    #[must_use]
    pub fn policies_version(&self) -> u64 {
        self.policies_version.load(Ordering::Acquire)
    }

    /// Changes whenever a user is changed or deleted, or a vhost is deleted.
    #[must_use]
    pub fn access_version(&self) -> u64 {
        self.access_version.load(Ordering::Acquire)
    }

    /// Returns the index of the last entry that changed the version, and the time at which this node applied it.
    #[must_use]
    pub fn last_change(&self) -> Option<(u64, Instant)> {
        *self.last_change.lock()
    }

    /// Returns whether this copy is known to be current only under a lease. A single node needs none.
    #[must_use]
    #[inline]
    pub fn needs_lease(&self) -> bool {
        #[cfg(feature = "sim")]
        if crate::peer::wire::WITHOUT_LEASES.load(Ordering::Relaxed) {
            return false;
        }
        self.needs_lease.load(Ordering::Acquire)
    }

    /// Like [`Self::publish`], after a command of entry `index`. The first entry after a snapshot stands for the changes in that.
    fn publish_entry(&self, topology: &Topology, index: u64) {
        if self.is_restored.swap(false, Ordering::Relaxed) || topology.version() != self.version() {
            *self.last_change.lock() = Some((index, Instant::now()));
        }
        self.publish(topology);
    }

    /// Updates the version counters that are read without the lock.
    fn publish(&self, topology: &Topology) {
        let has_peers = topology.members().nodes().nth(1).is_some();
        self.needs_lease.store(has_peers, Ordering::Release);
        let pairs = [
            (&self.parts_version, topology.parts_version()),
            (&self.policies_version, topology.policies_version()),
            (&self.access_version, topology.access_version()),
        ];
        for (shared, version) in pairs {
            shared.store(version, Ordering::Release);
        }
        self.set_version(topology.version());
    }

    fn set_version(&self, version: u64) {
        if self.version.swap(version, Ordering::AcqRel) != version {
            self.changes.send_replace(version);
        }
    }

    /// Changes whenever anything in the topology does.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }
}

/// One replica of set 0.
#[derive(Debug)]
pub struct TopologyReplica {
    shared: Arc<SharedTopology>,
    outbox: Arc<Outbox<TopologyReply>>,
    /// Last applied (incarnation, sequence number) of each node's pipe.
    pipes: BTreeMap<NodeId, (u64, u64)>,
    /// (Incarnation, epoch) of each node that the cluster has given up. Batches from earlier epochs are not applied.
    epochs: BTreeMap<NodeId, (u64, u64)>,
    /// The [`epoch_of`] the last entry, from feature level 7 on.
    recoveries: u64,
    last: Timestamp,
}

const SNAPSHOT_VERSION: u8 = 1;
/// The version with the epochs of pipes, written at feature level 6.
const SNAPSHOT_VERSION_EPOCHS: u8 = 2;
/// The version with the number of recoveries and the failed nodes, written from feature level 7 on.
const SNAPSHOT_VERSION_FAILURES: u8 = 3;

/// The value that `by_node` has for this incarnation of a node, or 0.
fn value_for_pipe(by_node: &BTreeMap<NodeId, (u64, u64)>, pipe: PipeId) -> u64 {
    match by_node.get(&pipe.node) {
        Some((incarnation, value)) if *incarnation == pipe.incarnation => *value,
        _ => 0,
    }
}

impl TopologyReplica {
    /// An empty replica.
    #[must_use]
    pub fn new(shared: Arc<SharedTopology>, outbox: Arc<Outbox<TopologyReply>>) -> Self {
        Self {
            shared,
            outbox,
            pipes: BTreeMap::new(),
            epochs: BTreeMap::new(),
            recoveries: 0,
            last: Timestamp(0),
        }
    }

    fn apply_batch(&mut self, index: u64, payload: &Bytes) -> Result<(), BatchError> {
        let mut batch = Batch::new(payload)?;
        self.last = self.last.max(batch.stamp);
        self.shared.clock.store(self.last.0, Ordering::Release);
        let meta = Meta {
            index,
            now: self.last,
        };
        if batch.is_resumption() {
            let mut topology = self.shared.topology.write();
            topology.resume(meta.now);
            self.shared.publish_entry(&topology, index);
        }
        let sent_in = batch.epoch;
        while let Some((chunk, mut items)) = batch.next_chunk()? {
            let pipe = chunk.pipe;
            let epoch = value_for_pipe(&self.epochs, pipe);
            if sent_in < epoch {
                if pipe == self.outbox.pipe() {
                    self.outbox.fenced(epoch);
                }
                continue;
            }
            let mut seq = chunk.first_seq;
            while let Some(item) = items.next_item()? {
                let BatchItem::Opaque(bytes) = item else {
                    return Err(BatchError::Unknown);
                };
                if self.is_next(pipe, seq) {
                    self.pipes.insert(pipe.node, (pipe.incarnation, seq));
                    self.shared.closed_at.lock().remove(&pipe.node);
                    let command = TopologyCommand::decode(&mut Reader::new(bytes))
                        .map_err(|_| BatchError::Unknown)?;
                    if let TopologyCommand::Members(MembersCommand::CloseNode {
                        node,
                        incarnation,
                    }) = command
                    {
                        self.advance_epoch(PipeId { node, incarnation });
                    }
                    if matches!(
                        command,
                        TopologyCommand::Members(MembersCommand::RemoveNode { .. })
                    ) {
                        self.forget_former_members();
                    }
                    let reply = {
                        let mut topology = self.shared.topology.write();
                        let reply = topology.apply(meta, command);
                        self.publish_closings();
                        self.shared.publish_entry(&topology, index);
                        reply
                    };
                    if pipe == self.outbox.pipe() {
                        self.outbox.reply(seq, reply);
                    }
                }
                seq += 1;
            }
            if pipe == self.outbox.pipe() {
                let applied = self.last_seq(pipe);
                if !self.outbox.report_progress(applied, seq - 1) {
                    tracing::error!(
                        "the topology no longer knows this incarnation of the node; restart the node"
                    );
                }
            }
        }
        Ok(())
    }

    /// Last applied sequence number of the pipe; 0 if none of this incarnation was.
    fn last_seq(&self, pipe: PipeId) -> u64 {
        value_for_pipe(&self.pipes, pipe)
    }

    fn has_epochs(&self) -> bool {
        self.shared.read(Topology::has_pipe_epochs)
    }

    fn records_failures(&self) -> bool {
        self.shared.read(Topology::records_failures)
    }

    fn advance_epoch(&mut self, pipe: PipeId) {
        if self.has_epochs() {
            let next = (pipe.incarnation, value_for_pipe(&self.epochs, pipe) + 1);
            let epoch = self.epochs.entry(pipe.node).or_default();
            *epoch = next.max(*epoch);
            if self.records_failures()
                && self
                    .pipes
                    .get(&pipe.node)
                    .is_none_or(|(newest, _)| *newest <= pipe.incarnation)
            {
                self.shared
                    .closed_at
                    .lock()
                    .entry(pipe.node)
                    .or_insert_with(Instant::now);
            }
        }
    }

    fn publish_closings(&self) {
        self.shared.all_closings.lock().clone_from(&self.epochs);
        let epoch = value_for_pipe(&self.epochs, self.outbox.pipe());
        self.shared
            .closings
            .send_if_modified(|known| std::mem::replace(known, epoch) != epoch);
    }

    /// Drops the pipes of the nodes that were removed earlier, so that the state does not grow as nodes are replaced.
    fn forget_former_members(&mut self) {
        if self.has_epochs() {
            self.shared.read(|topology| {
                self.pipes
                    .retain(|node, _| !topology.members().has_left(*node));
                self.epochs
                    .retain(|node, _| !topology.members().has_left(*node));
                self.shared
                    .closed_at
                    .lock()
                    .retain(|node, _| self.epochs.contains_key(node));
            });
        }
    }

    /// Returns whether `seq` is the pipe's next command: not a duplicate, not from an earlier incarnation, and not after a gap.
    fn is_next(&self, pipe: PipeId, seq: u64) -> bool {
        let known = self.pipes.get(&pipe.node).map_or(0, |known| known.0);
        pipe.incarnation >= known && seq == self.last_seq(pipe) + 1
    }

    fn restore_from(&mut self, bytes: &[u8]) -> Result<(), CodecError> {
        let mut reader = Reader::new(bytes);
        let version = reader.u8()?;
        if !(SNAPSHOT_VERSION..=SNAPSHOT_VERSION_FAILURES).contains(&version) {
            return Err(CodecError::UnknownVersion(version));
        }
        self.last = Timestamp(reader.u64()?);
        self.shared.clock.store(self.last.0, Ordering::Release);
        self.pipes = Stored::get(&mut reader)?;
        self.epochs.clear();
        self.recoveries = 0;
        if version >= SNAPSHOT_VERSION_EPOCHS {
            self.epochs = Stored::get(&mut reader)?;
        }
        let mut closed_at = BTreeMap::new();
        if version >= SNAPSHOT_VERSION_FAILURES {
            self.recoveries = reader.varint()?;
            for _ in 0..reader.varint()? {
                closed_at.insert(NodeId(reader.varint()?), Instant::now());
            }
        }
        *self.shared.closed_at.lock() = closed_at;
        let mut topology = Topology::new();
        topology.restore(reader.rest())?;
        {
            let mut current = self.shared.topology.write();
            topology.continue_versions_of(&current);
            *current = topology;
            self.shared.is_restored.store(true, Ordering::Relaxed);
            self.publish_closings();
        }
        self.shared.read(|topology| self.shared.publish(topology));
        // Replies to commands in skipped entries will never arrive.
        let applied = self.last_seq(self.outbox.pipe());
        if applied > 0 {
            self.outbox.fail_up_to(applied);
        }
        Ok(())
    }
}

/// Restores a snapshot outside a running node.
pub(crate) fn open_snapshot(
    state: &[u8],
) -> Result<(TopologyReplica, Arc<SharedTopology>), MachineError> {
    let shared = Arc::<SharedTopology>::default();
    let outbox = Outbox::new(SetId::TOPOLOGY, PipeId::default());
    let mut replica = TopologyReplica::new(Arc::clone(&shared), Arc::new(outbox));
    replica.restore(state)?;
    Ok((replica, shared))
}

/// Converts a backup's topology snapshot into that of a new cluster, with one founding node and all definitions. Returns the snapshot, that
/// node's ID and the cluster's.
pub fn snapshot_for_new_cluster(
    state: &[u8],
    random: u32,
    identity: (&str, &str, u64),
) -> Result<(Vec<u8>, NodeId, u64), MachineError> {
    let (mut replica, shared) = open_snapshot(state)?;
    replica.pipes.clear();
    replica.epochs.clear();
    shared.closed_at.lock().clear();
    let founded = shared
        .topology
        .write()
        .found_from_backup(replica.last, random, identity);
    let founder = founded.map_err(|error| MachineError::new(error.text))?;
    Ok((
        replica.snapshot(),
        founder,
        shared.read(|topology| topology.members().cluster()),
    ))
}

impl Machine for TopologyReplica {
    fn apply(&mut self, index: u64, term: u64, payload: &Bytes) {
        if epoch_of(term) != self.recoveries && self.records_failures() {
            self.recoveries = epoch_of(term);
            self.shared.topology.write().skip_lost_ids();
        }
        if let Err(error) = self.apply_batch(index, payload) {
            tracing::error!(index, %error, "a committed topology entry cannot be applied");
            std::process::abort();
        }
    }

    fn snapshot(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        let has_epochs = self.has_epochs();
        out.put_u8(if self.records_failures() {
            SNAPSHOT_VERSION_FAILURES
        } else if has_epochs {
            SNAPSHOT_VERSION_EPOCHS
        } else {
            SNAPSHOT_VERSION
        });
        out.put_u64_le(self.last.0);
        self.pipes.put(&mut out);
        if has_epochs {
            self.epochs.put(&mut out);
        }
        if self.records_failures() {
            out.put_varint(self.recoveries);
            let closed_at = self.shared.closed_at.lock();
            out.put_varint(closed_at.len() as u64);
            closed_at.keys().for_each(|node| out.put_varint(node.0));
        }
        out.put_slice(&self.shared.topology.read().snapshot());
        out
    }

    fn clock(&self) -> Timestamp {
        self.last
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        self.restore_from(bytes)
            .map_err(|_| MachineError::new("the topology's snapshot is damaged"))
    }
}
