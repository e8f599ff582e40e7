//! The identity that a node presents to its peers.

use leveret_base::NodeId;
use leveret_topology::Formation;

/// A node's cluster membership, which it must store durably.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Its id.
    pub node: NodeId,
    /// The cluster as it was when it became a member.
    pub formation: Formation,
}

/// The identity that a node presents to the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The number of starts with this data directory.
    pub incarnation: u64,
    /// Whether the topology may already have recorded this incarnation.
    pub announced: bool,
    /// Whether the node is shutting down.
    pub stopping: bool,
    /// Whether another member has called this process. Until then it may be a copy, so its probes say nothing about the member.
    pub reached: bool,
}
