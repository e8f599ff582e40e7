//! This node's statistics over time: rates for all objects, and sample histories for the objects that users request.
//!
//! One task reads the existing counters every [`SAMPLE_INTERVAL_S`] seconds, so there is no cost per message. The results are kept in
//! [`SampleState`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::sample_state::{SampleState, watch};
use crate::api::Api;
use crate::api::message::history::{
    GLOBAL, SAMPLE_INTERVAL_S, SampleHistory, SampleRange, SampleRanges, details,
};
use crate::api::web::coverage;
use leveret_base::{Clock, HashMap, QueueId, SessionId, SetId, SystemClock};
use leveret_control::SetHandle;
use leveret_core::{Client, MessageCounter, MessageCounts, Stats, alarm};
use leveret_http::http_runtime::spawn_on_http_runtime;
use leveret_queue::set::{QueueCounters, QueueStats};
use leveret_runtime::Supervisor;

/// An object that has statistics.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SampledObject {
    /// This node.
    Node,
    /// A queue.
    Queue(QueueId),
    /// One partition of a partitioned queue, sampled for the nodes that host its other partitions.
    Part(QueueId, SetId),
    /// An exchange: vhost, name.
    Exchange(Arc<str>, Bytes),
    /// A connection.
    Connection(SessionId),
    /// A channel.
    Channel(SessionId, u16),
    /// A vhost.
    Vhost(Arc<str>),
    /// A vhost's [`coverage::LengthSample`]s, which have no rates.
    VhostLengths(Arc<str>),
}

impl SampledObject {
    /// Returns the column of this object's samples at which the group `names` starts.
    fn first_column(&self, names: &[&str]) -> usize {
        let groups: &[&[&str]] = match self {
            Self::Node => &[&MESSAGES, &EXCHANGE, &CHURN, &LENGTHS, &GAUGES],
            Self::Queue(_) | Self::Part(..) => &[&QUEUE, &LENGTHS],
            Self::Vhost(_) => &[&MESSAGES, &BYTES, &LENGTHS],
            _ => &[],
        };
        let before = groups.iter().take_while(|group| **group != names);
        before.map(|group| group.len()).sum()
    }
}

/// Message counters by RabbitMQ's names, in the order of [`messages`].
pub const MESSAGES: [&str; 12] = [
    "publish",
    "confirm",
    "return_unroutable",
    "drop_unroutable",
    "deliver",
    "deliver_no_ack",
    "get",
    "get_no_ack",
    "get_empty",
    "redeliver",
    "ack",
    "deliver_get",
];
/// Queue counters, in the order of [`queue_values`].
pub const QUEUE: [&str; 8] = [
    "publish",
    "deliver",
    "deliver_no_ack",
    "get",
    "get_no_ack",
    "deliver_get",
    "redeliver",
    "ack",
];
/// Queue lengths.
pub const LENGTHS: [&str; 3] = ["messages", "messages_ready", "messages_unacknowledged"];
/// Exchange counters.
pub const EXCHANGE: [&str; 2] = ["publish_in", "publish_out"];
/// Byte counters of a connection.
pub const BYTES: [&str; 2] = ["recv_oct", "send_oct"];
const CHURN: [&str; 7] = [
    "connection_created",
    "connection_closed",
    "channel_created",
    "channel_closed",
    "queue_declared",
    "queue_created",
    "queue_deleted",
];
const GAUGES: [&str; 8] = [
    "fd_used",
    "sockets_used",
    "proc_used",
    "mem_used",
    "disk_free",
    "gc_num",
    "gc_bytes_reclaimed",
    "context_switches",
];

/// In the order of [`MESSAGES`].
pub fn messages(counts: &MessageCounts) -> [u64; 12] {
    let all = [
        MessageCounter::Deliver,
        MessageCounter::DeliverNoAck,
        MessageCounter::Get,
        MessageCounter::GetNoAck,
    ];
    let all = all.into_iter().map(|count| counts.get(count)).sum();
    std::array::from_fn(|at| counts.0.get(at).copied().unwrap_or(all))
}

fn node_messages(stats: &Stats) -> [u64; 12] {
    messages(&MessageCounts([
        stats.received.get(),
        stats.confirmed.get(),
        stats.unroutable_returned.get(),
        stats.unroutable_dropped.get(),
        stats.delivered_manual.get(),
        stats.delivered_auto.get(),
        stats.get_manual.get(),
        stats.get_auto.get(),
        stats.get_empty.get(),
        stats.redelivered.get(),
        stats.acknowledged.get(),
    ]))
}

fn churn(stats: &Stats) -> [u64; 7] {
    [
        stats.connections_opened.get(),
        stats.connections_closed.get(),
        stats.channels_opened.get(),
        stats.channels_closed.get(),
        stats.queues_declared.get(),
        stats.queues_created.get(),
        stats.queues_deleted.get(),
    ]
}

/// In the order of [`QUEUE`] and [`LENGTHS`].
pub fn queue_values(flow: &QueueCounters, stats: &QueueStats) -> [u64; 11] {
    let all = flow.delivered + flow.delivered_auto + flow.got + flow.got_auto;
    let ready = stats.ready;
    [
        flow.published,
        flow.delivered,
        flow.delivered_auto,
        flow.got,
        flow.got_auto,
        all,
        flow.redelivered,
        flow.acked,
        ready + stats.unsettled,
        ready,
        stats.unsettled,
    ]
}

/// Returns the bytes received and sent on a connection.
pub fn bytes(client: &Client) -> [u64; 2] {
    [
        client.bytes_in.load(Ordering::Relaxed),
        client.bytes_out.load(Ordering::Relaxed),
    ]
}

/// The [`LENGTHS`] of this node's replicas, by virtual host and by broker set.
type VhostLengths = HashMap<Arc<str>, HashMap<SetId, [u64; 3]>>;

/// The rates and sample histories of this node.
#[derive(Debug, Default)]
pub struct Samples(Mutex<SampleState>);

/// Samples until the node stops, when the wall clock is at a multiple of [`SAMPLE_INTERVAL_S`].
pub async fn run(api: Arc<Api>, supervisor: Supervisor) {
    let interval_ms = SAMPLE_INTERVAL_S * 1000;
    loop {
        let wait = interval_ms - SystemClock.now().0 % interval_ms;
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(wait)) => {
                let api = Arc::clone(&api);
                // If a tick fails, its sample is skipped.
                drop(spawn_on_http_runtime(async move { api.samples.tick(&api) }).await);
            }
            () = supervisor.stopping() => return,
        }
    }
}

impl Samples {
    fn tick(&self, api: &Api) {
        let now = Instant::now();
        let at = SystemClock.now().0;
        let at = at - at % (SAMPLE_INTERVAL_S * 1000);
        let (node, set_lengths) = (
            node_values(api),
            coverage::sample(api, |set| set_lengths(api, set)),
        );
        let mut state = self.0.lock();
        state.tick += 1;
        let seconds = match state.last.replace(now) {
            Some(last) => now.duration_since(last).as_secs_f64().max(0.1),
            None => SAMPLE_INTERVAL_S as f64,
        };
        state
            .node
            .get_or_insert_with(|| SampleHistory::new(GLOBAL))
            .push(at, &node);
        state.record(SampledObject::Node, &node, (at, seconds));
        state
            .lengths
            .get_or_insert_with(|| SampleHistory::new(GLOBAL))
            .push(at, &set_lengths);
        count_dead_letters(api, &mut state.dead_letters);
        for client in api.node.clients.all() {
            let connection = SampledObject::Connection(client.session);
            state.record(connection, &bytes(&client), (at, seconds));
            for meter in client.meters() {
                let (channel, counts) = ((client.session, meter.number), meter.counts.read());
                let unacked = meter.unacked.load(Ordering::Relaxed);
                let trends = &api.doctor.trends;
                trends.record_channel(channel, unacked, counts.get(MessageCounter::Ack), now);
                let channel = SampledObject::Channel(channel.0, channel.1);
                state.record(channel, &messages(&counts), (at, seconds));
            }
        }
        for (vhost, name, values) in api.node.meters.exchanges() {
            state.record(
                SampledObject::Exchange(vhost, name),
                &values[..EXCHANGE.len()],
                (at, seconds),
            );
        }
        drop(state);
        let lengths = self.sample_queues(api, (at, seconds), now);
        self.sample_watched_vhosts(api, &lengths, at);
        let led = Vec::from_iter(
            api.node
                .cluster
                .sets()
                .filter(|(_, handle)| leads(handle))
                .map(|(set, _)| set),
        );
        let mut state = self.0.lock();
        for (name, meter) in api.node.meters.vhosts() {
            let mut sum = [0; LENGTHS.len()];
            for in_set in led.iter().filter_map(|set| lengths.get(&name)?.get(set)) {
                add_columns(&mut sum, *in_set);
            }
            let values = [
                &messages(&meter.counts.read())[..],
                &vhost_bytes(&meter),
                &sum,
            ]
            .concat();
            state.record(SampledObject::Vhost(name), &values, (at, seconds));
        }
        state.finish_tick(at);
        drop(state);
        api.read_topology(|topology| {
            api.node.meters.prune(
                |vhost| topology.has_vhost(vhost),
                |vhost, name| topology.exchange(vhost, name).is_some(),
            );
        });
    }

    fn sample_watched_vhosts(&self, api: &Api, lengths: &VhostLengths, at: u64) {
        let watched = Vec::from_iter(self.0.lock().watched.keys().cloned());
        for object in watched {
            let SampledObject::VhostLengths(name) = &object else {
                continue;
            };
            let sample = coverage::sample(api, |set| {
                lengths
                    .get(name)
                    .and_then(|sets| sets.get(&set))
                    .copied()
                    .unwrap_or_default()
            });
            if let Some(watched) = self.0.lock().watched.get_mut(&object) {
                watched.history.push(at, &sample);
            }
        }
    }

    /// Samples every queue with a local partition, summing the partitions of each queue. Returns the lengths.
    fn sample_queues(&self, api: &Api, time: (u64, f64), now: Instant) -> VhostLengths {
        let mut lengths = VhostLengths::default();
        let mut partition_sums: HashMap<QueueId, [u64; 11]> = HashMap::default();
        let mut scan = api.doctor.trends.begin_scan(now);
        for (set, handle) in api.node.cluster.sets() {
            let is_leader = leads(handle);
            scan.set(set, handle);
            for batch in handle.queue_stats() {
                scan.queues((set, handle), &batch, is_leader);
                let partitioned: Vec<bool> = api.read_topology(|topology| {
                    for (queue, stats, _) in &batch {
                        if let Some(record) = topology.queue_by_id(*queue) {
                            let sets = lengths.entry(Arc::clone(&record.vhost)).or_default();
                            add_lengths(sets.entry(set).or_default(), stats);
                        }
                    }
                    let batch = batch.iter();
                    batch
                        .map(|(queue, ..)| topology.queue_table().has_parts(*queue))
                        .collect()
                });
                let mut state = self.0.lock();
                for ((queue, stats, flow), partitioned) in batch.iter().zip(partitioned) {
                    let values = queue_values(flow, stats);
                    if partitioned {
                        state.record(SampledObject::Part(*queue, set), &values, time);
                        add_columns(partition_sums.entry(*queue).or_default(), values);
                    } else {
                        state.record(SampledObject::Queue(*queue), &values, time);
                    }
                }
            }
        }
        scan.finish();
        let mut state = self.0.lock();
        for (queue, values) in partition_sums {
            state.record(SampledObject::Queue(queue), &values, time);
        }
        lengths
    }

    /// Drops all rates and histories.
    pub fn clear(&self) {
        *self.0.lock() = SampleState::default();
    }

    /// Returns an object's rates, which are empty if unknown.
    pub fn rates(&self, object: &SampledObject) -> Vec<f32> {
        let state = self.0.lock();
        let tracker = state.trackers.get(object);
        tracker.map_or_else(Vec::new, |tracker| tracker.rates.to_vec())
    }

    /// Applies `rate` to each queue's rates, under a single lock.
    pub fn queue_rates<T>(
        &self,
        queues: impl Iterator<Item = QueueId>,
        rate: impl Fn(&[f32]) -> T,
    ) -> Vec<T> {
        let state = self.0.lock();
        let rates = queues.map(|queue| {
            let tracker = state.trackers.get(&SampledObject::Queue(queue));
            rate(tracker.map_or(&[], |tracker| &tracker.rates))
        });
        rates.collect()
    }

    /// Renders counters with their `_details`. `names` is one group of the object's columns, such as [`LENGTHS`].
    pub fn table(
        &self,
        object: &SampledObject,
        names: &[&str],
        values: &[u64],
        range: Option<SampleRange>,
    ) -> Map<String, Value> {
        let mut state = self.0.lock();
        if range.is_some() && *object != SampledObject::Node {
            watch(&mut state, object);
        }
        let rates = state.trackers.get(object).map(|tracker| &tracker.rates);
        let history = match object {
            SampledObject::Node => state.node.as_ref(),
            _ => state.watched.get(object).map(|watched| &watched.history),
        };
        let from = object.first_column(names);
        let (mut table, now) = (Map::new(), SystemClock.now().0);
        for (at, (name, value)) in names.iter().zip(values).enumerate() {
            let rate = rates.and_then(|rates| rates.get(from + at));
            let rate = rate.map_or(0.0, |rate| f64::from(*rate));
            let gauge = LENGTHS.contains(name) || GAUGES.contains(name);
            // A counter drops when a replica is restarted or rebuilt.
            let rate = if gauge { rate } else { rate.max(0.0) };
            table.insert((*name).to_owned(), json!(value));
            let history = history.map(|history| (history, from + at));
            let rendered = details(rate, history, range, (now, *value));
            table.insert(format!("{name}_details"), rendered);
        }
        table
    }

    /// `message_stats` of this node.
    pub fn messages(&self, api: &Api, ranges: SampleRanges) -> Value {
        let (node, stats, range) = (&SampledObject::Node, &api.node.stats, ranges.msg_rates);
        let mut table = self.table(node, &MESSAGES, &node_messages(stats), range);
        table.extend(self.table(node, &EXCHANGE, &exchange_totals(stats), range));
        Value::Object(table)
    }

    /// `churn_rates` of this node.
    pub fn churn(&self, api: &Api, ranges: SampleRanges) -> Map<String, Value> {
        let values = churn(&api.node.stats);
        self.table(&SampledObject::Node, &CHURN, &values, ranges.msg_rates)
    }

    /// `queue_totals` of the queues that this node leads.
    pub fn lengths(&self, api: &Api, ranges: SampleRanges) -> Map<String, Value> {
        let values = led_lengths(api);
        let mut table = self.table(&SampledObject::Node, &LENGTHS, &values, ranges.lengths);
        table.insert(coverage::SHARE.to_owned(), json!(coverage::led_share(api)));
        table
    }

    /// Returns the [`coverage::SentSample`]s for one virtual host, or for all.
    pub fn length_samples(&self, vhost: Option<&Arc<str>>, ranges: SampleRanges) -> Value {
        let Some(range) = ranges.lengths else {
            return json!([]);
        };
        let mut state = self.0.lock();
        let history = match vhost.map(|name| SampledObject::VhostLengths(Arc::clone(name))) {
            Some(object) => {
                watch(&mut state, &object);
                state.watched.get(&object).map(|watched| &watched.history)
            }
            None => state.lengths.as_ref(),
        };
        let rows = history.into_iter().flat_map(|history| history.rows(range));
        json!(Vec::from_iter(rows.map(|(timestamp, sets)| {
            coverage::SentSample {
                timestamp,
                sets: sets.to_vec(),
            }
        })))
    }

    /// This node's use of host resources.
    pub fn gauges(&self, api: &Api, ranges: SampleRanges) -> Map<String, Value> {
        let values = gauges(api);
        self.table(&SampledObject::Node, &GAUGES, &values, ranges.node_stats)
    }
}

/// Counts the messages dead-lettered since the last tick. Only a broker set's leader counts them, so that the nodes' counters sum to the
/// cluster's total.
fn count_dead_letters(api: &Api, previous: &mut HashMap<SetId, [u64; 4]>) {
    for (set, handle) in api.node.cluster.sets() {
        let Some(totals) = handle.with(|replica| replica.machine().totals()) else {
            continue;
        };
        let now = [
            totals.died_max_len,
            totals.died_expired,
            totals.died_rejected,
            totals.died_delivery_limit,
        ];
        let before = previous.insert(set, now).unwrap_or(now);
        if leads(handle) {
            for (at, counter) in api.node.stats.dead_lettered.iter().enumerate() {
                counter.inc_by(now[at].saturating_sub(before[at]));
            }
        }
    }
}

/// Returns the bytes received and sent in a virtual host.
pub fn vhost_bytes(meter: &leveret_core::VhostMeter) -> [u64; 2] {
    [&meter.bytes_in, &meter.bytes_out].map(|bytes| bytes.load(Ordering::Relaxed))
}

pub fn leads(handle: &SetHandle) -> bool {
    handle.group().is_none_or(|group| group.is_leader())
}

fn add_columns<const N: usize>(sum: &mut [u64; N], values: [u64; N]) {
    for (sum, value) in sum.iter_mut().zip(values) {
        *sum += value;
    }
}

fn add_lengths(sum: &mut [u64; 3], stats: &QueueStats) {
    let (ready, unsettled) = (stats.ready, stats.unsettled);
    add_columns(sum, [ready + unsettled, ready, unsettled]);
}

/// Returns the message counts, by virtual host, of the queues that this node leads.
pub fn lengths_by_vhost(api: &Api, vhost: Option<&str>) -> HashMap<Arc<str>, [u64; 3]> {
    let mut lengths: HashMap<Arc<str>, [u64; 3]> = HashMap::default();
    for (_, handle) in api.node.cluster.sets().filter(|(_, handle)| leads(handle)) {
        for batch in handle.queue_stats() {
            api.read_topology(|topology| {
                for (queue, stats, _) in &batch {
                    let record = topology.queue_by_id(*queue);
                    if let Some(record) = record
                        && vhost.is_none_or(|vhost| *vhost == *record.vhost)
                    {
                        add_lengths(lengths.entry(Arc::clone(&record.vhost)).or_default(), stats);
                    }
                }
            });
        }
    }
    lengths
}

/// Returns the message counts of the broker sets that this node leads and of its local set, so that exactly one node counts each message.
pub fn led_lengths(api: &Api) -> [u64; 3] {
    let led = api.node.cluster.sets().filter(|(_, handle)| leads(handle));
    led.map(|(set, _)| set_lengths(api, set))
        .fold([0; 3], |sum, one| [0, 1, 2].map(|at| sum[at] + one[at]))
}

fn set_lengths(api: &Api, set: SetId) -> [u64; 3] {
    let totals = api
        .node
        .cluster
        .set(set)
        .and_then(|handle| handle.with(|replica| replica.machine().totals()));
    totals.map_or([0; 3], |totals| {
        [
            totals.ready + totals.unsettled,
            totals.ready,
            totals.unsettled,
        ]
    })
}

fn gauges(api: &Api) -> [u64; 8] {
    let usage = alarm::measure(&api.limits.data_dir);
    [
        crate::metrics::open_fds(),
        0,
        crate::metrics::tasks(),
        usage.memory_bytes,
        usage.disk_free_bytes,
        0,
        0,
        0,
    ]
}

fn exchange_totals(stats: &Stats) -> [u64; 2] {
    [stats.received.get(), stats.routed.get()]
}

/// In the order of [`SampledObject::first_column`].
fn node_values(api: &Api) -> Vec<u64> {
    let stats = &api.node.stats;
    let (messages, exchanges) = (node_messages(stats), exchange_totals(stats));
    let (lengths, gauges) = (led_lengths(api), gauges(api));
    [&messages[..], &exchanges, &churn(stats), &lengths, &gauges].concat()
}
