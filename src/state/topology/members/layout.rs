//! The zones and roles of the nodes, and the size and number of the broker sets (feature level 6).
//!
//! Each node stores its own settings here as a [`NodeProfile`]. The values that apply to the whole cluster are derived from all profiles,
//! so they do not depend on which node leads the topology:
//!
//! - The number of replicas, and each of the [settings for zones](ZoneSettings), changes only when all nodes have the same new value.
//! - The number of sets per node is the largest that any node has configured. If none has, it is the cluster's default.
//! - The default is fixed once. It follows the core count in a new cluster, and is 1 in a cluster that was upgraded.

use std::collections::BTreeMap;

use crate::members::zones::{ZONES_MIN, ZoneSettings};
use crate::members::{NodeRecord, SetRecord};
use crate::queue::record::{QueueKind, QueueRecord};
use crate::table::{integer, lookup};
use leveret_base::coding::DefaultIsNone;
use leveret_base::{NodeId, SetId};
use leveret_base::{fields, variants};

/// The number of voters in the topology, if there are enough nodes and the broker sets are no larger. Further nodes are learners.
pub const TOPOLOGY_VOTERS: usize = 5;
pub(crate) const CORES_PER_SET: usize = 4;
pub(crate) const DEFAULT_SETS_PER_NODE_MAX: usize = 8;

/// Whether a node stores messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeRole {
    /// Serves clients, holds replicas and may vote in the topology.
    #[default]
    Storage,
    /// Only serves clients.
    Access,
}

impl NodeRole {
    /// Its name in the configuration and the API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Access => "access",
        }
    }
}

/// The settings of one node that affect the placement of replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProfile {
    /// `node_tags.zone`
    pub zone: Option<String>,
    /// `leveret.cluster.role`
    pub role: NodeRole,
    /// `leveret.cluster.replicas`
    pub replicas: usize,
    /// `leveret.cluster.sets_per_node`, if it is configured.
    pub sets_per_node: Option<usize>,
    /// The number of cores that the node may use.
    pub cores: usize,
}

impl Default for NodeProfile {
    fn default() -> Self {
        Self {
            zone: None,
            role: NodeRole::Storage,
            replicas: SetRecord::REPLICAS,
            sets_per_node: None,
            cores: 1,
        }
    }
}

/// The profiles of the nodes, and the values that are in force for the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The profile of each node that has stored one. Empty below feature level 6.
    pub profiles: BTreeMap<NodeId, NodeProfile>,
    /// The number of replicas of each broker set, if there are enough storage nodes.
    pub replicas: usize,
    /// The number of sets per node that applies if no node configures one. `None` until every node has stored its profile.
    pub default_sets_per_node: Option<usize>,
    /// The settings for zones that are in force.
    pub zones: ZoneSettings,
    /// Those of each node that has stored any. The other nodes have the defaults.
    pub stored_zone_settings: BTreeMap<NodeId, ZoneSettings>,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            profiles: BTreeMap::new(),
            replicas: SetRecord::REPLICAS,
            default_sets_per_node: None,
            zones: ZoneSettings::default(),
            stored_zone_settings: BTreeMap::new(),
        }
    }
}

/// Returns `voters` without a last even voter, which adds no fault tolerance. Two voters stay, because the second holds a copy.
#[must_use]
pub fn without_even_voter(voters: usize) -> usize {
    voters - usize::from(voters > 2 && voters.is_multiple_of(2))
}

impl Layout {
    /// Returns a node's configured role.
    #[must_use]
    pub fn role(&self, node: NodeId) -> NodeRole {
        let profile = self.profiles.get(&node);
        profile.map_or(NodeRole::Storage, |profile| profile.role)
    }

    /// Returns true if a node has yet to store its profile, so that its zone and role are unknown.
    #[must_use]
    pub fn awaits_profile(&self, node: NodeId) -> bool {
        !self.profiles.is_empty() && !self.profiles.contains_key(&node)
    }

    /// Returns the number of broker sets that the cluster should have for each active storage node.
    #[must_use]
    pub fn sets_per_node(&self) -> usize {
        let configured = self.profiles.values().filter_map(|one| one.sets_per_node);
        configured.max().or(self.default_sets_per_node).unwrap_or(1)
    }

    /// Returns the nodes that may hold replicas, without forgotten ones. If all nodes are access nodes, they must hold the replicas.
    #[must_use]
    pub fn storage_nodes(&self, nodes: &[NodeRecord]) -> Vec<NodeId> {
        let staying = nodes.iter().filter(|node| !node.is_leaving());
        let (storage, access): (Vec<_>, Vec<_>) = staying
            .map(|node| node.id)
            .partition(|node| self.role(*node) == NodeRole::Storage);
        if storage.is_empty() { access } else { storage }
    }

    /// Returns the number of voters that a group should have when all `storage` nodes are available.
    #[must_use]
    pub fn voters_wanted(&self, set: SetId, storage: &[NodeId]) -> usize {
        let limit = match set {
            SetId::TOPOLOGY => TOPOLOGY_VOTERS.max(self.replicas),
            _ => self.replicas,
        };
        let size = limit.min(storage.len());
        if set == SetId::TOPOLOGY
            && let Some(main) = self.zones.main_zone.as_deref()
            && let nodes @ 2.. = self.count_in(Some(main), storage)
            && self.wants_majority_at_home(set, storage)
        {
            // The topology has no more voters than the main zone can outvote.
            return without_even_voter(size).min(2 * nodes - 1);
        }
        if self.count_by_zone(storage).len() < ZONES_MIN {
            return size;
        }
        // Four voters in three zones cannot survive the loss of every zone, but three can.
        let size = without_even_voter(size);
        let fits = storage.len() - self.zone_excess(storage, size) >= size;
        // If two zones have one node each, the topology survives the loss of the third only with three voters.
        if fits { size } else { size.min(self.replicas) }
    }

    /// Returns the number of voters below which a group tolerates fewer failures than it should.
    #[must_use]
    pub fn voters_needed(&self, set: SetId, storage: &[NodeId]) -> usize {
        without_even_voter(self.voters_wanted(set, storage))
    }
}

impl QueueRecord {
    /// Returns the number of replicas that the queue's arguments or policy ask for. If both do, the larger number applies.
    #[must_use]
    pub fn requested_replicas(&self) -> Option<usize> {
        let (argument, policy_key) = match self.kind {
            QueueKind::Quorum => ("x-quorum-initial-group-size", "target-group-size"),
            QueueKind::Stream => ("x-initial-cluster-size", "initial-cluster-size"),
            _ => return None,
        };
        let values = [lookup(&self.arguments, argument), self.policy(policy_key)];
        let counts = values.into_iter().flatten().filter_map(integer);
        usize::try_from(counts.max()?).ok()
    }
}

#[cfg(test)]
mod test;

fields!(NodeProfile { zone as DefaultIsNone, role, replicas, sets_per_node as DefaultIsNone, cores });
fields!(Layout { replicas, default_sets_per_node as DefaultIsNone, profiles } + { zones, stored_zone_settings });
variants!(NodeRole { 0 => Storage, 1 => Access });
