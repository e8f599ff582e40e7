//! Queue metrics: totals for `/metrics`, and a line per queue and family for the other endpoints.
//!
//! As in RabbitMQ, the leader reports a queue's values. Followers report only its `queue_info` series.
//!
//! The leader of each partition of a queue reports that partition's messages. The queue itself and its consumers, which attach to every
//! partition, are counted only by the leader of its first partition.

use super::health::age_seconds;
use super::text::{LEVERET_PREFIX, Metric, MetricsWriter, labels};
use super::{MetricsState, ScrapeScope};
use crate::api::{add_part_stats, leads};
use leveret_api_types::sets::DiskBytes;
use leveret_base::{Clock, HashMap, QueueId, Timestamp, WallClock};
use leveret_queue::set::{ConsumerCapacity, QueueCounters, QueueStats};
use leveret_topology::QueueKind;

/// Families of `/metrics/per-object`.
pub const FAMILIES: &[&str] = &[
    "queue_coarse_metrics",
    "queue_age_metrics",
    "queue_delay_metrics",
    "queue_disk_metrics",
    "queue_retention_metrics",
    "queue_metrics",
    "queue_delivery_metrics",
    "channel_queue_exchange_metrics",
];
/// Whether `/metrics/detailed` accepts this name as a family of queue metrics.
pub fn is_detailed_family(family: &str) -> bool {
    FAMILIES.contains(&family) || family == "queue_consumer_count"
}

/// A queue that has a partition on this node.
#[derive(Debug)]
pub struct QueueMetricsRow {
    labels: String,
    kind: QueueKind,
    durable: bool,
    /// Whether this node leads any of its partitions.
    is_leader: bool,
    /// Whether this node leads its first partition.
    leads_first: bool,
    stats: QueueStats,
    flow: QueueCounters,
    capacity: ConsumerCapacity,
    disk: DiskBytes,
    /// The arrival time of its oldest ready message.
    oldest_ready: Option<Timestamp>,
    head_timestamp: Option<u64>,
}

/// Writes the totals over the broker sets that this node leads.
pub fn write_totals(text: &mut MetricsWriter, state: &MetricsState) {
    let (mut queues, mut consumers, mut sum) = (0, 0, QueueStats::default());
    for (set, handle) in state.node.cluster.sets() {
        let is_leader = leads(handle);
        let counted_elsewhere: Vec<QueueId> = state.node.cluster.topology().read(|topology| {
            let others = topology
                .queue_table()
                .partitioned()
                .filter(|queue| queue.set() != set);
            let unlisted = topology.mqtt().all_shards().flat_map(|shards| shards.all());
            others.map(|queue| queue.id).chain(unlisted).collect()
        });
        handle.with(|replica| {
            let totals = replica.machine().totals();
            if is_leader {
                queues += totals.queues;
                consumers += totals.consumers;
                sum.ready += totals.ready;
                sum.unsettled += totals.unsettled;
                sum.ready_bytes += totals.ready_bytes;
                sum.unsettled_bytes += totals.unsettled_bytes;
                for id in counted_elsewhere {
                    if let Some(partition) = replica.machine().view().queue_stats(id) {
                        queues -= 1;
                        consumers -= u64::from(partition.consumers);
                    }
                }
            }
        });
    }
    text.single("queues", "Queues available", queues);
    text.families(None, COARSE, std::iter::once(("", sum)));
    text.single("queue_consumers", "Consumers on a queue", consumers);
    text.families(None, BYTES, std::iter::once(("", sum)));
}

/// Collects this node's queues that are in `scope`.
pub fn rows(state: &MetricsState, scope: &ScrapeScope) -> Vec<QueueMetricsRow> {
    let (mut rows, mut partitioned) = (
        Vec::<QueueMetricsRow>::new(),
        HashMap::<QueueId, usize>::default(),
    );
    for (set, handle) in state.node.cluster.sets() {
        let is_leader = leads(handle);
        let usage = state.api.disk_usages.of(handle);
        for batch in handle.queue_stats() {
            let oldest_ready = match is_leader {
                true => state
                    .api
                    .doctor
                    .trends
                    .oldest_ready_times(set, handle, &batch),
                false => vec![None; batch.len()],
            };
            let capacities = handle.with(|replica| {
                let (machine, now) = (replica.machine(), WallClock.now());
                let led = batch.iter().filter(|_| is_leader);
                let disk =
                    |id| usage.map(|usage| usage.share_of(machine.view().stored_bytes_of(id)));
                led.map(|(id, ..)| {
                    (
                        machine.view().consumer_capacity(*id, now),
                        disk(*id).unwrap_or_default(),
                    )
                })
                .collect::<Vec<_>>()
            });
            let mut capacities = capacities.into_iter().flatten();
            state.node.cluster.topology().read(|topology| {
                for ((id, stats, flow), oldest_ready) in batch.into_iter().zip(oldest_ready) {
                    let (capacity, disk) = capacities.next().unwrap_or_default();
                    let record = topology.queue_by_id(id);
                    let record = record.filter(|record| {
                        !record.is_mqtt_shard() && scope.has_queue(&record.vhost, &record.name)
                    });
                    let Some(record) = record else { continue };
                    let (stats, flow) = match is_leader {
                        true => (stats, flow),
                        false => (QueueStats::default(), QueueCounters::default()),
                    };
                    let head_timestamp = state
                        .api
                        .head_timestamps
                        .of(set, id)
                        .filter(|_| stats.ready + stats.unsettled > 0);
                    let leads_first = is_leader && record.set() == set;
                    let has_parts = topology.queue_table().has_parts(id);
                    if has_parts
                        && let Some(row) = partitioned.get(&id).and_then(|at| rows.get_mut(*at))
                    {
                        row.is_leader |= is_leader;
                        add_part_stats(&mut row.stats, &stats);
                        row.flow.add(&flow);
                        row.capacity += capacity;
                        row.disk += disk;
                        row.head_timestamp =
                            row.head_timestamp.into_iter().chain(head_timestamp).min();
                        row.leads_first |= leads_first;
                        row.oldest_ready = row.oldest_ready.into_iter().chain(oldest_ready).min();
                        continue;
                    }
                    partitioned.extend(has_parts.then_some((id, rows.len())));
                    rows.push(QueueMetricsRow {
                        head_timestamp,
                        labels: labels(&[("vhost", &record.vhost), ("queue", &record.name)]),
                        kind: record.kind,
                        durable: record.durable,
                        is_leader,
                        leads_first,
                        stats,
                        flow,
                        capacity,
                        disk,
                        oldest_ready,
                    });
                }
            });
        }
    }
    rows
}

fn total_messages(stats: &QueueStats) -> u64 {
    stats.ready + stats.unsettled
}

fn total_bytes(stats: &QueueStats) -> u64 {
    stats.ready_bytes + stats.unsettled_bytes
}

const COARSE: &[Metric<QueueStats, u64>] = &[
    (
        "queue_messages_ready",
        "Messages ready to be delivered to consumers",
        |stats| stats.ready,
    ),
    (
        "queue_messages_unacked",
        "Messages delivered to consumers but not yet acknowledged",
        |stats| stats.unsettled,
    ),
    (
        "queue_messages",
        "Sum of ready and unacknowledged messages - total queue depth",
        total_messages,
    ),
];

const MESSAGE_AGE: &[Metric<QueueMetricsRow, f64>] = &[(
    "queue_oldest_message_age_seconds",
    "Age of the oldest ready message in the queue",
    |row| row.oldest_ready.map_or(0.0, age_seconds),
)];

/// Reported only for queues whose first message has a timestamp.
const HEAD: &[Metric<QueueMetricsRow, u64>] = &[(
    "queue_head_message_timestamp",
    "Timestamp of the first message in the queue, if any",
    |row| row.head_timestamp.unwrap_or_default(),
)];

const DELAYED: &[Metric<QueueMetricsRow, u64>] = &[
    (
        "queue_messages_delayed",
        "Messages that are waiting for their delay to end; they do not count as ready",
        |row| row.stats.delayed,
    ),
    (
        "queue_messages_outgoing",
        "Dead letters, or due messages of a delayed exchange, that their target queues have not stored yet",
        |row| row.stats.dead_letters,
    ),
    (
        "queue_delivery_limited",
        "1 while a delivery limit holds ready messages back",
        |row| row.stats.reached_limit.is_some().into(),
    ),
];

const DISK: &[Metric<QueueMetricsRow, u64>] = &[
    (
        "queue_disk_live_bytes",
        "Disk space that the queue's messages take on one replica",
        |row| row.disk.live,
    ),
    (
        "queue_disk_reclaimable_bytes",
        "The queue's share of the unused space in old files",
        |row| row.disk.reclaimable,
    ),
    (
        "queue_disk_bytes",
        "Sum of the queue's live and reclaimable bytes",
        |row| row.disk.total,
    ),
];

/// Reported only for queues with retained or duplicate messages.
const RETENTION: &[Metric<QueueMetricsRow, u64>] = &[
    (
        "queue_messages_retained",
        "Messages retained for rewind, including those not yet consumed",
        |row| row.stats.retained,
    ),
    (
        "queue_messages_deduplicated_total",
        "Duplicate messages discarded by deduplication",
        |row| row.flow.duplicates,
    ),
];

const CONSUMERS: &[Metric<QueueMetricsRow, u64>] =
    &[("queue_consumers", "Consumers on a queue", |row| {
        u64::from(row.stats.consumers)
    })];

const CAPACITY: &[Metric<QueueMetricsRow, f64>] = &[
    (
        "queue_consumer_capacity",
        "Consumer capacity: the share of active consumers that are neither at their prefetch limit nor stuck",
        |row| row.capacity.fraction(),
    ),
    (
        "queue_consumer_utilisation",
        "Same as consumer capacity",
        |row| row.capacity.fraction(),
    ),
];

const PERSISTENT: &[Metric<QueueMetricsRow, u64>] = &[
    ("queue_messages_persistent", "Persistent messages", |row| {
        if row.durable {
            total_messages(&row.stats)
        } else {
            0
        }
    }),
    (
        "queue_messages_persistent_bytes",
        "Size in bytes of persistent messages",
        |row| {
            if row.durable {
                total_bytes(&row.stats)
            } else {
                0
            }
        },
    ),
];

const BYTES: &[Metric<QueueStats, u64>] = &[
    (
        "queue_messages_bytes",
        "Size in bytes of ready and unacknowledged messages",
        total_bytes,
    ),
    (
        "queue_messages_ready_bytes",
        "Size in bytes of ready messages",
        |stats| stats.ready_bytes,
    ),
    (
        "queue_messages_unacked_bytes",
        "Size in bytes of all unacknowledged messages",
        |stats| stats.unsettled_bytes,
    ),
];

const DELIVERY: &[Metric<QueueMetricsRow, u64>] = &[
    (
        "queue_get_ack_total",
        "Messages fetched with basic.get in manual acknowledgement mode",
        |row| row.flow.got,
    ),
    (
        "queue_get_total",
        "Messages fetched with basic.get in automatic acknowledgement mode",
        |row| row.flow.got_auto,
    ),
    (
        "queue_messages_delivered_ack_total",
        "Messages delivered to consumers in manual acknowledgement mode",
        |row| row.flow.delivered,
    ),
    (
        "queue_messages_delivered_total",
        "Messages delivered to consumers in automatic acknowledgement mode",
        |row| row.flow.delivered_auto,
    ),
    (
        "queue_messages_redelivered_total",
        "Messages redelivered to consumers",
        |row| row.flow.redelivered,
    ),
    (
        "queue_messages_acked_total",
        "Messages acknowledged by consumers",
        |row| row.flow.acked,
    ),
];

const PUBLISHED: &[Metric<QueueMetricsRow, u64>] = &[(
    "queue_messages_published_total",
    "Messages published into a queue",
    |row| row.flow.published,
)];

/// Writes a line per queue for each metric of a family.
pub fn write_family(text: &mut MetricsWriter, rows: &[QueueMetricsRow], family: &str) {
    let led_rows = rows.iter().filter(|row| row.is_leader);
    let led_rows = led_rows.map(|row| (&*row.labels, row));
    let first_partitions = led_rows.clone().filter(|(_, row)| row.leads_first);
    let led_stats = led_rows.clone().map(|(labels, row)| (labels, row.stats));
    match family {
        "queue_coarse_metrics" => text.families(None, COARSE, led_stats),
        "queue_consumer_count" => text.families(None, CONSUMERS, first_partitions),
        "queue_metrics" => {
            text.families(None, CONSUMERS, first_partitions);
            text.families(None, PERSISTENT, led_rows.clone());
            text.families(None, BYTES, led_stats);
            text.families(None, CAPACITY, led_rows.clone());
            let with_head = led_rows.filter(|(_, row)| row.head_timestamp.is_some());
            text.families(None, HEAD, with_head);
            write_info(text, rows);
        }
        "queue_age_metrics" => text.families(LEVERET_PREFIX, MESSAGE_AGE, led_rows),
        "queue_delay_metrics" => text.families(LEVERET_PREFIX, DELAYED, led_rows),
        "queue_delivery_metrics" => {
            text.families(None, DELIVERY, led_rows.clone());
            let help = "Messages that reached neither a consumer nor another queue";
            text.raw_family("leveret_queue_messages_discarded_total", help);
            for (labels, row) in led_rows {
                for (reason, count) in row.flow.discards() {
                    text.sample(&format!("{labels},reason=\"{reason}\""), count);
                }
            }
        }
        "queue_disk_metrics" => text.families(LEVERET_PREFIX, DISK, led_rows),
        "queue_retention_metrics" => {
            let kept =
                led_rows.filter(|(_, row)| row.stats.retained > 0 || row.flow.duplicates > 0);
            text.families(LEVERET_PREFIX, RETENTION, kept);
        }
        "channel_queue_exchange_metrics" => text.families(None, PUBLISHED, led_rows),
        _ => {}
    }
}

fn write_info(text: &mut MetricsWriter, rows: &[QueueMetricsRow]) {
    text.family(
        "queue_info",
        "Queue type, and this node's role for the queue",
    );
    for row in rows {
        let kind = row.kind.module();
        let role = if row.leads_first {
            "leader"
        } else {
            "follower"
        };
        let info_labels = format!("{},queue_type=\"{kind}\",membership=\"{role}\"", row.labels);
        text.sample(&info_labels, 1);
    }
}
