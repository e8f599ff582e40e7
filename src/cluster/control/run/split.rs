//! Keeps queues and MQTT sessions from expiring while both sides of a network partition may serve clients.
//!
//! Neither side sees the other's clients, so neither can prove that something is unused. Each leader therefore repeats the
//! [`resumption`] that follows an outage. A single silent node cannot serve by itself, and stops no expiry.
//!
//! The side with the topology's quorum can create queues and sessions, so it waits only for [`SUSPENSION_MAX`]. The clients of the other
//! side then count as absent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::run::sets::Cluster;
use crate::run::sets::placement::has_quorum;
use leveret_base::{ClusterLevel, NodeId};
use leveret_queue::batch::resumption;
use leveret_topology::Topology;

const INTERVAL: Duration = Duration::from_secs(3);
const SUSPENSION_MAX: Duration = Duration::from_secs(600);

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let (mut was_suspended, mut silent, mut split_for) = (false, BTreeSet::new(), Duration::ZERO);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let earlier = std::mem::replace(&mut silent, silent_nodes(&cluster));
        split_for = if silent.is_subset(&earlier) {
            split_for + INTERVAL
        } else {
            Duration::ZERO
        };
        let is_suspended = cluster.topology().read(Topology::level) >= ClusterLevel::SEVENTH
            && may_be_split(&cluster, &silent)
            && (split_for <= SUSPENSION_MAX
                || cluster.topology_lease().status().serves_last_copy());
        if std::mem::replace(&mut was_suspended, is_suspended) != is_suspended {
            let state = if is_suspended {
                "is suspended, because the unreachable nodes may have a quorum"
            } else {
                "has resumed"
            };
            tracing::info!("the expiry of queues and MQTT sessions {state}");
        }
        if !is_suspended {
            continue;
        }
        for (set, group) in cluster.all_groups() {
            let term = group.leadership().borrow().term;
            if let Some(stamp) = cluster
                .options()
                .hub
                .hosted(set)
                .and_then(|hosted| hosted.clock.now())
            {
                drop(group.propose_in(term, resumption(stamp)));
            }
        }
    }
}

fn silent_nodes(cluster: &Cluster) -> BTreeSet<NodeId> {
    &cluster.neighbours().unreachable_ids() - &cluster.stopped_nodes()
}

/// Returns whether the topology or a broker set could have a quorum among the silent nodes.
fn may_be_split(cluster: &Cluster, silent: &BTreeSet<NodeId>) -> bool {
    if silent.is_empty() {
        return false;
    }
    let (nodes, sets) = cluster.records();
    let others = &nodes.iter().map(|node| node.id).collect::<BTreeSet<_>>() - silent;
    let voters: Vec<NodeId> = cluster
        .topology_group()
        .members()
        .voters
        .into_keys()
        .collect();
    has_quorum(&voters, &others) || sets.iter().any(|set| has_quorum(&set.members, &others))
}
