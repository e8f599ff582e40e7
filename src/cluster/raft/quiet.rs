//! The state of a quiet replica: one that runs no timers and sends no Raft heartbeats, because its set is idle.
//!
//! A leader goes quiet when every member has its whole log and nothing has been proposed for a while. Its node then repeats a [`Claim`] in
//! the [node heartbeats](super::node_heartbeats) to the other members. A follower whose state matches the claim accepts it and goes quiet
//! too. An accepted claim counts as contact between the two, like an answered Raft heartbeat.
//!
//! | A quiet | wakes when |
//! | --- | --- |
//! | leader | it gets a proposal, a membership change or a transfer; a member refuses the claim; or a quorum stops accepting it |
//! | follower | it gets an append; or no claim has arrived for an election timeout |
//! | replica | its vote, role or membership changes, or it stops |
//!
//! Waking costs a write one round trip. A leader therefore stays awake once its claims have shown that its quorum is in another city.
//!
//! Raft's safety does not depend on any of this. A claim changes no vote, log or commit index, and only postpones elections.
//! [`super::leadership_monitor`] stops and restarts the core's timers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::Instant;

use super::{GroupOptions, Peer, Transport};
use leveret_base::{NodeId, SetId};

/// A quorum is distant if this many claims in a row have each taken at least [`DISTANT_ROUND_TRIP`].
const DISTANT_CLAIMS: u32 = 10;
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(10);
/// The leader then tries one more claim after this time, because a busy host can have caused the delay.
const DISTANT_RETRY: Duration = Duration::from_secs(60);

/// A quiet leader's statement that it leads `set` in `term`, and that its log ends with the committed entry `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) set: SetId,
    pub(super) term: u64,
    pub(super) last: u64,
}

/// The intervals and time limits of a quiet replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct QuietTiming {
    /// How long a leader must be idle before it goes quiet.
    pub(super) idle_after: Duration,
    /// The interval between node heartbeats to a voter.
    pub(super) voter_interval: Duration,
    /// The minimum interval between heartbeats of either kind to a learner.
    pub(super) learner_interval: Duration,
    /// A leader wakes when no quorum has accepted its claim for this long, which is before its lease ends.
    pub(super) wake_after: Duration,
    /// For this long after contact, a leader keeps serving and a follower refuses to vote for another candidate.
    pub(super) lease: Duration,
}

impl QuietTiming {
    pub(super) fn new(options: &GroupOptions) -> Self {
        // The controller's time limits do not grow with the heartbeat interval, so a long interval is not multiplied.
        let slower = |factor: u32| {
            let limit = Duration::from_millis(100) * factor;
            (options.heartbeat * factor)
                .min(limit)
                .max(options.heartbeat)
        };
        Self {
            idle_after: options.heartbeat * 10,
            voter_interval: slower(2),
            learner_interval: slower(5),
            wake_after: options.election_timeout_min,
            lease: options.election_timeout_max,
        }
    }
}

/// A quiet leader's claim and its recipients.
pub(super) struct QuietLeader {
    pub(super) claim: Claim,
    /// The other members, each with whether it is a voter.
    pub(super) members: Vec<(Peer, bool)>,
}

impl QuietLeader {
    fn voters(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.members.iter().filter(|(_, votes)| *votes);
        voters.map(|(peer, _)| peer.node)
    }
}

#[derive(Default)]
enum Mode {
    #[default]
    Awake,
    Leading(Arc<QuietLeader>),
    /// The follower last accepted a claim at this time.
    Following(Instant),
}

/// The times at which a leader sent the latest claims that were accepted in `term`.
#[derive(Clone, Default)]
pub(super) struct AcceptedClaims {
    term: u64,
    pub(super) members: BTreeMap<NodeId, Instant>,
    pub(super) quorum: Option<Instant>,
}

#[derive(Default)]
struct QuietState {
    mode: Mode,
    accepted: AcceptedClaims,
    /// The number of claims in a row that a quorum has been slow to accept.
    slow_claims: u32,
}

/// The work that the node's heartbeat task has for a replica.
pub(super) enum HeartbeatDuty {
    /// The replica is awake.
    None,
    Send(Arc<QuietLeader>),
    /// The replica is a quiet follower, and must be checked again.
    Listen,
}

/// Whether one replica is quiet.
pub(super) struct Quiet {
    pub(super) node: NodeId,
    pub(super) timing: QuietTiming,
    pub(super) transport: Arc<dyn Transport>,
    state: Mutex<QuietState>,
    /// Notifies the leadership monitor when the replica has woken, or a follower's lease has ended.
    pub(super) changed: Notify,
    /// Locked for writing from when a leader goes quiet until its core accepts writes again.
    awake: RwLock<()>,
}

impl Quiet {
    pub(super) fn new(options: &GroupOptions) -> Arc<Self> {
        Arc::new(Self {
            node: options.node,
            timing: QuietTiming::new(options),
            transport: Arc::clone(&options.transport),
            state: Mutex::default(),
            changed: Notify::new(),
            awake: RwLock::default(),
        })
    }

    pub(super) fn is_quiet(&self) -> bool {
        !matches!(self.state.lock().mode, Mode::Awake)
    }

    pub(super) fn is_quiet_leader(&self) -> bool {
        matches!(self.state.lock().mode, Mode::Leading(_))
    }

    /// Returns when this replica last accepted a claim, if it is a quiet follower.
    pub(super) fn last_claim(&self) -> Option<Instant> {
        match self.state.lock().mode {
            Mode::Following(at) => Some(at),
            Mode::Awake | Mode::Leading(_) => None,
        }
    }

    pub(super) fn wake(&self) {
        if !matches!(std::mem::take(&mut self.state.lock().mode), Mode::Awake) {
            self.changed.notify_one();
        }
    }

    /// Wakes a quiet leader, waits until its core accepts writes or its lease has ended, and keeps it awake while the guard lives.
    pub(super) async fn keep_leader_awake(&self) -> RwLockReadGuard<'_, ()> {
        // Queue for the lock first, so that the leader cannot go quiet again in between.
        let wake = async {
            if self.is_quiet_leader() {
                self.wake();
            }
        };
        let guard = tokio::task::unconstrained(self.awake.read());
        futures_util::future::join(guard, wake).await.0
    }

    /// Makes this replica a quiet leader, unless it is being kept awake or its quorum is distant. A quorum last responded at `quorum`.
    pub(super) fn lead(
        &self,
        leader: QuietLeader,
        quorum: Instant,
    ) -> Option<RwLockWriteGuard<'_, ()>> {
        let mut state = self.state.lock();
        let same_term = state.accepted.term == leader.claim.term;
        if state.slow_claims >= DISTANT_CLAIMS
            && state
                .accepted
                .quorum
                .is_some_and(|at| at.elapsed() < DISTANT_RETRY)
        {
            return None;
        }
        let guard = self.awake.try_write().ok()?;
        state.slow_claims = state.slow_claims.min(DISTANT_CLAIMS - 1);
        let accepted = &mut state.accepted;
        let is_member = |node: NodeId| leader.members.iter().any(|(peer, _)| peer.node == node);
        accepted
            .members
            .retain(|node, _| same_term && is_member(*node));
        (accepted.term, accepted.quorum) = (leader.claim.term, Some(quorum));
        state.mode = Mode::Leading(Arc::new(leader));
        Some(guard)
    }

    /// Records that this follower has accepted a claim.
    pub(super) fn follow(&self) {
        self.state.lock().mode = Mode::Following(Instant::now());
    }

    /// Records that `member` accepted `claim`, which was sent at `sent`.
    pub(super) fn record_accepted(&self, claim: Claim, member: NodeId, sent: Instant) {
        let QuietState {
            mode,
            accepted,
            slow_claims: slow,
        } = &mut *self.state.lock();
        let Mode::Leading(leader) = mode else { return };
        if leader.claim != claim {
            return;
        }
        let latest = accepted.members.entry(member).or_insert(sent);
        *latest = sent.max(*latest);
        let since_sent = |voter: &NodeId| accepted.members.get(voter).is_some_and(|at| *at >= sent);
        // The leader is a voter too.
        let (agreed, voters) = (leader.voters().filter(since_sent), leader.voters());
        if (agreed.count() + 1) * 2 > voters.count() + 1 && accepted.quorum < Some(sent) {
            accepted.quorum = Some(sent);
            *slow = if sent.elapsed() < DISTANT_ROUND_TRIP {
                0
            } else {
                *slow + 1
            };
        }
    }

    /// Returns the claims that were accepted in `term`.
    pub(super) fn accepted_in(&self, term: u64) -> AcceptedClaims {
        let state = self.state.lock();
        match state.accepted.term == term {
            true => state.accepted.clone(),
            false => AcceptedClaims::default(),
        }
    }

    /// Whether claims show that the set has a working leader. The core does not see them, so its own lease has ended.
    pub(super) fn has_lease(&self) -> bool {
        let state = self.state.lock();
        let contact = match state.mode {
            Mode::Following(at) => Some(at),
            // This includes a leader that is waking.
            _ if self.awake.try_read().is_err() => state.accepted.quorum,
            _ => None,
        };
        contact.is_some_and(|at| at.elapsed() < self.timing.lease)
    }

    /// Checks the replica's time limits. The node's heartbeat task calls this once per interval.
    pub(super) fn check(&self, now: Instant) -> HeartbeatDuty {
        let mut state = self.state.lock();
        match &state.mode {
            Mode::Awake => HeartbeatDuty::None,
            Mode::Following(at) => {
                if now - *at > self.timing.lease {
                    self.changed.notify_one();
                }
                HeartbeatDuty::Listen
            }
            Mode::Leading(leader) => {
                let quorum = state.accepted.quorum;
                let recent = quorum.is_some_and(|at| now - at <= self.timing.wake_after);
                if (recent && state.slow_claims < DISTANT_CLAIMS)
                    || leader.voters().next().is_none()
                {
                    return HeartbeatDuty::Send(Arc::clone(leader));
                }
                state.mode = Mode::Awake;
                self.changed.notify_one();
                HeartbeatDuty::None
            }
        }
    }
}
