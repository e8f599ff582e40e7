//! Peer discovery: how a node with an empty data directory finds its cluster, according to the configured backend.

use std::time::Duration;

use super::NodeError;
use crate::config::cluster::ClusterConfig;
use leveret_control::peer::{PeerHub, PeerLinks};
use leveret_control::{
    Candidate, FormationError, Membership, find_member, form_or_join, single_node_cluster,
};
use leveret_runtime::Supervisor;

const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Describes this node and the peers that it contacts.
pub fn candidate(name: &str, config: &ClusterConfig, token: u64) -> Candidate {
    let (peers, dns) = match &config.join {
        Some(member) => (vec![member.clone()], None),
        None => (config.peers.clone(), config.dns.clone()),
    };
    Candidate {
        name: name.to_owned(),
        address: config.address.clone().unwrap_or_default(),
        token,
        peers,
        dns,
    }
}

/// Joins or forms a cluster. A node without an inter-node listener forms one alone.
pub async fn find_cluster(
    config: &ClusterConfig,
    mut candidate: Candidate,
    links: &PeerLinks,
    hub: &PeerHub,
    supervisor: &Supervisor,
) -> Result<Membership, NodeError> {
    if let (Some(reason), None) = (&config.discovery_error, &config.join) {
        return Err(NodeError::Discovery(reason.clone()));
    }
    if config.listener.is_none() {
        return Ok(single_node_cluster(
            &candidate,
            rand::random::<u64>().max(1),
        ));
    }
    let (Some(extra_pods), None) = (&config.extra_pods, &config.join) else {
        return Ok(form_or_join(candidate, links, hub, supervisor).await?);
    };
    // As long as this member has a cluster or does not respond, no new cluster is formed.
    candidate.peers.extend(find_member(links, extra_pods).await);
    loop {
        match form_or_join(candidate.clone(), links, hub, supervisor).await {
            // Members cannot reach a new pod until its DNS record has replaced the one that they have cached.
            Err(FormationError::Refused(reason)) => {
                tracing::warn!(
                    reason,
                    "the cluster refused to let this node join; trying again"
                );
            }
            result => return Ok(result?),
        }
        tokio::select! {
            () = tokio::time::sleep(REFUSED_RETRY_DELAY) => {}
            () = supervisor.stopping() => return Err(FormationError::Stopping.into()),
        }
    }
}
