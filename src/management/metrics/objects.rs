//! Per-object metrics of exchanges, channels, connections and virtual hosts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::text::{Metric, MetricsWriter, labels};
use super::{MetricsState, ScrapeScope};
use leveret_core::{ChannelMeter, Client, MessageCounter, MessageCounts};

/// Connections, each with its task's description of its channels.
pub type DescribedClients = Vec<(Arc<Client>, leveret_core::ConnectionDetails)>;

/// Families of `/metrics/per-object`.
pub const FAMILIES: &[&str] = &[
    "exchange_metrics",
    "connection_coarse_metrics",
    "connection_metrics",
    "channel_metrics",
    "channel_exchange_metrics",
    "channel_queue_metrics",
];

/// Whether one of the node's counter families is replaced by per-object series.
pub fn is_per_object(family: &str) -> bool {
    const PREFIXES: [&str; 4] = [
        "rabbitmq_channel_",
        "rabbitmq_connection_",
        "rabbitmq_queue_",
        "rabbitmq_exchange_",
    ];
    PREFIXES.iter().any(|prefix| family.starts_with(prefix))
}

/// Whether a family requires the connections to describe their channels.
pub fn needs_descriptions(family: &str) -> bool {
    family == "channel_metrics"
}

/// Writes a line per object for each metric of a family.
pub fn write_family(
    text: &mut MetricsWriter,
    state: &MetricsState,
    family: &str,
    scope: &ScrapeScope,
    described: &DescribedClients,
) {
    match family {
        "exchange_metrics" => exchanges(text, state, scope),
        "connection_coarse_metrics" => connections(text, state, true),
        "connection_metrics" => connections(text, state, false),
        "channel_metrics" => channels(text, state, described),
        "channel_exchange_metrics" => channel_counters(text, state, PUBLISHING),
        "channel_queue_metrics" => channel_counters(text, state, CONSUMING),
        "vhost_status" | "exchange_bindings" | "exchange_names" => {
            cluster(text, state, family, scope);
        }
        _ => {}
    }
}

fn exchanges(text: &mut MetricsWriter, state: &MetricsState, scope: &ScrapeScope) {
    const METRICS: &[Metric<[u64; 4], u64>] = &[
        (
            "exchange_messages_published_total",
            "Messages published into an exchange",
            |values| values[0],
        ),
        (
            "exchange_messages_unroutable_returned_total",
            "Messages published as mandatory into an exchange and returned to the publisher as unroutable",
            |values| values[2],
        ),
        (
            "exchange_messages_unroutable_dropped_total",
            "Messages published as non-mandatory into an exchange and dropped as unroutable",
            |values| values[3],
        ),
    ];
    let mut all = state.node.meters.exchanges();
    all.retain(|(vhost, ..)| scope.has_vhost(vhost));
    let rows = all.iter().map(|(vhost, name, values)| {
        let name = String::from_utf8_lossy(name);
        (labels(&[("vhost", vhost), ("exchange", &name)]), *values)
    });
    text.families(None, METRICS, rows);
}

fn connections(text: &mut MetricsWriter, state: &MetricsState, coarse: bool) {
    const COARSE: &[Metric<Arc<Client>, u64>] = &[
        (
            "connection_incoming_bytes_total",
            "connection incoming bytes",
            |client| client.bytes_in.load(Ordering::Relaxed),
        ),
        (
            "connection_outgoing_bytes_total",
            "connection outgoing bytes",
            |client| client.bytes_out.load(Ordering::Relaxed),
        ),
    ];
    const DETAILED: &[Metric<Arc<Client>, u64>] = &[
        (
            "connection_incoming_packets_total",
            "connection incoming packets",
            |client| client.reads.load(Ordering::Relaxed),
        ),
        (
            "connection_outgoing_packets_total",
            "connection outgoing packets",
            |client| client.writes.load(Ordering::Relaxed),
        ),
        ("connection_channels", "connection channels", |client| {
            u64::from(client.channels.load(Ordering::Relaxed))
        }),
    ];
    let clients = state.node.clients.all().into_iter();
    let rows = clients.map(|client| (labels(&[("connection", &client.name())]), client));
    text.families(None, if coarse { COARSE } else { DETAILED }, rows);
}

fn channel_labels(client: &Client, number: u16) -> String {
    labels(&[("channel", &format!("{} ({number})", client.name()))])
}

/// Returns the labels and the meter of every channel.
fn channel_meters(state: &MetricsState) -> Vec<(String, Arc<ChannelMeter>)> {
    let mut rows = Vec::new();
    for client in state.node.clients.all() {
        for meter in client.meters() {
            rows.push((channel_labels(&client, meter.number), meter));
        }
    }
    rows
}

fn channels(text: &mut MetricsWriter, state: &MetricsState, described: &DescribedClients) {
    const METERS: &[Metric<ChannelMeter, u64>] = &[
        (
            "channel_messages_unacked",
            "Delivered but not yet acknowledged messages",
            |meter| meter.unacked.load(Ordering::Relaxed),
        ),
        (
            "channel_messages_unconfirmed",
            "Published but not yet confirmed messages",
            |meter| meter.unconfirmed.load(Ordering::Relaxed),
        ),
    ];
    text.families(None, METERS, channel_meters(state).into_iter());
    let views = described.iter().flat_map(|(client, description)| {
        let channels = description.channels.iter();
        channels.map(|view| (channel_labels(client, view.state.number), view))
    });
    const VIEWS: &[Metric<leveret_core::ChannelView, u64>] = &[
        ("channel_consumers", "Consumers on a channel", |view| {
            view.consumers.len() as u64
        }),
        (
            "channel_messages_uncommitted",
            "Messages received in a transaction but not yet committed",
            |view| view.state.uncommitted.0 as u64,
        ),
        (
            "channel_acks_uncommitted",
            "Message acknowledgements in a transaction not yet committed",
            |view| view.state.uncommitted.1 as u64,
        ),
        (
            "consumer_prefetch",
            "Limit of unacknowledged messages for each consumer",
            |view| u64::from(view.state.prefetch),
        ),
        (
            "channel_prefetch",
            "Total limit of unacknowledged messages for all consumers on a channel",
            |view| u64::from(view.state.global_prefetch),
        ),
    ];
    text.families(None, VIEWS, views);
}

type ChannelCounters = &'static [(&'static str, MessageCounter)];

const PUBLISHING: ChannelCounters = &[
    ("channel_messages_published_total", MessageCounter::Publish),
    ("channel_messages_confirmed_total", MessageCounter::Confirm),
    (
        "channel_messages_unroutable_returned_total",
        MessageCounter::ReturnUnroutable,
    ),
    (
        "channel_messages_unroutable_dropped_total",
        MessageCounter::DropUnroutable,
    ),
];

const CONSUMING: ChannelCounters = &[
    ("channel_get_ack_total", MessageCounter::Get),
    ("channel_get_total", MessageCounter::GetNoAck),
    ("channel_get_empty_total", MessageCounter::GetEmpty),
    (
        "channel_messages_delivered_ack_total",
        MessageCounter::Deliver,
    ),
    (
        "channel_messages_delivered_total",
        MessageCounter::DeliverNoAck,
    ),
    (
        "channel_messages_redelivered_total",
        MessageCounter::Redeliver,
    ),
    ("channel_messages_acked_total", MessageCounter::Ack),
];

fn channel_counters(text: &mut MetricsWriter, state: &MetricsState, metrics: ChannelCounters) {
    let meters = channel_meters(state).into_iter();
    let rows = meters.map(|(labels, meter)| (labels, meter.counts.read()));
    let rows: Vec<(String, MessageCounts)> = rows.collect();
    for (name, count) in metrics {
        let help = name.trim_end_matches("_total").replace('_', " ");
        text.family(name, &help);
        for (labels, counts) in &rows {
            text.sample(labels, counts.get(*count));
        }
    }
}

/// Writes a cluster-wide family, which is the same on every node.
fn cluster(text: &mut MetricsWriter, state: &MetricsState, family: &str, scope: &ScrapeScope) {
    let topology = state.node.cluster.topology();
    if family == "vhost_status" {
        let help = "Whether a given vhost is running";
        text.raw_family("rabbitmq_cluster_vhost_status", help);
        let names: Vec<String> =
            topology.read(|topology| topology.vhost_table().names().map(str::to_owned).collect());
        for name in names.iter().filter(|name| scope.has_vhost(name)) {
            text.sample(&labels(&[("vhost", name)]), 1);
        }
        return;
    }
    let (name, help) = match family {
        "exchange_bindings" => (
            "rabbitmq_cluster_exchange_bindings",
            "Number of bindings for an exchange",
        ),
        _ => (
            "rabbitmq_cluster_exchange_name",
            "Enumerates exchanges without any additional info",
        ),
    };
    text.raw_family(name, help);
    let counts = match family {
        "exchange_bindings" => Some(topology.read(|topology| {
            let mut counts = leveret_base::HashMap::<(String, String), u64>::default();
            for binding in topology.bindings().all() {
                let key = (binding.vhost.to_owned(), binding.source.to_owned());
                *counts.entry(key).or_default() += 1;
            }
            counts
        })),
        _ => None,
    };
    let rows: Vec<(String, u64)> = topology.read(|topology| {
        let exchanges = topology.vhost_table().exchanges();
        let exchanges = exchanges.filter(|exchange| scope.has_vhost(&exchange.vhost));
        exchanges
            .map(|exchange| {
                let labels = labels(&[
                    ("vhost", &exchange.vhost),
                    ("exchange", &exchange.name),
                    ("type", exchange.kind.name()),
                ]);
                let key = (exchange.vhost.to_string(), exchange.name.to_string());
                let count = counts
                    .as_ref()
                    .map_or(1, |counts| counts.get(&key).copied().unwrap_or_default());
                (labels, count)
            })
            .collect()
    });
    for (labels, count) in rows {
        text.sample(&labels, count);
    }
}
