//! Tells this node's clients what they have lost after the cluster has declared the node failed.
//!
//! The topology has then deleted the node's exclusive and non-durable queues. The owner of an exclusive queue is disconnected, because
//! client libraries restore queues, bindings and consumers only after a lost connection. The consumers of the other queues are cancelled.

use std::sync::Arc;

use leveret_base::{HashSet, QueueId};
use leveret_queue::set::Command;

use crate::node::Broker;

pub(crate) const EXCLUSIVE_QUEUE_LOST: &str =
    "an exclusive queue of this connection was deleted while the cluster could not reach this node";

/// Runs until the node stops.
pub async fn watch_lost_queues(node: Arc<Broker>) {
    let mut closings = node.topology().closings();
    let watch = async {
        while closings.changed().await.is_ok() {
            node.end_lost_queues().await;
        }
    };
    tokio::select! {
        biased;
        () = node.supervisor.stopping() => {}
        () = watch => {}
    }
}

impl Broker {
    async fn end_lost_queues(&self) {
        let Some(local) = self.cluster.set(self.cluster.local()) else {
            return;
        };
        let ids = local.with(|replica| {
            replica
                .machine()
                .view()
                .part_flags()
                .map(|(id, _)| id)
                .collect()
        });
        let mut lost: HashSet<QueueId> = ids.unwrap_or_default();
        // The record of each of these queues was created before the queue. A lease does not prove that this node has it.
        while !lost.is_empty() && !self.cluster.try_sync_topology().await {
            tokio::task::yield_now().await;
        }
        self.topology()
            .read(|topology| lost.retain(|id| topology.queue_by_id(*id).is_none()));
        if lost.is_empty() {
            return;
        }
        tracing::warn!(
            queues = lost.len(),
            "the cluster could not reach this node, and has deleted its exclusive and non-durable queues"
        );
        let lost = Arc::new(lost);
        for client in self.clients.all() {
            client.report_lost_queues(Arc::clone(&lost));
        }
        let mut ids: Vec<QueueId> = lost.iter().copied().collect();
        ids.sort_unstable();
        for queue in ids {
            local.push(&Command::delete(queue));
        }
        local.kick();
    }
}
