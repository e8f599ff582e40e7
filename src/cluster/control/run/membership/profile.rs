//! Stores this node's zone, role and other placement settings in the topology, and shows those of all nodes.

use std::sync::Arc;

use leveret_base::Feature;
use leveret_topology::{MembersCommand, NodeProfile, NodeRole, SetRecord, TopologyCommand};

use crate::run::sets::Cluster;
use leveret_replication::outbox::SetUnavailable;

/// Stores this node's profile. Below feature level 6, leaves that to a task that waits for the level.
pub(crate) async fn store(cluster: &Arc<Cluster>) -> Result<(), SetUnavailable> {
    if supports_profiles(cluster) {
        return store_profile(cluster).await;
    }
    let NodeProfile {
        zone,
        role,
        replicas,
        ..
    } = &cluster.options().profile;
    if zone.is_some() || *role != NodeRole::Storage || *replicas != SetRecord::REPLICAS {
        tracing::warn!(
            "node_tags.zone, leveret.cluster.role and leveret.cluster.replicas affect placement only from feature level 6 on; \
             finish the upgrade of all nodes"
        );
    }
    let shared = Arc::clone(cluster);
    cluster
        .supervisor()
        .spawn_cancellable("profile", async move {
            let mut changes = shared.topology().changes();
            while !supports_profiles(&shared) {
                if changes.changed().await.is_err() {
                    return;
                }
            }
            let _stopping = store_profile(&shared).await;
        });
    Ok(())
}

fn supports_profiles(cluster: &Cluster) -> bool {
    cluster.topology().has(Feature::Layout)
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
