//! Keeps the migrated queues from expiring in this cluster, because their consumers may still be at the source.
//!
//! This runs beside the job's rounds, which fail or wait while the source is down.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until, timeout_at};

use leveret_core::{Broker, DirectClient};
use leveret_topology::QueueRecord;

use super::ROUND_INTERVAL;
use crate::record;

pub(super) async fn keep_queues_alive(node: &Arc<Broker>) -> Infallible {
    // Each queue has at most one renewal in progress, so an unavailable broker set neither delays the others nor collects commands.
    let mut in_progress = BTreeSet::new();
    let mut renewals = FuturesUnordered::new();
    loop {
        for queue in expiring_queues(node) {
            if in_progress.insert(queue.id) {
                renewals.push(async move {
                    drop(
                        DirectClient::operator(node, &queue.vhost)
                            .keep_alive(&queue)
                            .await,
                    );
                    queue.id
                });
            }
        }
        let next = Instant::now() + ROUND_INTERVAL;
        while let Ok(Some(queue)) = timeout_at(next, renewals.next()).await {
            in_progress.remove(&queue);
        }
        sleep_until(next).await;
    }
}

/// Returns the queues of the migration that have an expiry.
fn expiring_queues(node: &Broker) -> Vec<QueueRecord> {
    let status = record::status(node).unwrap_or_default();
    let migrated = status
        .queues
        .iter()
        .filter(|queue| !queue.state.starts_with("skipped"));
    let mut queues: Vec<_> = node.topology().read(|topology| {
        migrated
            .filter_map(|queue| topology.queue(&queue.vhost, &queue.name).cloned())
            .collect()
    });
    queues.retain(|queue| node.queue_config(queue).expires.is_some());
    queues
}
