//! Counts the leases that consumers let expire.
//!
//! A broker set's own total also includes push retries, because the delay before a retry is a lease that expires by design. Its state
//! machine does not know which queues belong to subscriptions, so each scrape adds up what the other queues have gained since the last one.

use parking_lot::Mutex;

use leveret_base::{HashMap, QueueId, SetId};
use leveret_core::Broker;
use leveret_topology::QueueRecord;

#[derive(Debug, Default)]
struct SetTimeouts {
    /// The broker set's total at the last scrape. The queues are read only if it has changed.
    set_total: Option<u64>,
    /// The counter of each queue that had expired leases at the last scrape.
    queues: HashMap<QueueId, u64>,
    count: u64,
}

/// The number of expired leases in each broker set, without push retries. It does not fall when a queue is deleted.
#[derive(Debug, Default)]
pub struct ConsumerTimeouts(Mutex<HashMap<SetId, SetTimeouts>>);

impl ConsumerTimeouts {
    /// Updates and returns the count of each broker set that has a replica on this node.
    pub fn update(&self, node: &Broker) -> Vec<(SetId, u64)> {
        let mut sets = self.0.lock();
        let mut counts = Vec::new();
        for (set, handle) in node.cluster.sets() {
            let Some(set_total) = handle.with(|replica| replica.machine().totals().leases_expired)
            else {
                continue;
            };
            let known = sets.entry(set).or_default();
            if known.set_total.replace(set_total) != Some(set_total) {
                let queues = handle.queue_stats().flatten();
                let queues = queues.map(|(id, _, counters)| (id, counters.leases_expired));
                let mut queues: HashMap<QueueId, u64> =
                    queues.filter(|(_, count)| *count > 0).collect();
                node.cluster.topology().read(|topology| {
                    queues.retain(|id, _| {
                        let record = topology.queue_by_id(*id);
                        if record.is_none() {
                            // This node's topology may be behind, so read the queues again at the next scrape.
                            known.set_total = None;
                        }
                        record
                            .is_some_and(|record| !QueueRecord::is_subscription_name(&record.name))
                    });
                });
                for (id, count) in &queues {
                    let before = known.queues.get(id).copied().unwrap_or(0);
                    // A queue's counter restarts when the replica loads a snapshot.
                    known.count += count.checked_sub(before).unwrap_or(*count);
                }
                known.queues = queues;
            }
            counts.push((set, known.count));
        }
        counts
    }
}
