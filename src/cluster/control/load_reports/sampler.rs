//! Measures the load of the broker sets that this node leads, and of its disk, from the differences between counters.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::sets::Cluster;
use leveret_base::{HashMap, QueueId, SetId};
use leveret_queue::set::QueueCounters;
use leveret_replication::load_report::{LoadSample, QueueLoad, SetLoad};
use leveret_replication::set_handle::SetHandle;

/// The number of queues that are reported for each broker set.
const BUSIEST_QUEUES: usize = 16;

/// The counters of one replica at the previous sample.
#[derive(Default)]
struct Counters {
    applied_index: u64,
    applying: Duration,
    syncs: u64,
    sync_micros: u64,
    /// The publishes and the deliveries of each queue that has had any.
    queues: HashMap<QueueId, (u64, u64)>,
}

/// The counters at the previous sample.
pub(super) struct Sampler {
    at: Instant,
    led: BTreeMap<SetId, Counters>,
    sent: BTreeMap<SetId, u64>,
    /// The time that each replica's log has spent writing and syncing, in microseconds.
    disk_micros: BTreeMap<SetId, u64>,
    /// The share of the last interval that each spent, in percent, unless it is 0.
    pub disk_times: Vec<(SetId, u64)>,
}

fn per_second(count: u64, elapsed: Duration) -> u64 {
    let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
    count.saturating_mul(1000).div_ceil(millis.max(1))
}

fn percent(busy: Duration, elapsed: Duration) -> u64 {
    u64::try_from(busy.as_micros() * 100 / elapsed.as_micros().max(1)).unwrap_or(u64::MAX)
}

fn deliveries(counters: &QueueCounters) -> u64 {
    counters.delivered + counters.delivered_auto + counters.got + counters.got_auto
}

impl Sampler {
    pub fn new(now: Instant) -> Self {
        Self {
            at: now,
            led: BTreeMap::new(),
            sent: BTreeMap::new(),
            disk_micros: BTreeMap::new(),
            disk_times: Vec::new(),
        }
    }

    /// Takes a sample if `interval` has passed since the last one. A set is left out of the first sample after its election.
    pub fn sample_if_due(&mut self, cluster: &Cluster, interval: Duration) -> Option<LoadSample> {
        let elapsed = self.at.elapsed();
        if elapsed < interval {
            return None;
        }
        self.at += elapsed;
        let (mut sample, mut before) = (LoadSample::default(), std::mem::take(&mut self.led));
        let capacity = cluster.options().balance.set_capacity;
        for set in cluster.led_sets() {
            let Some(handle) = cluster.table().get(set) else {
                continue;
            };
            let is_known = before.contains_key(&set);
            let mut counters = before.remove(&set).unwrap_or_default();
            let measured = counters.measure(handle, elapsed, capacity);
            sample.sets.extend(measured.filter(|_| is_known));
            self.led.insert(set, counters);
        }
        let before = std::mem::take(&mut self.sent);
        for (set, outbox) in cluster.table().outboxes() {
            let total = outbox.sent_bytes();
            self.sent.insert(set, total);
            let sent = total.saturating_sub(before.get(&set).copied().unwrap_or(0));
            if sent > 0 {
                sample.sent.push((set, per_second(sent, elapsed)));
            }
        }
        self.measure_disk(cluster, elapsed);
        Some(sample)
    }

    fn measure_disk(&mut self, cluster: &Cluster, elapsed: Duration) {
        let before = std::mem::take(&mut self.disk_micros);
        self.disk_times.clear();
        for (set, group) in cluster.all_groups() {
            let stats = group.log().stats();
            let total = stats.write_micros + stats.sync_micros_sum;
            let micros = before.get(&set).map_or(0, |old| total.saturating_sub(*old));
            let share = percent(Duration::from_micros(micros), elapsed);
            self.disk_times.extend((share > 0).then_some((set, share)));
            self.disk_micros.insert(set, total);
        }
    }
}

impl Counters {
    /// Updates the counters, and returns the load since the last call.
    fn measure(
        &mut self,
        handle: &SetHandle,
        elapsed: Duration,
        capacity: Option<u64>,
    ) -> Option<(SetLoad, Vec<QueueLoad>)> {
        let advance = |old: &mut u64, new: u64| new.saturating_sub(std::mem::replace(old, new));
        let log = handle.group()?.log().clone();
        let (applying, applied_index, totals) = handle.with(|replica| {
            let machine = replica.machine();
            (
                replica.time_applying(),
                machine.applied_index(),
                machine.totals(),
            )
        })?;
        let mut queues = match advance(&mut self.applied_index, applied_index) {
            0 => Vec::new(),
            _ => self.measure_queues(handle, elapsed),
        };
        let rate = queues.iter().map(|queue| queue.rate).sum();
        queues.sort_by_key(|queue| Reverse(queue.rate));
        queues.truncate(BUSIEST_QUEUES);
        handle.with(|replica| {
            for load in &mut queues {
                load.has_exclusive_consumer =
                    replica.machine().view().has_exclusive_consumer(load.queue);
            }
        });
        let stats = log.stats();
        let applying = applying.saturating_sub(std::mem::replace(&mut self.applying, applying));
        let of_capacity = capacity.map_or(0, |capacity| rate * 100 / capacity.max(1));
        let syncs = advance(&mut self.syncs, stats.syncs);
        let load = SetLoad {
            set: handle.outbox().set(),
            utilisation: percent(applying, elapsed).max(of_capacity),
            rate,
            commit_micros: advance(&mut self.sync_micros, stats.sync_micros_sum) / syncs.max(1),
            live_bytes: totals.ready_bytes + totals.unsettled_bytes,
            log_bytes: log.stored_bytes(),
        };
        Some((load, queues))
    }

    /// Returns the load of every queue that was used since the last call.
    fn measure_queues(&mut self, handle: &SetHandle, elapsed: Duration) -> Vec<QueueLoad> {
        let before = std::mem::take(&mut self.queues);
        let mut loads = Vec::new();
        for (queue, stats, counters) in handle.queue_stats().flatten() {
            let now = (counters.published, deliveries(&counters));
            if now == (0, 0) {
                continue;
            }
            self.queues.insert(queue, now);
            let old = before.get(&queue).copied().unwrap_or_default();
            let (published, delivered) = (now.0.saturating_sub(old.0), now.1.saturating_sub(old.1));
            if published + delivered > 0 {
                loads.push(QueueLoad {
                    queue,
                    rate: per_second(published + delivered, elapsed),
                    has_publishes: published > 0,
                    has_exclusive_consumer: false,
                    is_empty: stats.ready + stats.unsettled + stats.delayed == 0,
                });
            }
        }
        loads
    }
}
