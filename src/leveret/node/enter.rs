//! Makes the node a member of a cluster, and assembles the options of its broker sets.

use std::sync::Arc;

use tokio::net::TcpListener;

use super::identity::StoredIdentity;
use super::store::{group_options, seed};
use super::{NodeError, discovery, io_error};
use crate::config::Config;
use leveret_control::peer::{self, OwnIdentity, PeerHub, PeerLinks, PeerSecurity, StartupStage};
use leveret_control::{ClusterOptions, JoinRequest, UpgradeOptions};
use leveret_management::control::ControlSocket;
use leveret_runtime::Supervisor;

/// Starts the inter-node listener, and joins or forms a cluster. Without peers, the node forms a cluster alone.
pub(super) async fn enter_cluster(
    config: &Config,
    identity: &mut StoredIdentity,
    (socket, security): (Option<TcpListener>, PeerSecurity),
    core: &Supervisor,
    peer_tasks: &Supervisor,
    (hub, control): (Arc<PeerHub>, &ControlSocket),
) -> Result<ClusterOptions, NodeError> {
    let own = Arc::new(OwnIdentity::default());

    let links = PeerLinks::new(Arc::clone(&own), security.clone());
    if let Some(membership) = &identity.membership {
        own.set(membership, identity.incarnation);
        if !identity.level.is_served() {
            crate::legacy::conversion::check_conversion(config, &links, membership).await?;
        }
        *hub.startup_stage.lock() = StartupStage::Disk;
    }
    if let Some((socket, address)) = socket.zip(config.cluster.listener) {
        tracing::info!(%address, "started the inter-node listener");
        let (hub, own) = (Arc::clone(&hub), Arc::clone(&own));
        peer_tasks.spawn(
            "peers",
            peer::serve(socket, hub, own, security, peer_tasks.clone()),
        );
    }
    let candidate = discovery::candidate(&config.node_name, &config.cluster, identity.token);
    let membership = match identity.membership.clone() {
        Some(membership) => {
            if let Some(reason) = &config.cluster.discovery_error {
                tracing::warn!(
                    "peer discovery is off, and the node stays in the cluster of its data directory: {reason}"
                );
            }
            membership
        }
        None => {
            control.set_awaits_founders(
                config.cluster.join.is_none() && config.cluster.names_other_nodes(),
            );
            let found =
                discovery::find_cluster(&config.cluster, candidate.clone(), &links, &hub, core)
                    .await;
            control.set_awaits_founders(false);
            found?
        }
    };
    let acknowledged = identity.prepare_start(&links).await?;
    own.set(&membership, identity.incarnation);
    own.set_announced(identity.announced());
    let pipe = identity.join(membership.clone())?;
    JoinRequest::complete(&config.data_dir).map_err(|error| io_error(&config.data_dir, error))?;
    let node = pipe.node;
    tracing::info!(%node, cluster = format_args!("{:016x}", membership.formation.cluster), "member of a cluster");
    Ok(ClusterOptions {
        data_dir: config.data_dir.clone(),
        pipe,
        name: candidate.name,
        address: candidate.address,
        token: candidate.token,
        membership,
        links,
        hub,
        group: group_options(config, node, identity.data_dir().reserve()),
        acknowledged: acknowledged.into(),
        seed: seed(config),
        queue_defaults: config.queue_defaults,
        timeouts: config.failure_timeouts,
        profile: config.cluster.profile(&config.tags[1]),
        zones: config.cluster.zones.clone(),
        is_client_local: config.cluster.is_client_local,
        balance: config.balance,
        bucket: config
            .bucket
            .as_ref()
            .map(|settings| leveret_bucket::Bucket::open(settings, core).map(Arc::new))
            .transpose()?,
        tier: config.tier,
        upgrades: UpgradeOptions {
            holds_level: config.cluster.holds_feature_level,
            ..UpgradeOptions::default()
        },
    })
}
