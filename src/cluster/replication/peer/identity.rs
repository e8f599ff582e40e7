//! The identity that a node presents to its peers.

use leveret_base::{Millis, NodeId};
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

/// A node's response to a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeCondition {
    /// Whether it has started, and does a leader's work for the sets that it leads.
    pub is_serving: bool,
    /// Whether its disk has stalled while those of a quorum work.
    pub is_stalled: bool,
    /// The time since it began the last test write that its disk has stored, and the time that this took.
    pub last_write: Option<(Millis, Millis)>,
    /// Its access to the bucket for tiered storage.
    pub bucket: BucketAccess,
}

/// The result of a node's requests to the bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BucketAccess {
    /// It has sent none yet, or they have only just begun to fail.
    #[default]
    Unknown,
    /// The last one has succeeded.
    Working,
    /// They keep failing, or the node has no bucket.
    Lacking,
}

/// The step of its start at which a node is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartupStage {
    /// It is no member of a cluster yet.
    #[default]
    Peers,
    /// It reads its replicas from the disk.
    Disk,
    /// It waits for a quorum of the topology.
    Quorum,
    /// It waits for the leaders of its broker sets.
    Sets,
    /// Its sets work, and it prepares to serve clients.
    Services,
}

impl StartupStage {
    /// Returns the name that metrics and the API show, and what the node waits for.
    #[must_use]
    pub const fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Peers => ("peers", "its peers, to form or join a cluster"),
            Self::Disk => ("disk", "its replicas to be read from the disk"),
            Self::Quorum => ("quorum", "a quorum of the cluster's nodes"),
            Self::Sets => ("sets", "the leaders of its broker sets"),
            Self::Services => (
                "services",
                "its definitions to be imported and its services to start",
            ),
        }
    }
}
