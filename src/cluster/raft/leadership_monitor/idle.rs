//! Stops the core's timers and the monitor's own checks while the replica is [quiet](crate::quiet), and restarts them when it wakes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout, timeout_at};

use super::LeadershipMonitor;
use crate::Peer;
use crate::members::last_contact;
use crate::quiet::{Claim, QuietLeader};
use crate::runtime::RaftRuntime;
use leveret_base::NodeId;

impl LeadershipMonitor {
    /// If this replica is a quiet follower, waits until it wakes, and returns when it last accepted a claim.
    pub(super) async fn follow_quietly(&self) -> Option<Instant> {
        let quiet = &self.shared.quiet;
        let mut last_claim = quiet.last_claim()?;
        let heartbeats = self.heartbeats.as_ref()?;
        self.raft.runtime_config().elect(false);
        // The core's election timer ran out long ago, so it starts an election as soon as it may. Wait as long as it would have.
        let random = self
            .raft
            .config()
            .new_rand_election_timeout::<RaftRuntime>();
        let election_timeout = quiet.timing.lease + Duration::from_millis(random);
        while let Some(at) = quiet.last_claim() {
            last_claim = at;
            // This is repeated, because the replica may have woken and accepted another claim since this task last ran.
            heartbeats.add(self.shared.set, quiet);
            if at.elapsed() <= quiet.timing.lease {
                quiet.changed.notified().await;
            } else if at.elapsed() < election_timeout {
                drop(timeout_at(at + election_timeout, quiet.changed.notified()).await);
            } else {
                quiet.wake();
            }
        }
        // The end of a rebuild allows elections itself.
        if !self.shared.rebuilding.load(Ordering::Acquire) {
            self.raft.runtime_config().elect(true);
        }
        Some(last_claim)
    }

    /// If this leader can go quiet, does so and waits until it has woken. Returns whether it was quiet.
    pub(super) async fn lead_quietly(&self, term: u64) -> bool {
        let quiet = &self.shared.quiet;
        let (Some(heartbeats), Some((leader, quorum))) =
            (&self.heartbeats, self.quiet_leader(term))
        else {
            return false;
        };
        let (claim, alone) = (leader.claim, leader.members.is_empty());
        let Some(awake_lock) = quiet.lead(leader, quorum) else {
            return false;
        };
        let pause = self.gate.pause();
        // From here on, every change wakes the replica. Check for one that came just before.
        if self.quiet_leader(term).map(|(leader, _)| leader.claim) != Some(claim) {
            quiet.wake();
            return false;
        }
        if !alone {
            heartbeats.add(self.shared.set, quiet);
        }
        self.raft.runtime_config().tick(false);
        while quiet.is_quiet_leader() {
            quiet.changed.notified().await;
        }
        self.raft.runtime_config().tick(true);
        self.renew_core_lease().await;
        drop((pause, awake_lock));
        true
    }

    /// If nothing is in progress and every member has the whole log, returns the claim and the time at which a quorum last responded.
    fn quiet_leader(&self, term: u64) -> Option<(QuietLeader, Instant)> {
        let shared = &self.shared;
        let transferring = (*shared.pending_transfer.lock()).is_some_and(|(of, _)| of == term);
        let leading = shared.leadership.borrow().leading;
        let busy = transferring || shared.in_flight.load(Ordering::Relaxed) > 0;
        if busy || !leading || !shared.may_go_quiet() {
            return None;
        }
        let silence = last_contact(shared, &self.raft).majority;
        let silence = silence.filter(|silence| *silence < shared.quiet.timing.wake_after / 2)?;
        let metrics = self.raft.metrics();
        let current = metrics.borrow_watched();
        let (last, membership) = (current.last_applied?, &current.membership_config);
        let votes = |id: u64| membership.voter_ids().any(|voter| voter == id);
        let mut matched = current.replication.as_ref()?.values();
        let idle = current.current_term == term
            && Some(last.index) == current.last_log_index
            && Some(last.index) == shared.applied_index()
            && matched.all(|matched| *matched == Some(last))
            && membership.membership().get_joint_config().len() == 1
            && votes(shared.node.0);
        if !idle {
            return None;
        }
        let others = membership.nodes().filter(|(id, _)| **id != shared.node.0);
        let members = others.map(|(id, node)| {
            let peer = Peer {
                set: shared.set,
                node: NodeId(*id),
                address: node.addr.clone(),
            };
            (peer, votes(*id))
        });
        let claim = Claim {
            set: shared.set,
            term,
            last: last.index,
        };
        let members = members.collect();
        let quorum = Instant::now().checked_sub(silence)?;
        Some((QuietLeader { claim, members }, quorum))
    }

    /// Sends a round of Raft heartbeats, and waits until the core accepts writes again or the lease from accepted claims has ended.
    async fn renew_core_lease(&self) {
        let lease = self.shared.quiet.timing.lease;
        let silence = last_contact(&self.shared, &self.raft).majority;
        let renewed = async {
            let mut metrics = self.raft.metrics();
            self.raft.trigger().heartbeat().await.ok()?;
            loop {
                {
                    let current = metrics.borrow_and_update();
                    let acked = current.last_quorum_acked;
                    if !current.state.is_leader()
                        || current.membership_config.voter_ids().count() == 1
                        || acked.is_some_and(|at| at.elapsed() < lease / 2)
                    {
                        return Some(());
                    }
                }
                metrics.changed().await.ok()?;
            }
        };
        // If this fails, the core rejects the held proposals, and their proposers resend them.
        let _renewed = timeout(lease.saturating_sub(silence.unwrap_or(lease)), renewed).await;
    }
}
