//! Stores this node's zone, role and other placement settings in the topology.

use leveret_topology::{MembersCommand, NodeRole, TopologyCommand};

use crate::sets::Cluster;
use leveret_replication::outbox::SetUnavailable;

/// Stores this node's settings. The profile comes last, because the planner waits for it.
pub(crate) async fn store(cluster: &Cluster) -> Result<(), SetUnavailable> {
    let options = cluster.options();
    if options.is_client_local && options.profile.zone.is_none() {
        tracing::info!(
            "queue_leader_locator = client-local has no effect, because this node has no node_tags.zone"
        );
    }
    let (node, settings) = (cluster.node(), options.zones.clone());
    let stored = cluster
        .topology()
        .read(|topology| topology.members().layout().zone_settings_of(node));
    if stored != settings {
        let command = TopologyCommand::Members(MembersCommand::SetZoneSettings { node, settings });
        cluster.submit_topology_command(&command).await?;
    }
    store_profile(cluster).await
}

async fn store_profile(cluster: &Cluster) -> Result<(), SetUnavailable> {
    let (node, profile) = (cluster.node(), cluster.options().profile.clone());
    let layout = || {
        cluster
            .topology()
            .read(|topology| topology.members().layout().clone())
    };
    if layout().profiles.get(&node) != Some(&profile) {
        let command = TopologyCommand::Members(MembersCommand::SetProfile { node, profile });
        cluster.submit_topology_command(&command).await?;
    }
    let (layout, (nodes, _)) = (layout(), cluster.records());
    if layout.role(node) == NodeRole::Access && layout.storage_nodes(&nodes).contains(&node) {
        tracing::warn!(
            "the cluster has only access nodes, so they hold the replicas until a node with leveret.cluster.role = storage joins"
        );
    }
    Ok(())
}
