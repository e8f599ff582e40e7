//! Stores this node's zone, role and other placement settings in the topology.

use std::sync::Arc;

use leveret_base::Feature;
use leveret_topology::{
    MembersCommand, NodeProfile, NodeRole, SetRecord, TopologyCommand, ZoneSettings,
};

use crate::run::sets::Cluster;
use leveret_replication::outbox::SetUnavailable;

/// Stores this node's settings. If the feature level is too low for some, a task waits for the level and stores them then.
pub(crate) async fn store(cluster: &Arc<Cluster>) -> Result<(), SetUnavailable> {
    let (options, topology) = (cluster.options(), cluster.topology());
    let NodeProfile {
        zone,
        role,
        replicas,
        ..
    } = &options.profile;
    let level = topology.read(|topology| topology.level());
    if !level.has(Feature::Layout)
        && (zone.is_some() || *role != NodeRole::Storage || *replicas != SetRecord::REPLICAS)
    {
        tracing::warn!(
            "node_tags.zone, leveret.cluster.role and leveret.cluster.replicas affect placement only from feature level 6 on; \
             finish the upgrade of all nodes"
        );
    }
    if !level.has(Feature::HomeZones)
        && (options.zones != ZoneSettings::default() || (options.is_client_local && zone.is_some()))
    {
        tracing::warn!(
            "queue_leader_locator, leveret.cluster.quorum and leveret.cluster.main_zone take effect only from feature level 8 on; \
             finish the upgrade of all nodes"
        );
    }
    if options.is_client_local && zone.is_none() {
        tracing::info!(
            "queue_leader_locator = client-local has no effect, because this node has no node_tags.zone"
        );
    }
    store_supported(cluster).await?;
    let shared = Arc::clone(cluster);
    cluster
        .supervisor()
        .spawn_cancellable("profile", async move {
            for feature in [Feature::Layout, Feature::HomeZones]
                .into_iter()
                .filter(|feature| !level.has(*feature))
            {
                shared
                    .topology()
                    .until(|topology| topology.has(feature))
                    .await;
                let _stopping = store_supported(&shared).await;
            }
        });
    Ok(())
}

/// The profile comes last, because the planner waits for it.
async fn store_supported(cluster: &Cluster) -> Result<(), SetUnavailable> {
    let (node, settings) = (cluster.node(), cluster.options().zones.clone());
    let stored = cluster
        .topology()
        .read(|topology| topology.members().layout().zone_settings_of(node));
    if cluster.topology().has(Feature::HomeZones) && stored != settings {
        let command = TopologyCommand::Members(MembersCommand::SetZoneSettings { node, settings });
        cluster.submit_topology_command(&command).await?;
    }
    match cluster.topology().has(Feature::Layout) {
        true => store_profile(cluster).await,
        false => Ok(()),
    }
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
