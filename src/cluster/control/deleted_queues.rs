//! Removes the record of a deleted queue from the topology once its broker sets have published its last dead letters.
//!
//! Each set's leader reports for its set, and each node for its local set.

use std::sync::Arc;
use std::time::Duration;

use crate::sets::Cluster;
use leveret_base::{Limit, QueueId, SetId};
use leveret_replication::set_handle::SetHandle;
use leveret_topology::{Topology, TopologyCommand};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A set that does not respond within this time is checked again later, so that it does not hold up the others.
const SET_TIMEOUT: Duration = Duration::from_secs(2);
/// The most queues in one command.
pub(super) const QUEUES_PER_COMMAND_MAX: Limit<usize> = Limit::new(4096, 1);

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let has_any = |topology: &Topology| topology.deleted_queues().has_any();
    loop {
        cluster.topology().until(has_any).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
        for (set, handle) in cluster.sets() {
            let is_leader = handle.group().is_some_and(|group| group.is_leader());
            if !is_leader && set != cluster.local() {
                continue;
            }
            let finished = finished_queues(&cluster, set, handle).await;
            for queues in finished.chunks(QUEUES_PER_COMMAND_MAX.get()) {
                let queues = queues.to_vec();
                let forget = TopologyCommand::ForgetDeletedQueues { set, queues };
                drop(cluster.submit_topology_command(&forget).await);
            }
        }
    }
}

/// Returns the deleted queues of which `set` has nothing left.
async fn finished_queues(cluster: &Cluster, set: SetId, handle: &SetHandle) -> Vec<QueueId> {
    let mut queues: Vec<QueueId> = cluster
        .topology()
        .read(|topology| topology.deleted_queues().in_set(set).collect());
    if queues.is_empty() {
        return queues;
    }
    // A replica that lags behind the queue's creation has nothing of it either.
    let round_trip = tokio::time::timeout(SET_TIMEOUT, cluster.round_trip(set)).await;
    if !matches!(round_trip, Ok(Ok(()))) {
        return Vec::new();
    }
    let finished = handle.with(|replica| {
        queues.retain(|queue| replica.machine().has_nothing_of(*queue));
        queues
    });
    finished.unwrap_or_default()
}
