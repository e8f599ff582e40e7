//! Lets queues and MQTT sessions expire only while no network partition hides their clients.
//!
//! If both sides of a partition can serve, neither can prove that something is unused. A leader therefore asks the other nodes before it
//! expires a queue. Once a partition is detected, each leader repeats the [`resumption`] that follows an outage. A single silent node cannot
//! serve by itself, and stops no expiry.
//!
//! The side with the topology's quorum can create queues and sessions, so it waits only for [`SUSPENSION_MAX`]. The clients of the other
//! side then count as absent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::run::sets::Cluster;
use crate::run::sets::placement::has_quorum;
use leveret_base::{ClusterLevel, NodeId};
use leveret_queue::batch::resumption;
use leveret_queue::set::Command;
use leveret_topology::{NodeRecord, Topology};

const INTERVAL: Duration = Duration::from_secs(3);
const SUSPENSION_MAX: Duration = Duration::from_secs(600);
/// The time that the waiting requests of clients get to arrive after a partition.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// This limits a node to 100 probes a second, whatever the cluster's size.
const PAUSE_PER_PROBE: Duration = Duration::from_millis(10);

/// What a node remembers of network partitions.
#[derive(Default)]
struct PartitionHistory {
    last_noticed: Option<Instant>,
    /// The silent nodes for which it has stopped waiting.
    absent: BTreeSet<NodeId>,
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let history = Mutex::default();
    tokio::join!(biased; expire_queues(&cluster, &history), restart_timers(&cluster, &history));
}

/// A queue that this skips is reported again.
async fn expire_queues(cluster: &Cluster, history: &Mutex<PartitionHistory>) {
    loop {
        let overdue = cluster.effects().take_overdue_queues().await;
        let (mut others, ignored) = (
            cluster.neighbours().others(),
            &cluster.stopped_nodes() | &history.lock().absent,
        );
        others.retain(|node| !ignored.contains(&node.id));
        if !rules_out_partition(cluster, &others).await {
            history.lock().last_noticed = Some(Instant::now());
        } else if history
            .lock()
            .last_noticed
            .is_none_or(|at| at.elapsed() >= RECONNECT_TIME)
        {
            for (set, queue) in overdue {
                if let Some(handle) = cluster.set(set) {
                    handle
                        .outbox()
                        .abandon_if_fenced([handle.push(&Command::Expire { queue }).seq]);
                    handle.kick();
                }
            }
        }
        sleep(PAUSE_PER_PROBE * others.len() as u32).await;
    }
}

/// Returns true as soon as so many of these nodes have responded that the rest have no quorum.
async fn rules_out_partition(cluster: &Cluster, nodes: &[NodeRecord]) -> bool {
    let mut silent = nodes.iter().map(|node| node.id).collect();
    let mut probes: FuturesUnordered<_> = nodes
        .iter()
        .map(|node| async { cluster.neighbours().responds(node).await.then_some(node.id) })
        .collect();
    while may_be_split(cluster, &silent) {
        let Some(responder) = probes.next().await else {
            return false;
        };
        silent.retain(|node| Some(*node) != responder);
    }
    true
}

async fn restart_timers(cluster: &Cluster, history: &Mutex<PartitionHistory>) {
    let (mut was_suspended, mut silent, mut split_for) = (false, BTreeSet::new(), Duration::ZERO);
    loop {
        sleep(INTERVAL).await;
        let earlier = std::mem::replace(&mut silent, silent_nodes(cluster));
        split_for = if silent.is_subset(&earlier) {
            split_for + INTERVAL
        } else {
            Duration::ZERO
        };
        let waits =
            split_for <= SUSPENSION_MAX || cluster.topology_lease().status().serves_last_copy();
        history.lock().absent = if waits {
            BTreeSet::new()
        } else {
            silent.clone()
        };
        let is_suspended = waits
            && cluster.topology().read(Topology::level) >= ClusterLevel::SEVENTH
            && may_be_split(cluster, &silent);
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
        history.lock().last_noticed = Some(Instant::now());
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
