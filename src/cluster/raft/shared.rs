//! The state that a replica's components share: the log, the state machine, the vote and the leadership.
//!
//! The store, the applier, the maintenance task and the handle all hold one [`GroupShared`] in an `Arc`. `role_state` is always locked
//! before `machine`. The state machine's `leadership` method is called exactly when [`Leadership::leading`] changes, before the change is
//! published.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Leadership;
use super::checksums::RecentChecksums;
use super::cleaner::MeasuredFiles;
use super::lag::CommitLag;
use super::liveness::LiveCounts;
use super::machine::Machine;
use super::options::OnFatal;
use super::quiet::Quiet;
use super::repair::Repairer;
use super::rescue::epoch_of;
use super::room::FollowerRoom;
use super::shipping::{PinnedSnapshot, ShippingProgress};
use super::snapshot::DurableSnapshot;
use super::store::decode_stored_commit;
use super::transit::TransitProgress;
use super::types::{LogId, Vote};
use leveret_base::{NodeId, SetId};
use leveret_log::Log;

/// Maximum number of corrupt entries queued for repair. Others are found again when they are read.
const DAMAGES_MAX: usize = 64;

/// The inputs from which the published leadership is computed.
#[derive(Debug, Default)]
struct RoleState {
    /// The core's current term. The next two fields are its leader, and whether that is this replica.
    term: u64,
    leader: Option<u64>,
    core_leads: bool,
    /// This leader cannot reach a quorum.
    quorum_lost: bool,
    /// This follower has had no contact with its leader for a long time.
    leader_unreachable: bool,
    /// The term in which this leader has resigned.
    resigned_term: Option<u64>,
    /// See [`Leadership::rejections`].
    rejections: u64,
    applied: Option<LogId>,
}

/// The state that a replica's components share.
pub(super) struct GroupShared {
    pub(super) set: SetId,
    pub(super) node: NodeId,
    pub(super) log: Log,
    pub(super) machine: Arc<Mutex<dyn Machine>>,
    /// The vote as last saved.
    pub(super) vote: Mutex<Option<Vote>>,
    /// The committed log id as last reported; memory only.
    pub(super) committed: Mutex<Option<LogId>>,
    /// The committed log id in the hard state.
    pub(super) stored_commit: Mutex<Option<LogId>>,
    pub(super) bytes_since_stored_commit: AtomicU64,
    /// The newest durable snapshot.
    pub(super) snapshot: Mutex<Option<DurableSnapshot>>,
    /// Held while a snapshot is made durable and published, so that none replaces a newer one, and while the cleaner reads it.
    pub(super) publishing: tokio::sync::Mutex<()>,
    /// The snapshots being sent: see [`super::shipping::SnapshotPin`].
    pub(super) pins: Mutex<Vec<PinnedSnapshot>>,
    /// The last snapshot that was sent to each member. It is dropped with its transfer.
    pub(super) transfers: Mutex<BTreeMap<NodeId, Weak<ShippingProgress>>>,
    pub(super) room: FollowerRoom,
    pub(super) measured_files: Mutex<MeasuredFiles>,
    /// See [`Group::want_block_files`](crate::Group::want_block_files).
    pub(super) wants_block_files: std::sync::atomic::AtomicBool,
    pub(super) checksums: Mutex<RecentChecksums>,
    /// Payload bytes applied since the newest snapshot: what a restart replays.
    pub(super) replay_bytes: AtomicU64,
    /// Notified when `replay_bytes` passes `snapshot_every_bytes`, or a snapshot is requested.
    pub(super) snapshot_due: Notify,
    pub(super) snapshot_every_bytes: u64,
    pub(super) in_flight: Arc<AtomicUsize>,
    /// Whether the leader has made contact since the last check by [`super::leadership_monitor`].
    pub(super) leader_contact: AtomicBool,
    /// The members that have reported the arrival of a part of an append since the monitor's last check.
    pub(super) receiving_members: Mutex<BTreeSet<NodeId>>,
    /// See [`super::Group::transit`].
    pub(super) transit: TransitProgress,
    pub(super) leadership: watch::Sender<Leadership>,
    /// The term and start time of a leadership transfer in progress.
    pub(super) pending_transfer: Mutex<Option<(u64, Instant)>>,
    /// The members' addresses, from the latest membership.
    pub(super) addresses: Mutex<BTreeMap<NodeId, String>>,
    /// The learners in the latest membership.
    pub(super) learners: Mutex<BTreeSet<NodeId>>,
    pub(super) quiet: Arc<Quiet>,
    role_state: Mutex<RoleState>,
    /// The index after the last applied entry. It is ahead of `role_state`, which is updated once per batch.
    applied_end: AtomicU64,
    pub(super) commit_lag: Mutex<CommitLag>,
    /// See [`super::Group::epoch`].
    pub(super) epoch: AtomicU64,
    /// Last entry of the log when the replica started; until it is applied or replaced the replica is not ready.
    tail_at_start: Option<LogId>,
    /// Fetches lost records from peers.
    pub(super) repairer: Repairer,
    /// Indexes of corrupt entries that await repair from a peer.
    pub(super) damaged: Mutex<Vec<u64>>,
    /// Notified when an entry is added to `damaged`.
    pub(super) damage_found: Notify,
    /// The replica may have lost acknowledged entries, and does not vote until it is rebuilt: see [`super::rebuild`].
    pub(super) rebuilding: AtomicBool,
    on_fatal: OnFatal,
    failed: AtomicBool,
}

/// The arguments for creating a [`GroupShared`].
pub(super) struct GroupSharedInit {
    pub(super) set: SetId,
    pub(super) node: NodeId,
    pub(super) log: Log,
    pub(super) machine: Arc<Mutex<dyn Machine>>,
    pub(super) vote: Option<Vote>,
    pub(super) snapshot: Option<DurableSnapshot>,
    pub(super) snapshot_every_bytes: u64,
    pub(super) tail_at_start: Option<LogId>,
    pub(super) repairer: Repairer,
    pub(super) damaged: Vec<u64>,
    pub(super) rebuilding: bool,
    pub(super) quiet: Arc<Quiet>,
    pub(super) on_fatal: OnFatal,
}

impl GroupShared {
    /// Queues the unreadable entry at `index` for repair from a peer.
    pub(super) fn note_damage(&self, index: u64) {
        let mut damaged = self.damaged.lock();
        if damaged.len() < DAMAGES_MAX && !damaged.contains(&index) {
            damaged.insert(0, index);
            self.damage_found.notify_one();
        }
    }

    pub(super) fn new(init: GroupSharedInit) -> Self {
        let applied = init
            .snapshot
            .as_ref()
            .and_then(|durable| durable.meta.last_log_id);
        let role_state = RoleState {
            applied,
            ..RoleState::default()
        };
        Self {
            set: init.set,
            node: init.node,
            room: FollowerRoom::open(&init.log),
            stored_commit: Mutex::new(
                init.log
                    .hard_state()
                    .and_then(|bytes| decode_stored_commit(&bytes)),
            ),
            bytes_since_stored_commit: AtomicU64::new(0),
            transfers: Mutex::default(),
            commit_lag: Mutex::new(CommitLag::new(Instant::now())),
            log: init.log,
            machine: init.machine,
            vote: Mutex::new(init.vote),
            committed: Mutex::new(None),
            snapshot: Mutex::new(init.snapshot),
            publishing: tokio::sync::Mutex::default(),
            pins: Mutex::default(),
            measured_files: Mutex::default(),
            wants_block_files: false.into(),
            checksums: Mutex::default(),
            replay_bytes: AtomicU64::new(0),
            snapshot_due: Notify::new(),
            snapshot_every_bytes: init.snapshot_every_bytes,
            in_flight: Arc::default(),
            leader_contact: AtomicBool::new(false),
            receiving_members: Mutex::default(),
            transit: TransitProgress::default(),
            leadership: watch::Sender::new(Leadership::default()),
            pending_transfer: Mutex::new(None),
            addresses: Mutex::default(),
            learners: Mutex::default(),
            quiet: init.quiet,
            damage_found: Notify::new(),
            role_state: Mutex::new(role_state),
            applied_end: AtomicU64::new(applied.map_or(0, |id| id.index + 1)),
            epoch: AtomicU64::new(applied.map_or(0, |id| epoch_of(id.leader_id.term))),
            tail_at_start: init.tail_at_start,
            repairer: init.repairer,
            damaged: Mutex::new(init.damaged),
            rebuilding: AtomicBool::new(init.rebuilding),
            on_fatal: init.on_fatal,
            failed: AtomicBool::new(false),
        }
    }

    /// Stops the replica after a fatal error, and reports the first such error.
    pub(super) fn fail(&self, reason: &str) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            (self.on_fatal)(self.set, reason);
        }
        self.stop();
    }

    /// Marks the replica as stopped, and no longer the leader.
    pub(super) fn stop(&self) {
        let mut role_state = self.role_state.lock();
        role_state.core_leads = false;
        role_state.leader = None;
        self.publish(&role_state, true);
        self.quiet.wake();
    }

    /// Whether the replica is running and is not being rebuilt.
    pub(super) fn may_go_quiet(&self) -> bool {
        !self.leadership.borrow().stopped && !self.rebuilding.load(Ordering::Acquire)
    }

    /// Records that this follower has heard from its leader.
    pub(super) fn record_leader_contact(&self) {
        self.leader_contact.store(true, Ordering::Relaxed);
    }

    /// Records the commit index that the leader of `term` has named.
    pub(super) fn observe_commit(&self, term: u64, committed: Option<LogId>) {
        let (committed_end, applied_end) =
            (committed.map_or(0, |id| id.index + 1), self.applied_end());
        self.commit_lag
            .lock()
            .observe(term, committed_end, applied_end, Instant::now());
    }

    /// See [`super::Group::lag`].
    pub(super) fn lag(&self) -> std::time::Duration {
        self.commit_lag
            .lock()
            .lag(self.applied_end(), Instant::now())
    }

    /// Records the core's view of the leadership.
    pub(super) fn set_leader(&self, term: u64, leader: Option<u64>, core_leads: bool) {
        let mut role_state = self.role_state.lock();
        role_state.term = term;
        role_state.leader = leader;
        role_state.core_leads = core_leads;
        // Only a leader can lose its quorum, so each new leadership starts with the flag cleared.
        role_state.quorum_lost &= core_leads;
        self.publish(&role_state, false);
    }

    /// Records whether this replica, as leader, has lost contact with a quorum.
    pub(super) fn quorum_lost(&self, quorum_lost: bool) {
        let mut role_state = self.role_state.lock();
        if role_state.quorum_lost != quorum_lost {
            role_state.quorum_lost = quorum_lost;
            self.publish(&role_state, false);
        }
    }

    /// Records whether this replica, as follower, has lost contact with its leader.
    pub(super) fn leader_unreachable(&self, leader_unreachable: bool) {
        let mut role_state = self.role_state.lock();
        if role_state.leader_unreachable != leader_unreachable {
            role_state.leader_unreachable = leader_unreachable;
            self.publish(&role_state, false);
        }
    }

    /// Records that the core rejected a proposal in `term`. It does so when its lease expires, possibly before
    /// [`super::leadership_monitor`] notices. The replica stops serving as leader until the monitor's next check.
    pub(super) fn record_rejection(&self, term: u64) {
        let mut role_state = self.role_state.lock();
        if role_state.core_leads && role_state.term == term {
            role_state.rejections += 1;
            role_state.quorum_lost = true;
            self.publish(&role_state, false);
        }
    }

    /// Stops serving as leader in `term`, regardless of the core's state.
    pub(super) fn resign(&self, term: u64) {
        let mut role_state = self.role_state.lock();
        role_state.resigned_term = Some(term);
        self.publish(&role_state, false);
    }

    /// Publishes that the entries up to `id` are applied. Must not be called with the state machine locked.
    pub(super) fn publish_applied(&self, id: LogId) {
        let mut role_state = self.role_state.lock();
        role_state.applied = Some(id);
        self.publish(&role_state, false);
    }

    /// Must be called before the state machine is given an entry or a snapshot of another term.
    pub(super) fn note_term(&self, term: u64) {
        self.epoch.store(epoch_of(term), Ordering::Release);
    }

    /// Records that the entry at `index` is applied, before its proposer is notified.
    pub(super) fn note_applied(&self, index: u64) {
        self.applied_end.store(index + 1, Ordering::Release);
    }

    /// Returns the index after the last applied entry.
    pub(super) fn applied_end(&self) -> u64 {
        self.applied_end.load(Ordering::Acquire)
    }

    /// Index of the last applied entry.
    pub(super) fn applied_index(&self) -> Option<u64> {
        self.applied_end().checked_sub(1)
    }

    /// Index of the last entry in the newest durable snapshot.
    pub(super) fn snapshot_index(&self) -> Option<u64> {
        let durable = self.snapshot.lock();
        durable.as_ref()?.meta.last_log_id.map(|id| id.index)
    }

    /// The live counts of the newest durable snapshot.
    pub(super) fn live_counts(&self) -> Arc<LiveCounts> {
        let durable = self.snapshot.lock();
        durable
            .as_ref()
            .map_or_else(Arc::default, |durable| Arc::clone(&durable.live))
    }

    fn publish(&self, role_state: &RoleState, stopping: bool) {
        let before = *self.leadership.borrow();
        let of_this_term = role_state
            .applied
            .is_some_and(|id| id.leader_id.term == role_state.term);
        let suspended = role_state.quorum_lost || role_state.resigned_term == Some(role_state.term);
        let leading = role_state.core_leads && of_this_term && !suspended;
        let is_self = role_state.leader == Some(self.node.0);
        let known = match is_self {
            true => !suspended,
            false => !role_state.leader_unreachable,
        };
        let leader = role_state.leader.map(NodeId).filter(|_| known);
        let following =
            leader.is_some() && !is_self && of_this_term && self.applied_initial_log(role_state);
        let now = Leadership {
            term: role_state.term,
            leader,
            leading,
            ready: leading || following,
            rejections: role_state.rejections,
            stopped: before.stopped || stopping,
        };
        if now == before {
            return;
        }
        if before.leading && (!now.leading || before.term != now.term) {
            self.machine.lock().leadership(false, before.term);
        }
        if now.leading && (!before.leading || before.term != now.term) {
            self.machine.lock().leadership(true, now.term);
        }
        self.leadership.send_replace(now);
    }

    fn applied_initial_log(&self, role_state: &RoleState) -> bool {
        role_state.applied >= self.tail_at_start
    }
}
