//! Monitors whether a leader should keep leading, and whether a follower is still in contact with its leader.
//!
//! An openraft leader without a quorum keeps its role until it sees a higher term, and one with a stalled disk continues because the other
//! disks form a quorum. Proposers must learn of both early. A leader that can send but not receive (for example after a one-way network
//! failure) would lead forever without progress, because its followers have no reason to start an election. A follower without a quorum
//! never gets past pre-vote, and would keep reporting a long-dead leader.
//!
//! One task per replica polls the core and the log every few milliseconds, except while the replica is quiet ([`idle`]):
//!
//! | Condition | Action |
//! | --- | --- |
//! | No quorum contact for `election_timeout_max` | Not `leading` until contact resumes |
//! | The core rejected a proposal before this was detected | Not `leading` until the next check; starts a new tenure |
//! | A disk write takes over `stall_limit` and twice as long as the last, and a voter has stored more | Resign; transfer to that voter |
//! | No quorum contact for `stuck_limit` | Transfer to the best voter, which stops heartbeats so that the others can elect a leader |
//! | Proposals are pending, the disk is not slow, and for `stuck_limit` nothing is applied or in transit to a needed voter | The same |
//! | No voter accepted the transfer, and no election has ended the term | Retry it |
//! | A follower has no contact with the leader for `stuck_limit` | Report no leader until contact resumes |
//!
//! The monitor only ever gives up leadership. openraft alone elects leaders and resolves proposals in flight.

mod idle;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::applier::Applier;
use super::gate::ProposalGate;
use super::members::last_contact;
use super::shared::GroupShared;
use super::types::RaftTypes;
use super::{GroupOptions, NodeHeartbeats};
use leveret_base::NodeId;

/// Minimum and maximum interval between checks.
const CHECK_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(100));

/// A longer gap between two checks means that this process was paused.
const CHECK_GAP_MAX: Duration = Duration::from_millis(500);

/// Minimum interval between warnings about leadership transfers with the same reason.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Monitors the leadership of one replica.
pub(super) struct LeadershipMonitor {
    pub(super) shared: Arc<GroupShared>,
    pub(super) raft: Raft<RaftTypes, Applier>,
    gate: Arc<ProposalGate>,
    heartbeats: Option<Arc<NodeHeartbeats>>,
    /// Time without contact with a quorum after which the leader stops serving.
    pub(super) quorum_timeout: Duration,
    pub(super) stall_limit: Duration,
    /// Maximum time without a quorum, or without progress on pending proposals, before the leadership is transferred.
    pub(super) stuck_limit: Duration,
}

/// The monitor's state for a term in which this replica leads.
struct LeaderTermState {
    term: u64,
    since: Instant,
    /// The time since which the leader has been unable to reach a quorum.
    quorum_lost: Option<Instant>,
    /// The last applied index. `last_progress` is when it last changed, the next entry was in transit, or no proposals were pending.
    applied: Option<u64>,
    last_progress: Instant,
    /// When an entry was last applied, or the replica last woke.
    last_activity: Instant,
    last_check: Instant,
    /// The time since which another member has had entries on its disk that this one has not.
    behind_follower_since: Option<Instant>,
}

impl LeaderTermState {
    fn new(term: u64) -> Self {
        let now = Instant::now();
        Self {
            term,
            since: now,
            quorum_lost: None,
            applied: None,
            last_progress: now,
            last_activity: now,
            behind_follower_since: None,
            last_check: now,
        }
    }

    fn update(&mut self, shared: &GroupShared, quorum_lost: bool) {
        let now = Instant::now();
        // Ignore time during which this process was paused.
        if now - self.last_check > CHECK_GAP_MAX {
            (self.quorum_lost, self.last_progress) = (None, now);
        }
        self.last_check = now;
        self.quorum_lost = quorum_lost.then(|| self.quorum_lost.unwrap_or(now));
        let applied = shared.applied_index();
        let has_pending = shared.in_flight.load(Ordering::Relaxed) > 0;
        if applied != self.applied {
            self.last_activity = now;
        }
        if !has_pending || applied != self.applied {
            (self.applied, self.last_progress) = (applied, now);
        }
        self.last_progress = shared.transit.last_since(self.last_progress);
    }
}

/// Tracks how long a follower has had no contact with a leader.
struct LeaderContact {
    since: Instant,
    last_check: Instant,
}

impl LeaderContact {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            since: now,
            last_check: now,
        }
    }

    fn update(&mut self, heard: bool) -> Duration {
        let now = Instant::now();
        // After a pause of this process, messages from the leader may still be waiting to be read.
        if heard || now - self.last_check > CHECK_GAP_MAX {
            self.since = now;
        }
        self.last_check = now;
        now - self.since
    }
}

/// Whether this reason has not been logged recently. Hundreds of broker sets may have the same problem at once, and one warning is enough.
fn should_warn(why: &'static str) -> bool {
    static LAST_WARNING: Mutex<Option<(&str, Instant)>> = Mutex::new(None);
    let mut last_warning = LAST_WARNING.lock();
    let known = last_warning
        .is_some_and(|(last_reason, at)| last_reason == why && at.elapsed() < WARNING_INTERVAL);
    if !known {
        *last_warning = Some((why, Instant::now()));
    }
    !known
}

impl LeadershipMonitor {
    pub(super) fn new(
        shared: Arc<GroupShared>,
        raft: Raft<RaftTypes, Applier>,
        gate: Arc<ProposalGate>,
        options: &GroupOptions,
    ) -> Self {
        Self {
            shared,
            raft,
            gate,
            heartbeats: options.transport.node_heartbeats(),
            quorum_timeout: options.election_timeout_max,
            stall_limit: options.stall_limit,
            stuck_limit: options.stuck_limit,
        }
    }

    /// Runs until the core stops.
    pub(super) async fn run(self) {
        let check_interval = self.quorum_timeout.min(self.stall_limit) / 8;
        let mut clock = interval(check_interval.clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1));
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut term_state: Option<LeaderTermState> = None;
        let mut contact = LeaderContact::new();
        loop {
            clock.tick().await;
            let had_contact = self.shared.leader_contact.swap(false, Ordering::Relaxed);
            let term = {
                let servers = self.raft.server_metrics();
                let current = servers.borrow_watched();
                let leads = current.state.is_leader();
                leads.then_some(current.vote.leader_id.term)
            };
            let since_contact = contact.update(had_contact || term.is_some());
            self.shared
                .leader_unreachable(since_contact > self.stuck_limit);
            let Some(term) = term else {
                term_state = None;
                // A claim that arrived during this check has not cleared `leader_unreachable` yet.
                if since_contact <= self.stuck_limit
                    && let Some(last_claim) = self.follow_quietly().await
                {
                    (contact.since, contact.last_check) = (last_claim, Instant::now());
                }
                continue;
            };
            let term_state = term_state.get_or_insert_with(|| LeaderTermState::new(term));
            if term_state.term != term {
                *term_state = LeaderTermState::new(term);
            }
            let quorum_lost = self.time_without_quorum(term_state.since) > self.quorum_timeout;
            if self.is_next_entry_in_transit() {
                self.shared.transit.record();
            }
            term_state.update(&self.shared, quorum_lost);
            self.shared.quorum_lost(quorum_lost);
            let behind_follower_since = term_state
                .behind_follower_since
                .unwrap_or_else(Instant::now);
            term_state.behind_follower_since =
                self.is_behind_follower().then_some(behind_follower_since);
            if !self.transfer_if_needed(term_state).await {
                return;
            }
            let idle = term_state.last_activity.elapsed() >= self.shared.quiet.timing.idle_after;
            if idle && self.lead_quietly(term).await {
                let now = Instant::now();
                (term_state.last_activity, term_state.last_progress) = (now, now);
            }
        }
    }

    /// Returns the time since the last acknowledgement from a quorum.
    fn time_without_quorum(&self, since: Instant) -> Duration {
        let last_ack = last_contact(&self.shared, &self.raft).majority;
        last_ack.map_or_else(|| since.elapsed(), |last_ack| last_ack.min(since.elapsed()))
    }

    /// Returns whether the next entry to apply is not committed, and a voter that lacks it has received bytes since the last check.
    fn is_next_entry_in_transit(&self) -> bool {
        let receiving = std::mem::take(&mut *self.shared.receiving_members.lock());
        !receiving.is_empty() && {
            let (metrics, applied) = (self.raft.metrics(), self.shared.applied_index());
            let current = metrics.borrow_watched();
            let lacks_next = |voter: u64| {
                let matched = current
                    .replication
                    .as_ref()
                    .and_then(|all| *all.get(&voter)?);
                matched.map(|id| id.index) <= applied
            };
            let mut voters = current.membership_config.voter_ids();
            current.local_committed.map(|id| id.index) <= applied
                && voters.any(|voter| receiving.contains(&NodeId(voter)) && lacks_next(voter))
        }
    }

    /// Returns whether this replica is writing, and another member has stored more.
    fn is_behind_follower(&self) -> bool {
        self.shared.log.busy_for().is_some() && {
            let metrics = self.raft.data_metrics();
            let current = metrics.borrow_watched();
            let matched = current.replication.as_ref();
            matched.is_some_and(|matched| matched.values().max() > matched.get(&self.shared.node.0))
        }
    }

    /// Transfers the leadership if there is a reason to. Returns whether the core is still running.
    async fn transfer_if_needed(&self, term_state: &LeaderTermState) -> bool {
        let transfer = *self.shared.pending_transfer.lock();
        let waited = transfer
            .filter(|(of, _)| *of == term_state.term)
            .map(|(_, at)| at.elapsed());
        if waited.is_some_and(|waited| waited < self.quorum_timeout * 2) {
            return true;
        }
        // If all disks are slow, another leader would be no better.
        let (busy, usual) = (
            self.shared.log.busy_for().unwrap_or_default(),
            self.shared.log.last_write_time(),
        );
        let is_behind_follower = term_state
            .behind_follower_since
            .is_some_and(|since| since.elapsed() > self.stall_limit / 2);
        let stalled = is_behind_follower && busy > self.stall_limit.max(usual * 2);
        let isolated = term_state
            .quorum_lost
            .is_some_and(|at| at.elapsed() > self.stuck_limit);
        let stuck = term_state.last_progress.elapsed() > self.stuck_limit
            && busy.max(usual) <= self.stall_limit;
        let why = match (stalled, isolated, stuck) {
            (true, _, _) => "a disk write is stalled",
            _ if waited.is_some() => "the last transfer was not accepted",
            (_, true, _) => "the leader cannot reach a quorum",
            (_, _, true) => "proposed entries are not being applied",
            _ => return true,
        };
        // For a stalled disk, transfer only to a reachable voter, because the disk may recover before another one returns.
        let reachable = best_successor(&self.shared, &self.raft, Some(self.quorum_timeout));
        let any_voter = || best_successor(&self.shared, &self.raft, None).filter(|_| !stalled);
        let Some(successor) = reachable.or_else(any_voter) else {
            return true;
        };
        let set = self.shared.set;
        match waited.is_none() && should_warn(why) {
            true => tracing::warn!(%set, to_node = %successor, "transferring leadership: {why}"),
            false => tracing::debug!(%set, to_node = %successor, "transferring leadership: {why}"),
        }
        *self.shared.pending_transfer.lock() = Some((term_state.term, Instant::now()));
        self.shared.resign(term_state.term);
        self.raft
            .trigger()
            .transfer_leader(successor.0)
            .await
            .is_ok()
    }
}

/// Returns the other voter with the longest log. If `within` is set, considers only voters that responded within that time.
pub(super) fn best_successor(
    shared: &GroupShared,
    raft: &Raft<RaftTypes, Applier>,
    within: Option<Duration>,
) -> Option<NodeId> {
    let contact = last_contact(shared, raft).members;
    let metrics = raft.metrics();
    let current = metrics.borrow_watched();
    let matched = |id: &u64| {
        let replication = current.replication.as_ref()?;
        replication.get(id)?.as_ref().map(|matched| matched.index)
    };
    let since_heartbeat = |id: &u64| *contact.get(&NodeId(*id))?;
    let is_reachable = |id: &u64| {
        within.is_none_or(|within| since_heartbeat(id).is_some_and(|elapsed| elapsed < within))
    };
    let voters = current.membership_config.voter_ids();
    let others = voters.filter(|id| *id != shared.node.0 && is_reachable(id));
    others.max_by_key(matched).map(NodeId)
}
