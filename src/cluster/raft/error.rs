//! Errors of replicas and proposals.

use leveret_base::NodeId;

/// The replica cannot start, or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The log could not be opened, read or written.
    #[error("log: {0}")]
    Log(String),
    /// The newest snapshot is damaged or of a version this build does not know.
    #[error("snapshot: {0}")]
    Snapshot(String),
    /// The state machine rejected the snapshot.
    #[error("state machine: {0}")]
    Machine(#[from] super::MachineError),
    /// The options contradict each other.
    #[error("configuration: {0}")]
    Configuration(String),
    /// The operation requires the leader.
    #[error("this replica is not the leader (known leader: {leader:?})")]
    NotLeader {
        /// The leader, if this replica knows it.
        leader: Option<NodeId>,
    },
    /// An earlier membership change, or this leader's first entry, is not committed yet.
    #[error("a membership change is in progress")]
    ChangeInProgress,
    /// Leadership was lost during the membership change, which may or may not be committed.
    #[error("leadership was lost, the outcome is unknown")]
    OutcomeUnknown,
    /// A proposed voter is neither a voter nor a learner.
    #[error("node {0} is not a member")]
    UnknownMember(NodeId),
    /// A membership needs at least one voter.
    #[error("no voters")]
    NoVoters,
    /// A voter must be demoted to a learner before it is removed.
    #[error("node {0} is still a voter")]
    StillVoter(NodeId),
    /// The Raft core has stopped, for this reason.
    #[error("raft core stopped: {0}")]
    Stopped(String),
}

/// The reason that a payload was not, or may not have been, replicated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica does not lead; the payload was not appended.
    #[error("this replica is not the leader (known leader: {leader:?})")]
    NotLeader {
        /// The leader, if this replica knows it.
        leader: Option<NodeId>,
    },
    /// Too many proposals are in flight; the payload was not appended.
    #[error("too many proposals in flight")]
    Busy,
    /// Leadership was lost or the replica stopped. The entry may or may not be committed.
    #[error("outcome unknown")]
    Unknown,
}
