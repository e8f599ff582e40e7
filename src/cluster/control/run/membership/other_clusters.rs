//! Looks for a cluster at addresses that are not those of this node's fellow members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::run::membership::rejoin::fetch_formation;
use crate::run::sets::Cluster;
use leveret_replication::peer::PeerLinks;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the first of `addresses` at which a member of a cluster responds. `links` must have no cluster identity.
pub async fn find_member(links: &PeerLinks, addresses: &[String]) -> Option<String> {
    let requests = addresses
        .iter()
        .map(|address| fetch_formation(links, address));
    let mut responses = addresses.iter().zip(join_all(requests).await);
    responses.find_map(|(address, response)| response.is_ok().then(|| address.clone()))
}

/// While this node is the only member of its cluster, warns once about each configured peer that belongs to another cluster.
///
/// Peer discovery runs only at a node's first start, so nodes that first ran alone stay apart when they are given peers later.
pub async fn warn_of_separate_clusters(cluster: Arc<Cluster>, peers: Vec<String>) {
    let links = cluster.options().links.without_identity();
    let own = cluster.options().membership.formation.cluster;
    let mut unknown: BTreeSet<String> = peers.into_iter().collect();
    while !unknown.is_empty()
        && cluster
            .topology()
            .read(|topology| topology.members().nodes().count())
            == 1
    {
        for peer in unknown.clone() {
            let Ok(theirs) = fetch_formation(&links, &peer).await else {
                continue;
            };
            if theirs.cluster != own {
                tracing::warn!(
                    peer,
                    "this node runs alone, and a configured peer belongs to another cluster, so they share no queues. To merge them, \
                     move the messages off one node, delete its queues, and run `leveret cluster join` on it"
                );
            }
            unknown.remove(&peer);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
