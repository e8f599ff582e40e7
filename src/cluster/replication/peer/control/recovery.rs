//! The requests by which an operator recovers a set that has permanently lost its quorum.

use leveret_base::coding::Fixed;
use leveret_base::{NodeId, SetId};
use leveret_base::{fields, variants};

/// A step of the recovery of a broker set, or of the topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryRequest {
    /// The set.
    pub set: SetId,
    /// The step.
    pub step: RecoveryStep,
}

/// The task of the recipient of a [`RecoveryRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// From an operator: describe the recovery, and change nothing.
    Describe,
    /// From an operator: carry it out.
    Confirm {
        /// The nodes that the operator knows to be lost.
        lost: Vec<NodeId>,
        /// Whether the set may be given up if no replica is left.
        may_give_up: bool,
    },
    /// Exclude these nodes for ever, and then respond with a [`ReplicaSurvey`].
    Survey(Vec<NodeId>),
    /// Continue as the set's only member.
    Continue,
    /// From an operator: take a stage of the recovery from the loss of this zone. The request's set is ignored.
    Zone(String, ZoneStage),
}

/// A stage of the recovery from the loss of a zone. The stages are separate requests, because the second restarts a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneStage {
    /// Describe the recovery, and change nothing.
    Describe,
    /// Recover the topology, if it needs that.
    Topology,
    /// Recover the broker sets that need it.
    BrokerSets,
}

/// One node's report on its replica of a set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSurvey {
    /// The node that responds. A new node may have taken the address of a lost one.
    pub node: NodeId,
    /// Whether it leads the set.
    pub is_leader: bool,
    /// Whether it has the files of a replica that does not run.
    pub is_stopped: bool,
    /// The term and the index of its last entry, if it has a replica that is not empty.
    pub last_entry: Option<(u64, u64)>,
    /// The voters that the replica knows.
    pub voters: Vec<NodeId>,
}

fields!(RecoveryRequest { set as Fixed, step });
variants!(RecoveryStep { 1 => Describe, 2 => Confirm { lost, may_give_up }, 3 => Survey(excluded), 4 => Continue, 5 => Zone(name, stage) });
variants!(ZoneStage { 1 => Describe, 2 => Topology, 3 => BrokerSets });
fields!(ReplicaSurvey {
    node,
    is_leader,
    is_stopped,
    last_entry,
    voters
});
