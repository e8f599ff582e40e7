//! [`Group`], the handle through which higher layers use one replica of a broker set.
//!
//! It is a cheaply cloned wrapper around the openraft core, the log and a watch on the leadership. Proposals are synchronous, pipelined and
//! limited in number. A background task takes snapshots and compacts the log.
//!
//! A replica is `leading` only after it has applied the first entry of its term, so it has applied everything committed earlier. A proposal
//! is valid only in the term in which it was made.

use std::sync::Arc;

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::applier::Applier;
use super::gate::ProposalGate;
use super::leadership_monitor::{LeadershipMonitor, best_successor};
use super::maintenance::{LogMaintenance, MaintenancePolicy, SnapshotRequest};
use super::proposal::ProposalReceipt;
use super::shared::GroupShared;
use super::snapshot::blocking;
use super::types::RaftTypes;
use super::{GroupOptions, Machine, ProposeError, RaftError, start};
use leveret_base::{Limit, NodeId};
use leveret_log::{Log, LogStats};

/// Maximum number of queued snapshot requests.
const SNAPSHOT_REQUESTS_MAX: Limit<usize> = Limit::new(16, 1);
/// Longest wait for a follower to take over at a planned stop.
const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(1);
/// Longest wait for the final snapshot at shutdown.
const LAST_SNAPSHOT_MAX: Duration = Duration::from_secs(10);

/// One replica's view of its broker set's leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The term this replica is in.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// This replica is the leader, has applied all earlier committed entries, and accepts proposals.
    pub leading: bool,
    /// The replica knows the leader, and has applied everything committed before that leader's term.
    pub ready: bool,
    /// The replica has stopped permanently.
    pub stopped: bool,
    /// How often the core rejected a proposal while this replica remained the leader in the same term.
    pub rejections: u64,
}

impl Leadership {
    /// Returns the current tenure.
    #[must_use]
    pub fn tenure(&self) -> Tenure {
        Tenure {
            term: self.term,
            rejections: self.rejections,
        }
    }
}

/// An uninterrupted period of leadership. Proposals from an earlier tenure may be lost, and must be resent before any later ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    /// The term.
    pub term: u64,
    rejections: u64,
}

/// Metrics of one replica.
#[derive(Clone, Debug, Default)]
pub struct GroupMetrics {
    /// Current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Index of the last entry in the log, if any.
    pub last_log: Option<u64>,
    /// Index of the last entry known to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry applied.
    pub applied: Option<u64>,
    /// Index of the last entry in the newest durable snapshot.
    pub snapshot: Option<u64>,
    /// Index up to which entries are purged: Raft no longer reads them.
    pub purged: Option<u64>,
    /// Proposals not yet applied here.
    pub proposals_in_flight: usize,
    /// The log's statistics.
    pub log: LogStats,
}

/// One replica of one set. Clones are handles of the same replica.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<GroupShared>,
    raft: Raft<RaftTypes, Applier>,
    gate: Arc<ProposalGate>,
    snapshot_requests: mpsc::Sender<SnapshotRequest>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // Abort the tasks, because they hold handles that keep the core running.
        for task in self.tasks.get_mut().drain(..) {
            task.abort();
        }
        self.shared.quiet.wake();
    }
}

impl Group {
    /// Opens the log, restores the newest snapshot, and starts the replica. A fresh group is initialised with
    /// `options.voters`; a replica that is its own majority stands for election at once.
    ///
    /// Entries after the snapshot are applied again once they are known to be committed; wait for [`Self::ready`].
    ///
    /// # Errors
    /// [`RaftError`] if the log or snapshot cannot be used, or the options contradict each other.
    pub async fn start<M: Machine>(
        options: GroupOptions,
        machine: Arc<Mutex<M>>,
    ) -> Result<Self, RaftError> {
        start::start(options, machine).await
    }

    pub(super) fn assemble(
        shared: Arc<GroupShared>,
        raft: Raft<RaftTypes, Applier>,
        gate: Arc<ProposalGate>,
        rule: MaintenancePolicy,
        monitor: LeadershipMonitor,
    ) -> Self {
        let (snapshot_requests, receiver) = mpsc::channel(SNAPSHOT_REQUESTS_MAX.get());
        let upkeep = LogMaintenance {
            shared: Arc::clone(&shared),
            raft: raft.clone(),
            policy: rule,
        };
        let watcher = watch_core(Arc::clone(&shared), raft.clone());
        let tasks = vec![
            tokio::spawn(upkeep.run(receiver)),
            tokio::spawn(watcher),
            tokio::spawn(monitor.run()),
        ];
        Self {
            inner: Arc::new(Inner {
                shared,
                raft,
                gate,
                snapshot_requests,
                tasks: Mutex::new(tasks),
            }),
        }
    }

    /// Spawns a task that is aborted when the replica stops.
    pub(super) fn spawn_task(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.tasks.lock().push(tokio::spawn(task));
    }

    pub(super) fn raft(&self) -> &Raft<RaftTypes, Applier> {
        &self.inner.raft
    }

    pub(super) fn shared(&self) -> &Arc<GroupShared> {
        &self.inner.shared
    }

    /// The node of this replica.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.shared.node
    }

    /// Waits until a leader is known and this replica has applied everything committed before it.
    ///
    /// # Errors
    /// [`RaftError::Stopped`] if the replica stops first.
    pub async fn ready(&self) -> Result<(), RaftError> {
        let mut watch = self.leadership();
        let state = watch
            .wait_for(|state| state.ready || state.stopped)
            .await
            .map(|state| *state);
        match state {
            Ok(state) if !state.stopped => Ok(()),
            _ => Err(RaftError::Stopped("before it was ready".into())),
        }
    }

    /// Passes `payload` to the core and returns immediately. Entries are appended in call order, and the receipt may be dropped. This does
    /// not lock the state machine, so its effects may call it.
    ///
    /// # Errors
    /// [`ProposeError`] if this replica is not the leader or too many proposals are in flight. Nothing was appended.
    pub fn propose(&self, payload: Bytes) -> Result<ProposalReceipt, ProposeError> {
        let term = self.inner.shared.leadership.borrow().term;
        self.propose_in(term, payload)
    }

    /// Like [`Self::propose`], but only in `term`. A caller that sends a sequence of payloads must not continue it in a later term, which
    /// may lack the earlier payloads.
    ///
    /// # Errors
    /// As for [`Self::propose`], and if this replica leads in another term.
    pub fn propose_in(&self, term: u64, payload: Bytes) -> Result<ProposalReceipt, ProposeError> {
        let state = *self.inner.shared.leadership.borrow();
        if !state.leading || state.term != term {
            return Err(ProposeError::NotLeader {
                leader: state.leader,
            });
        }
        self.inner.gate.propose(term, payload)
    }

    /// Keeps new proposals from the log until the returned sender is dropped, but no longer than `limit`. Proposers notice only a
    /// slower commit: their proposals are accepted, and appended in order when the pause ends.
    pub(super) fn pause_proposals(&self, limit: Duration) -> oneshot::Sender<()> {
        let pause = self.inner.gate.pause();
        let (end, ended) = oneshot::channel();
        tokio::spawn(async move {
            drop(tokio::time::timeout(limit, ended).await);
            drop(pause);
        });
        end
    }

    /// Whether every accepted proposal is either applied or waiting for the end of a pause.
    pub(super) fn proposals_drained(&self) -> bool {
        self.inner.gate.is_drained()
    }

    /// Simulates the core rejecting a proposal.
    #[cfg(feature = "testing")]
    pub fn inject_rejection(&self) {
        let term = self.leadership().borrow().term;
        self.inner.shared.record_rejection(term);
    }

    /// Whether this replica leads and takes proposals.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.inner.shared.leadership.borrow().leading
    }

    /// Whether this replica has applied every entry that any replica may have. That is so for a leader with no entry in flight, until
    /// its followers could have elected another.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        let shared = &self.inner.shared;
        let last = shared.log.highest_index();
        shared.applied_index() >= last && self.has_leader_lease()
    }

    /// Waits until this replica has applied every entry that was committed before the call. Returns false unless it leads the group.
    pub async fn catch_up_as_leader(&self) -> bool {
        let last = self.has_leader_lease().then(|| self.log().highest_index());
        match last.flatten() {
            Some(last) => self.wait_applied(last).await.is_ok(),
            None => false,
        }
    }

    /// Whether this replica leads, and its followers cannot have elected another yet.
    fn has_leader_lease(&self) -> bool {
        let shared = &self.inner.shared;
        let state = *shared.leadership.borrow();
        let is_transferring = shared
            .pending_transfer
            .lock()
            .is_some_and(|(term, _)| term == state.term);
        state.leading
            && !is_transferring
            && self
                .last_contact()
                .majority
                .is_some_and(|silence| silence < shared.quiet.timing.lease / 2)
    }

    /// Returns the progress of the entries that this replica waits for. A leader records it while a voter that it needs for its next
    /// commit is receiving them. On a follower, the transport records it while they arrive.
    #[must_use]
    pub fn transit(&self) -> &super::TransitProgress {
        &self.inner.shared.transit
    }

    /// Returns the time since this replica was last up to date. It is zero for a leader.
    #[must_use]
    pub fn lag(&self) -> Duration {
        match self.is_leader() {
            true => Duration::ZERO,
            false => self.inner.shared.lag(),
        }
    }

    /// Returns the number of entries that a leader has reported as committed, and that this replica has still to apply.
    #[must_use]
    pub fn entries_left(&self) -> u64 {
        let shared = &self.inner.shared;
        shared.commit_lag.lock().entries_left(shared.applied_end())
    }

    /// Returns whether this replica leads, or has applied what was committed when it first heard from a leader.
    #[must_use]
    pub fn has_caught_up_once(&self) -> bool {
        let shared = &self.inner.shared;
        self.is_leader()
            || shared
                .commit_lag
                .lock()
                .has_caught_up_once(shared.applied_end())
    }

    /// Completes when the disk has stored a write that began with this call, or has failed to.
    pub async fn probe_disk(&self) {
        let ((done, stored), shared) = (oneshot::channel(), Arc::clone(&self.inner.shared));
        self.log().probe_disk(Box::new(move |result| {
            if let Some(error) = result.err().filter(|_| shared.log.poisoned()) {
                shared.fail(&error.to_string());
            }
            _ = done.send(());
        }));
        _ = stored.await;
    }

    /// Returns the leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.shared.leadership.borrow().leader
    }

    /// Subscribes to leadership changes. A slow reader sees only the latest.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.shared.leadership.subscribe()
    }

    /// The set's log, for reading messages.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.inner.shared.log
    }

    /// Returns the cleaner's latest measurements.
    #[must_use]
    pub fn measured_files(&self) -> crate::MeasuredFiles {
        *self.inner.shared.measured_files.lock()
    }

    /// Has old segments moved to block files without delay, and also on a nearly full disk, because an upload will free their space.
    pub fn want_block_files(&self, is_wanted: bool) {
        let shared = &self.inner.shared;
        if !shared
            .wants_block_files
            .swap(is_wanted, std::sync::atomic::Ordering::Relaxed)
            && is_wanted
        {
            shared.snapshot_due.notify_one();
        }
    }

    /// Returns the latest checksums of the state. Every replica of the set must have the same value at the same index.
    #[must_use]
    pub fn state_checksums(&self) -> Vec<crate::StateChecksum> {
        self.inner.shared.checksums.lock().all()
    }

    /// Takes a snapshot now, and waits until it is durable and the segments without live entries are deleted.
    ///
    /// # Errors
    /// [`RaftError::Stopped`] if the replica has stopped, [`RaftError::Log`] if a segment could not be deleted.
    pub async fn snapshot_now(&self) -> Result<(), RaftError> {
        self.request_snapshot(false).await
    }

    /// Like [`Self::snapshot_now`], but keeps no entries for unreachable members, and hurries the cleaner. Used when disk space is low.
    ///
    /// # Errors
    /// As for [`Self::snapshot_now`].
    pub async fn reclaim_disk_space(&self) -> Result<(), RaftError> {
        self.request_snapshot(true).await
    }

    async fn request_snapshot(&self, purge_all: bool) -> Result<(), RaftError> {
        let stopped_error = || RaftError::Stopped("before the snapshot was taken".into());
        let (done, answer) = oneshot::channel();
        let request_snapshot = SnapshotRequest { done, purge_all };
        self.inner
            .snapshot_requests
            .send(request_snapshot)
            .await
            .map_err(|_| stopped_error())?;
        answer.await.map_err(|_| stopped_error())?
    }

    /// Transfers the leadership to `to`, if this replica is the leader. Returns when the transfer is requested, not when it completes.
    ///
    /// # Errors
    /// [`RaftError::Stopped`] if the replica has stopped.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), RaftError> {
        let _awake = self.inner.shared.quiet.keep_leader_awake().await;
        let state = *self.inner.shared.leadership.borrow();
        if state.leading {
            // Record the transfer. If no follower takes over, the leadership monitor retries it and stops accepting proposals in this term.
            *self.inner.shared.pending_transfer.lock() = Some((state.term, Instant::now()));
        }
        let requested = self.inner.raft.trigger().transfer_leader(to.0).await;
        requested.map_err(|error| RaftError::Stopped(error.to_string()))
    }

    /// Stops the replica: hands the leadership over if there are others, takes a snapshot, closes the log.
    ///
    /// # Errors
    /// [`RaftError`] if the snapshot was not taken or the log not closed cleanly; all acknowledged entries are
    /// durable even then.
    pub async fn shutdown(&self) -> Result<(), RaftError> {
        self.yield_leadership().await;
        // The snapshot only speeds up the next start.
        let snapshot = match tokio::time::timeout(LAST_SNAPSHOT_MAX, self.snapshot_now()).await {
            Ok(snapshot) => snapshot,
            Err(_) => Err(RaftError::Stopped("the final snapshot timed out".into())),
        };
        self.inner.shared.stop();
        let joined = self.inner.raft.shutdown().await;
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        let log = self.inner.shared.log.clone();
        blocking(move || log.close().map_err(std::io::Error::other))
            .await
            .map_err(|error| RaftError::Log(error.to_string()))?;
        joined.map_err(|error| RaftError::Stopped(error.to_string()))?;
        snapshot
    }

    /// Transfers the leadership to another member if this replica is the leader, and waits briefly for the transfer.
    pub async fn yield_leadership(&self) {
        if !self.is_leader() {
            return;
        }
        let Some(successor) = best_successor(&self.inner.shared, &self.inner.raft, None) else {
            return;
        };
        if self.transfer_leadership(successor).await.is_ok() {
            let mut watch = self.leadership();
            let left = watch.wait_for(|state| !state.leading);
            // An unresponsive peer must not delay shutdown. It will start an election by itself.
            drop(tokio::time::timeout(TRANSFER_WAIT_MAX, left).await);
        }
    }

    /// Returns this replica's metrics.
    #[must_use]
    pub fn metrics(&self) -> GroupMetrics {
        let shared = &self.inner.shared;
        let state = *shared.leadership.borrow();
        let metrics = self.inner.raft.metrics();
        let current = metrics.borrow_watched();
        GroupMetrics {
            term: current.current_term,
            leader: state.leader,
            last_log: current.last_log_index,
            committed: current.local_committed.map(|id| id.index),
            applied: current.last_applied.map(|id| id.index),
            snapshot: current.snapshot.map(|id| id.index),
            purged: current.purged.map(|id| id.index),
            proposals_in_flight: shared.in_flight.load(Ordering::Relaxed),
            log: shared.log.stats(),
        }
    }
}

/// Forwards the core's view of the leadership, and its termination, to [`GroupShared`].
async fn watch_core(shared: Arc<GroupShared>, raft: Raft<RaftTypes, Applier>) {
    let mut servers = raft.server_metrics();
    loop {
        let (vote, leader, leads) = {
            let current = servers.borrow_watched();
            let members = current.membership_config.nodes();
            *shared.addresses.lock() = members
                .map(|(id, node)| (NodeId(*id), node.addr.clone()))
                .collect();
            let learners = current.membership_config.membership().non_write_voter_ids();
            *shared.learners.lock() = learners.map(NodeId).collect();
            (
                current.vote,
                current.current_leader,
                current.state.is_leader(),
            )
        };
        shared.set_leader(vote.leader_id.term, leader, leads);
        shared.quiet.wake();
        if servers.changed().await.is_err() {
            break;
        }
    }
    let metrics = raft.metrics();
    let state = metrics.borrow_watched().running_state.clone();
    match state {
        Err(fatal @ (Fatal::StorageError(_) | Fatal::Panicked)) => shared.fail(&fatal.to_string()),
        Ok(()) | Err(Fatal::Stopped) => shared.stop(),
    }
}
