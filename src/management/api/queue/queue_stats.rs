//! Queue statistics, from this node's state machines or, for remote partitions, from a node that hosts them.
//!
//! A state machine is locked for at most [`QUEUES_PER_LOCK`] queues at a time. Each other node gets one request, subject to the timeout in
//! `leveret_control`. A queue with an unreachable partition is shown as down. No request is sent for an unavailable broker set, and the
//! counts of a queue that goes on without such a partition are partial.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use crate::api::message::history::{self, SampleRanges};
use crate::api::node::node_query::{
    PublishersQuery, QueuesQuery, SentCounters, SentPart, SentStats,
};
use crate::api::node::peers;
use crate::api::statistics::samples::{LENGTHS, QUEUE, SampledObject, queue_values};
use crate::api::{Api, Context};
use leveret_api_types::sets::DiskBytes;
use leveret_base::{Clock, ConsumerId, NodeId, QueueId, SetId, WallClock};
use leveret_control::Cluster;
use leveret_queue::set::{ConsumerCapacity, QueueCounters, QueueStats};
use leveret_topology::{QueueKind, QueueRecord};

const QUEUES_PER_LOCK: usize = 512;

/// A queue whose handover takes longer than this is shown as unreachable.
const HANDOVER_WAIT: Duration = Duration::from_secs(5);
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A queue and the location of its partitions.
#[derive(Clone, Debug)]
pub struct QueueLocation {
    /// The queue.
    pub id: QueueId,
    /// The broker sets that hold its partitions.
    pub sets: Vec<SetId>,
    /// Whether the queue is a stream. A stream's unacknowledged messages are still counted in the stream itself.
    pub stream: bool,
}

impl QueueLocation {
    /// Returns the location of the queue that `record` describes.
    pub fn from_record(record: &QueueRecord) -> Self {
        Self {
            id: record.id,
            sets: record.sets().collect(),
            stream: record.kind == QueueKind::Stream,
        }
    }
}

/// A queue's statistics, summed over its partitions.
#[derive(Clone, Debug, Default)]
pub struct QueueSummary {
    /// Current message and consumer counts.
    pub stats: QueueStats,
    /// Cumulative message counters.
    pub flow: QueueCounters,
    /// How many consumers can take a message.
    pub capacity: ConsumerCapacity,
    /// The queue's share of the disk space of one replica.
    pub disk: DiskBytes,
    /// See [`super::head_timestamps`].
    pub head_timestamp: Option<u64>,
    /// Rates of the partitions on other nodes.
    pub rates: Vec<f32>,
    /// The requested samples of the partitions on other nodes: an object of `…_details` without their rates.
    pub samples: Option<Value>,
    /// Whether this node has a replica of at least one partition.
    pub has_local_part: bool,
    /// Whether the statistics of a partition that clients depend on are unavailable.
    pub unreachable: bool,
    /// Whether a partition is in an unavailable broker set, so that its counts are missing or out of date.
    pub partial: bool,
    /// Whether another node has reported that a partition is held.
    pub held_remotely: bool,
    /// Whether a replica that was asked has handed the queue over, or has not taken it over yet.
    in_transit: bool,
}

type PartStats = (
    QueueStats,
    QueueCounters,
    ConsumerCapacity,
    DiskBytes,
    Option<u64>,
);

/// Adds a partition's statistics to those of its queue. Consumers attach to every partition, so they are not summed.
pub fn add_part_stats(all: &mut QueueStats, stats: &QueueStats) {
    all.ready += stats.ready;
    all.ready_bytes += stats.ready_bytes;
    all.unsettled += stats.unsettled;
    all.unsettled_bytes += stats.unsettled_bytes;
    all.delayed += stats.delayed;
    all.dead_letters += stats.dead_letters;
    all.dead_letter_bytes += stats.dead_letter_bytes;
    all.consumers = all.consumers.max(stats.consumers);
    all.active = all.active.or(stats.active);
    all.retained += stats.retained;
    all.replayed += stats.replayed;
    all.reached_limit = all.reached_limit.or(stats.reached_limit);
    all.limit_filled_at = all
        .limit_filled_at
        .into_iter()
        .chain(stats.limit_filled_at)
        .min();
}

impl QueueSummary {
    fn add_part(&mut self, (stats, flow, capacity, disk, head_timestamp): &PartStats) {
        self.disk += *disk;
        self.head_timestamp = self.head_timestamp.into_iter().chain(*head_timestamp).min();
        self.capacity += *capacity;
        add_part_stats(&mut self.stats, stats);
        self.flow.add(flow);
    }

    fn add_remote_part(&mut self, part: &SentPart) {
        let (stats, flow, (available, active)) = (&part.stats, &part.flow, part.capacity);
        let limit_at = |at: usize| leveret_core::ReachedLimit::ALL.get(at).copied();
        let stats = QueueStats {
            ready: stats.ready,
            ready_bytes: stats.ready_bytes,
            unsettled: stats.unsettled,
            unsettled_bytes: stats.unsettled_bytes,
            delayed: stats.delayed,
            dead_letters: stats.dead_letters,
            consumers: stats.consumers,
            retained: stats.retained,
            replayed: stats.replayed,
            dead_letter_bytes: stats.dead_letter_bytes,
            active: stats.active.map(ConsumerId),
            reached_limit: stats.reached_limit.and_then(limit_at),
            limit_filled_at: stats.limit_filled_at.map(leveret_base::Timestamp),
        };
        let discarded = flow.discarded.as_deref().unwrap_or_default();
        let flow = QueueCounters {
            published: flow.published,
            delivered: flow.delivered,
            delivered_auto: flow.delivered_auto,
            got: flow.got,
            got_auto: flow.got_auto,
            redelivered: flow.redelivered,
            acked: flow.acked,
            duplicates: flow.duplicates,
            discarded: std::array::from_fn(|at| discarded.get(at).copied().unwrap_or(0)),
            ..QueueCounters::default()
        };
        let capacity = ConsumerCapacity { available, active };
        self.add_part(&(stats, flow, capacity, part.disk, part.head_timestamp));
        self.add_samples(&part.samples);
        self.add_rates(&part.rates);
        self.held_remotely |= part.held;
        self.in_transit |= part.in_transit;
    }

    fn add_rates(&mut self, more: &[f32]) {
        self.rates.resize(more.len().max(self.rates.len()), 0.0);
        for (all, one) in self.rates.iter_mut().zip(more) {
            *all += one;
        }
    }

    fn add_samples(&mut self, more: &Value) {
        match &mut self.samples {
            Some(sum) => history::add(sum, more),
            None => self.samples = more.is_object().then(|| more.clone()),
        }
    }

    /// Adds the samples of remote partitions to the `…_details` in `table`. They replace its samples if there is no local partition.
    pub fn merge_samples_into(&self, table: &mut Map<String, Value>) {
        for (name, details) in table {
            let Some(remote) = self.samples.as_ref().and_then(|samples| samples.get(name)) else {
                continue;
            };
            if !self.has_local_part {
                *details = json!({"rate": details["rate"]});
            }
            history::add(details, remote);
        }
    }

    /// Returns the values in the order of [`QUEUE`] and [`LENGTHS`].
    pub fn values(&self) -> [u64; 11] {
        queue_values(&self.flow, &self.stats)
    }
}

/// Collects the statistics of these queues, in the same order.
pub async fn collect(context: &Context, queues: &[QueueLocation]) -> Vec<QueueSummary> {
    let (mut all, deadline) = (
        collect_once(context, queues).await,
        Instant::now() + HANDOVER_WAIT,
    );
    for (summary, queue) in all.iter_mut().zip(queues) {
        while summary.in_transit
            && let Some(present) = context.read_topology(|topology| {
                topology
                    .queue_by_id(queue.id)
                    .map(QueueLocation::from_record)
            })
        {
            if Instant::now() >= deadline {
                summary.partial = true;
                summary.unreachable |= present.sets.len() == 1;
                break;
            }
            sleep(HANDOVER_CHECK_INTERVAL).await;
            *summary = collect_once(context, &[present])
                .await
                .pop()
                .unwrap_or_default();
        }
    }
    all
}

/// Like [`collect`], for the queues that these records describe.
pub async fn of_records(context: &Context, records: &[QueueRecord]) -> Vec<QueueSummary> {
    let locations: Vec<QueueLocation> = records.iter().map(QueueLocation::from_record).collect();
    collect(context, &locations).await
}

async fn collect_once(context: &Context, queues: &[QueueLocation]) -> Vec<QueueSummary> {
    let api = &context.api;
    let mut all = vec![QueueSummary::default(); queues.len()];
    let mut by_set: BTreeMap<SetId, Vec<usize>> = BTreeMap::new();
    let unavailable =
        api.read_topology(|topology| topology.scheduling().unavailable_sets().clone());
    for (at, queue) in queues.iter().enumerate() {
        for set in &queue.sets {
            if unavailable.contains(set) {
                all[at].partial = true;
                if api.read_topology(|topology| topology.skips_part(queue.id, *set)) {
                    continue;
                }
            }
            by_set.entry(*set).or_default().push(at);
        }
    }
    let mut remote = Vec::new();
    for (set, indexes) in by_set {
        let ids: Vec<QueueId> = indexes.iter().map(|at| queues[*at].id).collect();
        match read_local(api, set, &ids) {
            Some(found) => {
                for (at, (part, in_transit)) in indexes.iter().zip(found) {
                    all[*at].in_transit |= in_transit;
                    all[*at].add_part(&part);
                    all[*at].has_local_part = true;
                }
            }
            None => remote.push((set, indexes)),
        }
    }
    if !remote.is_empty() {
        fetch_remote(context, queues, remote, &mut all).await;
    }
    for (summary, _) in all.iter_mut().zip(queues).filter(|(_, queue)| queue.stream) {
        (summary.stats.unsettled, summary.stats.unsettled_bytes) = (0, 0);
    }
    all
}

/// Reads these queues' statistics from the local replica, and whether each is in transit. Returns `None` if this node has no replica.
fn read_local(api: &Api, set: SetId, queues: &[QueueId]) -> Option<Vec<(PartStats, bool)>> {
    let now = WallClock.now();
    let handle = api.node.cluster.set(set)?;
    let usage = api.disk_usages.of(handle);
    let mut all = Vec::with_capacity(queues.len());
    for chunk in queues.chunks(QUEUES_PER_LOCK) {
        handle.with(|replica| {
            let machine = replica.machine();
            for queue in chunk {
                let stats = machine.view().queue_stats(*queue).unwrap_or_default();
                let flow = machine.view().queue_counters(*queue).unwrap_or_default();
                let disk =
                    usage.map(|usage| usage.share_of(machine.view().stored_bytes_of(*queue)));
                let part = (
                    stats,
                    flow,
                    machine.view().consumer_capacity(*queue, now),
                    disk.unwrap_or_default(),
                    api.head_timestamps
                        .of(set, *queue)
                        .filter(|_| stats.ready + stats.unsettled > 0),
                );
                all.push((part, machine.is_in_transit(*queue)));
            }
        })?;
    }
    Some(all)
}

/// Returns whether this node has a replica of the queue's partition in `set`, and that partition is held.
pub fn is_held(cluster: &Cluster, set: SetId, queue: QueueId) -> bool {
    let handle = cluster.set(set);
    let status = handle
        .and_then(|handle| handle.with(|replica| replica.machine().view().part_status(queue)));
    status.flatten().is_some_and(|status| status.held)
}

/// Picks another node that hosts an available broker set: a reachable one if possible, and among those its preferred leader.
fn pick_host(context: &Context, set: SetId) -> Option<NodeId> {
    if let Some(node) = set.local_node() {
        return Some(node);
    }
    let cluster = &context.node().cluster;
    let (own, unreachable) = (cluster.node(), cluster.monitor().unreachable_nodes());
    cluster.topology().read(|topology| {
        let record = topology
            .members()
            .set(set)
            .filter(|_| !topology.scheduling().is_unavailable(set))?;
        let members = record.members.iter().copied().filter(|node| *node != own);
        members.min_by_key(|node| (unreachable.contains_key(node), *node != record.leader))
    })
}

async fn fetch_remote(
    context: &Context,
    queues: &[QueueLocation],
    parts: Vec<(SetId, Vec<usize>)>,
    all: &mut [QueueSummary],
) {
    let mut by_node: BTreeMap<NodeId, Vec<(usize, SetId)>> = BTreeMap::new();
    for (set, indexes) in parts {
        let Some(node) = pick_host(context, set) else {
            indexes
                .into_iter()
                .for_each(|at| all[at].unreachable = true);
            continue;
        };
        let rows = by_node.entry(node).or_default();
        rows.extend(indexes.into_iter().map(|at| (at, set)));
    }
    let requests = by_node.into_iter().map(|(node, rows)| async move {
        let wanted = rows.iter().map(|(at, set)| (queues[*at].id.0, set.0));
        let request = QueuesQuery {
            rows: wanted.collect(),
            ranges: context.ranges,
        };
        (rows, peers::ask_peer(context, node, request).await)
    });
    for (rows, response) in futures_util::future::join_all(requests).await {
        let mut parts = response.into_iter().flatten();
        for (at, _) in rows {
            match parts.next().flatten() {
                Some(part) => all[at].add_remote_part(&part),
                None => all[at].unreachable = true,
            }
        }
    }
}

/// Builds this node's response to [`fetch_remote`].
pub fn local_stats(api: &Api, query: &QueuesQuery) -> Vec<Option<SentPart>> {
    let row = |&(queue, set): &(u64, u32)| -> Option<SentPart> {
        let (queue, set) = (QueueId(queue), SetId(set));
        let ((stats, flow, capacity, disk, head_timestamp), in_transit) =
            read_local(api, set, &[queue])?.pop()?;
        let partitioned = api.read_topology(|all| all.queue_table().has_parts(queue));
        let object = if partitioned {
            SampledObject::Part(queue, set)
        } else {
            SampledObject::Queue(queue)
        };
        let samples = local_samples(api, &object, &queue_values(&flow, &stats), query.ranges);
        Some(SentPart {
            stats: SentStats {
                ready: stats.ready,
                ready_bytes: stats.ready_bytes,
                unsettled: stats.unsettled,
                unsettled_bytes: stats.unsettled_bytes,
                delayed: stats.delayed,
                dead_letters: stats.dead_letters,
                consumers: stats.consumers,
                active: stats.active.map(|active| active.0),
                retained: stats.retained,
                replayed: stats.replayed,
                reached_limit: stats.reached_limit.map(|limit| limit as usize),
                limit_filled_at: stats.limit_filled_at.map(|at| at.0),
                dead_letter_bytes: stats.dead_letter_bytes,
            },
            flow: SentCounters {
                published: flow.published,
                delivered: flow.delivered,
                delivered_auto: flow.delivered_auto,
                got: flow.got,
                got_auto: flow.got_auto,
                redelivered: flow.redelivered,
                acked: flow.acked,
                duplicates: flow.duplicates,
                discarded: Some(flow.discarded.to_vec()),
            },
            rates: api.samples.rates(&object),
            capacity: (capacity.available, capacity.active),
            samples: Value::Object(samples),
            held: partitioned && is_held(&api.node.cluster, set, queue),
            disk,
            in_transit,
            head_timestamp,
        })
    };
    query.rows.iter().map(row).collect()
}

/// Returns the `…_details` that have samples in `ranges`, without their rates.
fn local_samples(
    api: &Api,
    object: &SampledObject,
    values: &[u64],
    ranges: SampleRanges,
) -> Map<String, Value> {
    let mut all = Map::new();
    let (flows, lengths) = values.split_at(QUEUE.len());
    for (names, values, range) in [
        (&QUEUE[..], flows, ranges.msg_rates),
        (&LENGTHS[..], lengths, ranges.lengths),
    ] {
        if range.is_some() {
            all.extend(api.samples.table(object, names, values, range));
        }
    }
    all.retain(|_, details| {
        details
            .as_object_mut()
            .is_some_and(|details| details.remove("rate").is_some())
    });
    all
}

/// Counts the open connections on all nodes that have published to a queue.
pub async fn publishers(context: &Context, queue: QueueId) -> u64 {
    let responses = peers::ask_all(context, PublishersQuery { queue: queue.0 }).await;
    responses.iter().map(|(.., count)| count).sum()
}

/// Builds this node's response to [`publishers`].
pub fn local_publishers(api: &Api, queue: QueueId) -> u64 {
    let clients = api.node.clients.all().into_iter();
    let publishers = clients.filter(|client| client.published.contains(queue));
    publishers.count() as u64
}

/// Returns each queue's sort value if `key` is a counter or a rate, so that the list can be sorted without rendering it.
pub fn sort_values(
    api: &Api,
    key: &str,
    queues: &[QueueLocation],
    summaries: &[QueueSummary],
) -> Option<Vec<f64>> {
    let names: Vec<&str> = QUEUE.iter().chain(&LENGTHS).copied().collect();
    let (plain, is_rate) = match key.strip_suffix("_details.rate") {
        Some(name) => (name, true),
        None => (key, false),
    };
    let plain = plain.strip_prefix("message_stats.").unwrap_or(plain);
    if is_rate {
        let at = names.iter().position(|name| *name == plain)?;
        let ids = queues.iter().map(|queue| queue.id);
        let rates = api
            .samples
            .queue_rates(ids, |rates| rates.get(at).copied().unwrap_or(0.0));
        let rates = rates.into_iter().zip(summaries);
        let rates =
            rates.map(|(own, summaries)| summaries.rates.get(at).map_or(own, |more| own + more));
        return Some(rates.map(f64::from).collect());
    }
    let value: Box<dyn Fn(&QueueSummary) -> u64> =
        match (plain, names.iter().position(|name| *name == plain)) {
            (_, Some(at)) => Box::new(move |summaries| summaries.values()[at]),
            ("consumers", _) => Box::new(|summaries| u64::from(summaries.stats.consumers)),
            ("message_bytes", _) => {
                Box::new(|summaries| summaries.stats.ready_bytes + summaries.stats.unsettled_bytes)
            }
            ("message_bytes_ready", _) => Box::new(|summaries| summaries.stats.ready_bytes),
            ("message_bytes_unacknowledged", _) => {
                Box::new(|summaries| summaries.stats.unsettled_bytes)
            }
            _ => return None,
        };
    Some(
        summaries
            .iter()
            .map(|summaries| value(summaries) as f64)
            .collect(),
    )
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn remote_samples_replace_the_placeholder_or_add_to_local_ones() {
        let samples = |values: &[u64]| -> Value {
            let samples = values.iter().zip([10, 5]);
            samples
                .map(|(value, at)| json!({"timestamp": at, "sample": value}))
                .collect()
        };
        for (has_local_part, local, expected) in
            [(false, &[7][..], [7, 3]), (true, &[1, 1], [8, 4])]
        {
            let mut summary = QueueSummary {
                has_local_part,
                ..QueueSummary::default()
            };
            summary.add_samples(&Value::Null);
            for part in [[4, 2], [3, 1]] {
                summary.add_samples(&json!({"ack_details": {"samples": samples(&part)}}));
            }
            let mut table = Map::new();
            table.insert(
                "ack_details".to_owned(),
                json!({"rate": 1.5, "samples": samples(local)}),
            );
            summary.merge_samples_into(&mut table);
            assert_eq!(
                table["ack_details"],
                json!({"rate": 1.5, "samples": samples(&expected)})
            );
        }
    }

    #[test]
    fn partition_rates_add_up_even_if_one_is_idle() {
        let mut summary = QueueSummary::default();
        for part in [&[][..], &[1.0, 2.0], &[], &[10.0, 0.5]] {
            summary.add_rates(part);
        }
        assert_eq!(summary.rates, [11.0, 2.5]);
    }
}
