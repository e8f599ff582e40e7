//! This node's view of the cluster's members: their records, their health and their feature levels.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use crate::planner::{self, ClusterState, NodeHealth};
use crate::sets::Cluster;
use crate::sets::services::OwnMembership;
use leveret_base::{NodeId, QueueId, SetId};
use leveret_queue::set::Command;
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::set_handle::SetHandle;
use leveret_topology::{NodeRecord, SetRecord};

const RESPONSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

impl OwnMembership<'_> {
    /// Returns this node's current membership status.
    #[must_use]
    pub fn membership_status(self) -> MembershipStatus {
        let options = &self.cluster.options;
        let messages = self.count_messages(|_| true);
        self.cluster.topology.read(|topology| {
            let others = topology
                .members()
                .nodes()
                .filter(|node| node.id != self.cluster.pipe.node);
            MembershipStatus {
                name: options.name.clone(),
                token: options.token,
                cluster: options.membership.formation.cluster,
                others: others.map(|node| node.address.clone()).collect(),
                messages,
            }
        })
    }

    /// Counts the messages in some of this node's sets.
    pub(crate) fn count_messages(self, includes: impl Fn(SetId) -> bool) -> u64 {
        let sets = self.cluster.sets().filter(|(set, _)| includes(*set));
        let queues = sets.flat_map(|(_, handle)| handle.queue_stats().flatten());
        queues.map(|(_, stats, _)| stats.stored()).sum()
    }

    /// Returns whether no member has ever restarted, which means that the cluster was never upgraded.
    #[must_use]
    pub fn is_new(self) -> bool {
        self.cluster
            .topology
            .read(|topology| topology.members().nodes().all(|node| node.incarnation <= 1))
    }

    /// Returns whether this node's configuration holds the feature level.
    #[must_use]
    pub fn holds_level(self) -> bool {
        self.cluster.options.upgrades.holds_level
    }

    /// Returns whether this node holds the feature level, or was upgraded too recently to raise it.
    pub(crate) fn keeps_level(self) -> bool {
        let from = *self.cluster.lifecycle().may_raise_level_at.lock();
        self.holds_level()
            || (from.is_some_and(|from| tokio::time::Instant::now() < from) && !self.is_new())
    }

    /// Returns whether a member keeps the feature level. One that does not respond may do so.
    pub(crate) async fn is_level_held(self) -> bool {
        let others = self.cluster.other_nodes().into_iter();
        let responses = others.map(|(node, ..)| {
            self.cluster
                .options
                .links
                .ask(node, PeerRequest::HoldsLevel, RESPONSE_TIMEOUT)
        });
        self.keeps_level()
            || !join_all(responses)
                .await
                .iter()
                .all(|response| matches!(response, Ok(PeerResponse::Refused(_))))
    }

    /// Returns whether a set's feature level is still below the topology's. Callers then postpone ending leases, so that the new level's
    /// rules apply.
    pub(crate) fn set_level_lags(self, handle: &SetHandle) -> bool {
        let level = self.cluster.topology.read(|topology| topology.level());
        handle.with(|replica| replica.machine().level() < level) == Some(true)
    }
}

impl Cluster {
    /// Returns copies of the node records and the set records.
    pub(crate) fn records(&self) -> (Vec<NodeRecord>, Vec<SetRecord>) {
        self.topology.read(|topology| {
            let nodes = topology.members().nodes().cloned().collect();
            (nodes, topology.members().sets().cloned().collect())
        })
    }

    /// Sends a command that changes nothing, and waits until the set has applied it and everything before it.
    pub(crate) async fn round_trip(&self, set: SetId) -> Result<(), SetUnavailable> {
        let inspect = Command::Inspect {
            queue: QueueId(0),
            touch: false,
        };
        self.set(set)
            .ok_or(SetUnavailable)?
            .request(&inspect)
            .await
            .map(drop)
    }

    /// Returns the nodes that should vote in the topology, given those that vote now.
    pub(crate) fn wanted_topology_voters(
        &self,
        nodes: &[NodeRecord],
        voters: &BTreeSet<NodeId>,
        health: &NodeHealth,
    ) -> BTreeSet<NodeId> {
        let state = ClusterState {
            nodes: nodes.to_vec(),
            layout: self
                .topology
                .read(|topology| topology.members().layout().clone()),
            health: health.clone(),
            ..ClusterState::default()
        };
        planner::topology_voters(&state, voters)
    }
}

/// A node's state when it last ran, which determines whether it may leave. The default describes a new node.
#[derive(Clone, Debug, Default)]
pub struct MembershipStatus {
    /// Its name.
    pub name: String,
    /// The token that identifies its data directory, or 0 if there is none yet.
    pub token: u64,
    /// Its cluster.
    pub cluster: u64,
    /// Addresses of the other members.
    pub others: Vec<String>,
    /// The number of messages on the node.
    pub messages: u64,
}
