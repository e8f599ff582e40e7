//! Keeps the migrated queues from expiring in this cluster, because their consumers may still be at the source.
//!
//! This runs beside the job's rounds, which fail or wait while the source is down.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use leveret_core::{Broker, DirectClient};
use leveret_topology::QueueRecord;

use super::ROUND_INTERVAL;
use crate::source::QueueKey;

/// The queues that the migration copies. A round adds a queue before it creates or fills it.
pub(super) type MigratedQueues = Mutex<BTreeSet<QueueKey>>;

pub(super) async fn keep_queues_alive(node: &Arc<Broker>, queues: &MigratedQueues) -> ! {
    // Each queue has at most one renewal in progress, so an unavailable broker set neither delays the others nor collects commands.
    let mut in_progress = BTreeSet::new();
    let mut renewals = FuturesUnordered::new();
    loop {
        for queue in expiring_queues(node, queues) {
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
fn expiring_queues(node: &Broker, queues: &MigratedQueues) -> Vec<QueueRecord> {
    let defaults = &node.options.queue_defaults;
    let queues = queues.lock();
    node.topology().read(|topology| {
        let records = queues
            .iter()
            .filter_map(|(vhost, name)| topology.queue(vhost, name));
        let expires = |queue: &&QueueRecord| {
            let config = queue.config(defaults, topology.level());
            config.expires.is_some()
        };
        records.filter(expires).cloned().collect()
    })
}
