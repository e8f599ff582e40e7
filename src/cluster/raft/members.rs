//! A broker set's Raft membership: queries, changes and replication progress.
//!
//! Voters form the quorum, and learners only receive entries. A membership change is a log entry that the leader proposes and waits for.
//! Changing the voters takes two entries, the joint configuration and the new one.
//!
//! Only one change runs at a time, and it takes effect as soon as it is in the log. If the caller abandons a change halfway, the joint
//! configuration stays in force, which is safe; repeating the call completes it. The `cluster` layer decides which nodes should be members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError as CoreError};
use openraft::{BasicNode, ChangeMembers, Instant, Raft};

use super::applier::Applier;
use super::shared::GroupShared;
use super::types::{RaftTypes, StoredMembers};
use super::{Group, RaftError};
use leveret_base::NodeId;

/// The members of a broker set and their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The voters. During a joint change, those of both configurations.
    pub voters: BTreeMap<NodeId, String>,
    /// The learners, which receive entries but do not count towards a quorum.
    pub learners: BTreeMap<NodeId, String>,
}

/// The time since a leader last had contact with its members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LastContact {
    /// Time since a quorum last responded. `None` if this replica is not the leader or no quorum has responded yet.
    pub majority: Option<Duration>,
    /// Time since each other member last responded.
    pub members: BTreeMap<NodeId, Option<Duration>>,
}

type WriteResult<T> = Result<T, CoreError<RaftTypes, ClientWriteError<RaftTypes>>>;

fn members(stored: &StoredMembers) -> Members {
    let voters: BTreeSet<u64> = stored.voter_ids().collect();
    let mut members = Members::default();
    for (id, node) in stored.nodes() {
        let list = if voters.contains(id) {
            &mut members.voters
        } else {
            &mut members.learners
        };
        list.insert(NodeId(*id), node.addr.clone());
    }
    members
}

/// See [`Group::last_contact`]. Contact is an answered append or Raft heartbeat, or an accepted claim of a [quiet](super::quiet) leader.
/// It does not show that the member's disk works.
pub(super) fn last_contact(shared: &GroupShared, raft: &Raft<RaftTypes, Applier>) -> LastContact {
    let metrics = raft.metrics();
    let current = metrics.borrow_watched();
    let Some(heartbeat) = current.heartbeat.as_ref() else {
        return LastContact::default();
    };
    let claims = shared.quiet.accepted_in(current.current_term);
    let latest = |answered: Option<Duration>, accepted: Option<&tokio::time::Instant>| {
        let accepted = accepted.map(tokio::time::Instant::elapsed);
        answered.into_iter().chain(accepted).min()
    };
    let others = heartbeat.iter().filter(|(id, _)| **id != shared.node.0);
    let members = others.map(|(id, at)| {
        let accepted = claims.members.get(&NodeId(*id));
        (NodeId(*id), latest(at.map(|at| at.elapsed()), accepted))
    });
    let mut voters = current.membership_config.voter_ids();
    let answered = current.last_quorum_acked.map(|at| at.elapsed());
    LastContact {
        majority: match voters.all(|voter| voter == shared.node.0) {
            true => Some(Duration::ZERO),
            false => latest(answered, claims.quorum.as_ref()),
        },
        members: members.collect(),
    }
}

impl Group {
    /// Returns the effective membership: the last one in this replica's log, committed or not. It is empty for a learner that has received
    /// nothing yet.
    #[must_use]
    pub fn members(&self) -> Members {
        members(
            &self
                .raft()
                .server_metrics()
                .borrow_watched()
                .membership_config,
        )
    }

    /// Adds `node` as a learner, or updates an existing member's address. Returns when the change is committed, not when the learner has
    /// caught up (see [`Self::replication`]). Idempotent: nothing is proposed if nothing would change.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`]; [`RaftError::ChangeInProgress`] (retry later); [`RaftError::OutcomeUnknown`]; [`RaftError::Stopped`].
    pub async fn add_learner(&self, node: NodeId, address: String) -> Result<(), RaftError> {
        self.check_leader()?;
        let membership = self.members();
        let known = membership
            .voters
            .get(&node)
            .or_else(|| membership.learners.get(&node));
        if known == Some(&address) && self.members_settled() {
            return Ok(());
        }
        let nodes = BTreeMap::from([(node.0, BasicNode::new(address))]);
        self.change(ChangeMembers::SetNodes(nodes), true).await
    }

    /// Replaces the voters with `voters`, by joint consensus. Each must already be a voter or a learner, and one that lags can delay
    /// commits until it catches up. Former voters become learners if `keep_as_learners` is set, and are otherwise removed. Returns when
    /// both steps are committed. A leader that is no longer a voter keeps leading until then.
    ///
    /// # Errors
    /// As for [`Self::add_learner`]; [`RaftError::UnknownMember`]; [`RaftError::NoVoters`].
    pub async fn set_voters(
        &self,
        voters: BTreeSet<NodeId>,
        keep_as_learners: bool,
    ) -> Result<(), RaftError> {
        self.check_leader()?;
        let membership = self.members();
        if voters.is_empty() {
            return Err(RaftError::NoVoters);
        }
        let same = membership.voters.keys().eq(voters.iter());
        if same && self.members_settled() {
            return Ok(());
        }
        let ids: BTreeSet<u64> = voters.into_iter().map(|node| node.0).collect();
        let change = ChangeMembers::ReplaceAllVoters(ids);
        self.change(change, keep_as_learners).await
    }

    /// Removes a learner. Succeeds if the node is not a member.
    ///
    /// # Errors
    /// As for [`Self::add_learner`]; [`RaftError::StillVoter`].
    pub async fn remove_learner(&self, node: NodeId) -> Result<(), RaftError> {
        self.check_leader()?;
        let membership = self.members();
        if membership.voters.contains_key(&node) {
            return Err(RaftError::StillVoter(node));
        }
        if !membership.learners.contains_key(&node) && self.members_settled() {
            return Ok(());
        }
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node.0]));
        self.change(change, true).await
    }

    /// Last entry each member, this one included, is known to hold on disk. Empty if this replica does not lead.
    #[must_use]
    pub fn replication(&self) -> BTreeMap<NodeId, Option<u64>> {
        let metrics = self.raft().data_metrics();
        let current = metrics.borrow_watched();
        let matched = current.replication.iter().flatten();
        matched
            .map(|(id, matched)| (NodeId(*id), matched.as_ref().map(|id| id.index)))
            .collect()
    }

    /// Returns the time since this leader last had contact with its members. Empty if this replica is not the leader.
    #[must_use]
    pub fn last_contact(&self) -> LastContact {
        last_contact(self.shared(), self.raft())
    }

    /// Returns the index of the last applied entry, or 0 if there is none.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.shared().applied_index().unwrap_or(0)
    }

    /// Waits until this replica has applied the entry of `index`.
    ///
    /// # Errors
    /// [`RaftError::Stopped`] if the replica stops first.
    pub async fn wait_applied(&self, index: u64) -> Result<(), RaftError> {
        if self.shared().applied_index() >= Some(index) {
            return Ok(());
        }
        let core = self.raft().wait(None);
        let applied = core.applied_index_at_least(Some(index), "wait_applied");
        let mut state = self.leadership();
        // A replica whose disk failed stops before its core does.
        let stopped = state.wait_for(|state| state.stopped);
        let stopped_error = || RaftError::Stopped(format!("before entry {index} was applied"));
        tokio::select! {
            applied = applied => applied.map(drop).map_err(|_| stopped_error()),
            _ = stopped => Err(stopped_error()),
        }
    }

    fn check_leader(&self) -> Result<(), RaftError> {
        let state = *self.leadership().borrow();
        match state {
            state if state.stopped => Err(RaftError::Stopped("before the members changed".into())),
            state if state.leading => Ok(()),
            state => Err(RaftError::NotLeader {
                leader: state.leader,
            }),
        }
    }

    /// Returns true if the last membership change is committed and has left the joint configuration.
    #[must_use]
    pub fn members_settled(&self) -> bool {
        let metrics = self.raft().server_metrics();
        let current = metrics.borrow_watched();
        let membership = &current.membership_config;
        let single = membership.membership().get_joint_config().len() <= 1;
        single && membership.log_id() == current.committed_membership_config.log_id()
    }

    async fn change(
        &self,
        change: ChangeMembers<u64, BasicNode>,
        keep: bool,
    ) -> Result<(), RaftError> {
        let _awake = self.shared().quiet.keep_leader_awake().await;
        let written: WriteResult<_> = self.raft().change_membership(change, keep).await;
        written.map(drop).map_err(to_raft_error)
    }
}

fn to_raft_error(error: CoreError<RaftTypes, ClientWriteError<RaftTypes>>) -> RaftError {
    let refused = match error {
        CoreError::APIError(refused) => refused,
        CoreError::Fatal(fatal) => return RaftError::Stopped(fatal.to_string()),
    };
    match refused {
        ClientWriteError::ForwardToLeader(forward) => RaftError::NotLeader {
            leader: forward.leader_id.map(NodeId),
        },
        ClientWriteError::ChangeMembershipError(change) => match change {
            ChangeMembershipError::LearnerNotFound(missing) => {
                RaftError::UnknownMember(NodeId(missing.node_id))
            }
            ChangeMembershipError::EmptyMembership(_) => RaftError::NoVoters,
            // The other errors are temporary: an earlier change, or this term's first entry, is not committed yet.
            _ => RaftError::ChangeInProgress,
        },
        // Another change came between the two steps.
        ClientWriteError::PreconditionFailed(_) => RaftError::ChangeInProgress,
        _ => RaftError::OutcomeUnknown,
    }
}
