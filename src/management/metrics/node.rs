//! Node metrics: identity, resource use and totals.

use std::collections::BTreeMap;

use super::MetricsState;
use super::text::{MetricsWriter, labels};
use leveret_base::{Clock, WallClock};
use leveret_core::alarm;

/// Writes the two series that every panel of RabbitMQ's dashboards joins on.
pub fn identity(text: &mut MetricsWriter, state: &MetricsState, endpoint: &str) {
    let names = &state.api.names;
    let cluster = state.node.cluster_name();
    let help = "RabbitMQ node & cluster identity info";
    text.untyped_family("rabbitmq_identity_info", help);
    let identity = labels(&[
        ("rabbitmq_node", &names.node),
        ("rabbitmq_cluster", &cluster),
        ("rabbitmq_cluster_permanent_id", &names.cluster_id),
        ("rabbitmq_endpoint", endpoint),
    ]);
    text.sample(&identity, 1);
    let help = "RabbitMQ & Erlang/OTP version info";
    text.untyped_family("rabbitmq_build_info", help);
    let build = labels(&[
        ("rabbitmq_version", &names.version),
        ("prometheus_plugin_version", &names.version),
        ("prometheus_client_version", env!("CARGO_PKG_VERSION")),
        ("erlang_version", "none"),
        ("product_version", &names.version),
        ("leveret_version", env!("CARGO_PKG_VERSION")),
        ("product_name", &names.product),
    ]);
    text.sample(&build, 1);
}

/// Writes the node's resource use and alarms.
pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    coarse(text, state);
    limits(text, state);
    persister(text, state);
    for (name, help, active) in [
        (
            "rabbitmq_alarms_memory_used_watermark",
            "is 1 if VM memory watermark alarm is in effect",
            state.node.alarms.own().memory,
        ),
        (
            "rabbitmq_alarms_free_disk_space_watermark",
            "is 1 if free disk space watermark alarm is in effect",
            state.node.alarms.own().disk,
        ),
        (
            "rabbitmq_alarms_file_descriptor_limit",
            "is 1 if file descriptor limit alarm is in effect",
            false,
        ),
    ] {
        text.untyped_family(name, help);
        text.sample("", u8::from(active));
    }
    let help = "is 1 if another node has an alarm for this resource, which can also block publishers on this node";
    text.raw_family("leveret_peer_alarms", help);
    for (node, alarm) in state.node.alarms.others() {
        for resource in alarm.raised_names() {
            text.sample(&labels(&[("peer", &node), ("resource", resource)]), 1);
        }
    }
    let now = WallClock.now().0 / 1000;
    let started = now.saturating_sub(state.started.elapsed().as_secs());
    let help = "Start time of the process since unix epoch in seconds";
    text.raw_single("process_start_time_seconds", help, started);
}

/// Writes the node's resource use.
pub fn coarse(text: &mut MetricsWriter, state: &MetricsState) {
    let usage = alarm::measure(&state.api.limits.data_dir);
    let stats = &state.node.stats;
    let rows = [
        ("process_open_fds", "Open file descriptors", open_fds()),
        (
            "process_open_tcp_sockets",
            "Open TCP sockets",
            u64::try_from(stats.connections.get()).unwrap_or(0),
        ),
        (
            "process_resident_memory_bytes",
            "Memory used in bytes",
            usage.memory_bytes,
        ),
        (
            "disk_space_available_bytes",
            "Disk space available in bytes",
            usage.disk_free_bytes,
        ),
        (
            "erlang_processes_used",
            "Asynchronous tasks, reported in place of Erlang processes",
            tasks(),
        ),
    ];
    for (name, help, value) in rows {
        text.single(name, help, value);
    }
    for (name, help) in [
        (
            "erlang_gc_runs_total",
            "Always 0: Leveret has no garbage collector",
        ),
        (
            "erlang_gc_reclaimed_bytes_total",
            "Always 0: Leveret has no garbage collector",
        ),
        (
            "erlang_scheduler_context_switches_total",
            "Always 0: Leveret has no Erlang scheduler",
        ),
    ] {
        text.single(name, help, 0);
    }
}

/// Writes the node's limits and uptime.
pub fn limits(text: &mut MetricsWriter, state: &MetricsState) {
    let limits = &state.api.limits;
    let rows = [
        ("process_max_fds", "Open file descriptors limit", max_fds()),
        (
            "process_max_tcp_sockets",
            "Open TCP sockets limit",
            max_fds(),
        ),
        (
            "resident_memory_limit_bytes",
            "Memory high watermark in bytes",
            limits.memory_bytes(),
        ),
        (
            "disk_space_available_limit_bytes",
            "Free disk space low watermark in bytes",
            limits.disk_free_bytes(),
        ),
        ("erlang_processes_limit", "RabbitMQ's default", 1_048_576),
        ("erlang_scheduler_run_queue", "Runnable tasks", 0),
        (
            "erlang_net_ticktime_seconds",
            "Inter-node heartbeat interval",
            60,
        ),
    ];
    for (name, help, value) in rows {
        text.single(name, help, value);
    }
    let uptime = state.started.elapsed().as_secs_f64();
    let help = "Node uptime in seconds";
    text.single("erlang_uptime_seconds", help, uptime);
}

/// Legacy RabbitMQ I/O counters, which RabbitMQ itself now reports as 0.
const LEGACY_COUNTERS: [&str; 9] = [
    "io_seek_ops_total",
    "io_reopen_ops_total",
    "io_seek_time_seconds_total",
    "schema_db_ram_tx_total",
    "schema_db_disk_tx_total",
    "msg_store_read_total",
    "msg_store_write_total",
    "queue_index_read_ops_total",
    "queue_index_write_ops_total",
];

/// Writes the I/O counters of the node's logs.
pub fn persister(text: &mut MetricsWriter, state: &MetricsState) {
    let cluster = &state.node.cluster;
    let (mut writes, mut bytes, mut syncs, mut micros, mut reads) = (0, 0, 0, 0, 0);
    let groups = cluster.sets().filter_map(|(_, handle)| handle.group());
    for group in groups.chain([cluster.topology_group().clone()]) {
        let log = group.metrics().log;
        writes += log.writes;
        bytes += log.bytes_written;
        syncs += log.syncs;
        micros += log.sync_micros_sum;
        reads += log.disk_reads;
    }
    for (name, help, value) in [
        (
            "io_read_ops_total",
            "Total number of I/O read operations",
            reads,
        ),
        (
            "io_write_ops_total",
            "Total number of I/O write operations",
            writes,
        ),
        (
            "io_write_bytes_total",
            "Total number of I/O bytes written",
            bytes,
        ),
        (
            "io_sync_ops_total",
            "Total number of I/O sync operations",
            syncs,
        ),
    ] {
        text.single(name, help, value);
    }
    let help = "Not applicable to Leveret; exported for compatibility with RabbitMQ";
    for name in LEGACY_COUNTERS {
        text.single(name, help, 0);
    }
    let help = "Total time of writes and the syncs that follow";
    let seconds = micros as f64 / 1e6;
    text.single("io_sync_time_seconds_total", help, seconds);
}

/// Writes the churn counters of connections, channels and queues.
pub fn churn(text: &mut MetricsWriter, state: &MetricsState) {
    let stats = &state.node.stats;
    for (name, help, value) in [
        (
            "connections_opened_total",
            "Total number of connections opened",
            &stats.connections_opened,
        ),
        (
            "connections_closed_total",
            "Total number of connections closed",
            &stats.connections_closed,
        ),
        (
            "channels_opened_total",
            "Total number of channels opened",
            &stats.channels_opened,
        ),
        (
            "channels_closed_total",
            "Total number of channels closed",
            &stats.channels_closed,
        ),
        (
            "queues_declared_total",
            "Total number of queues declared",
            &stats.queues_declared,
        ),
        (
            "queues_created_total",
            "Total number of queues created",
            &stats.queues_created,
        ),
        (
            "queues_deleted_total",
            "Total number of queues deleted",
            &stats.queues_deleted,
        ),
    ] {
        text.single(name, help, value.get());
    }
}

/// Writes the authentication attempts by protocol.
pub fn auth(text: &mut MetricsWriter, state: &MetricsState) {
    let stats = &state.node.stats;
    for (name, help, amqp, http) in [
        (
            "auth_attempts_total",
            "Total number of authorization attempts",
            &stats.auth_attempts,
            &stats.http_auth_attempts,
        ),
        (
            "auth_attempts_succeeded_total",
            "Total number of successful authentication attempts",
            &stats.auth_attempts_succeeded,
            &stats.http_auth_attempts_succeeded,
        ),
        (
            "auth_attempts_failed_total",
            "Total number of failed authentication attempts",
            &stats.auth_attempts_failed,
            &stats.http_auth_attempts_failed,
        ),
    ] {
        text.family(name, help);
        text.sample("protocol=\"amqp091\"", amqp.get());
        text.sample("protocol=\"http\"", http.get());
    }
}

/// Writes the totals that RabbitMQ aggregates over channels, queues and exchanges. The counters do not fall when a channel closes.
pub fn write_totals(text: &mut MetricsWriter, state: &MetricsState) {
    let stats = &state.node.stats;
    for (object, help) in [("channel", "on channels"), ("queue", "from queues")] {
        for (name, value) in [
            ("get_ack_total", stats.get_manual.get()),
            ("get_total", stats.get_auto.get()),
            ("get_empty_total", stats.get_empty.get()),
            ("messages_delivered_ack_total", stats.delivered_manual.get()),
            ("messages_delivered_total", stats.delivered_auto.get()),
            ("messages_redelivered_total", stats.redelivered.get()),
            ("messages_acked_total", stats.acknowledged.get()),
        ] {
            let help = format!("{} {help}", name.replace('_', " "));
            text.single(&format!("{object}_{name}"), &help, value);
        }
    }
    for (object, help) in [("channel", "on channels"), ("exchange", "to exchanges")] {
        for (name, value) in [
            ("messages_published_total", stats.received.get()),
            ("messages_confirmed_total", stats.confirmed.get()),
            (
                "messages_unroutable_returned_total",
                stats.unroutable_returned.get(),
            ),
            (
                "messages_unroutable_dropped_total",
                stats.unroutable_dropped.get(),
            ),
        ] {
            let help = format!("{} {help}", name.replace('_', " "));
            text.single(&format!("{object}_{name}"), &help, value);
        }
    }
    let consumers = stats.consumers.get();
    let help = "Consumers on channels";
    text.single("channel_consumers", help, consumers);
    let help = "Channels on connections";
    let channels = stats.channels.get();
    text.single("connection_channels", help, channels);
    text.family("global_consumers", "Current number of consumers");
    for (protocol, count) in stats.consumers_by_protocol.all() {
        text.sample(&labels(&[("protocol", protocol)]), count);
    }
    // In AMQP 0-9-1, a channel that has published is a publisher.
    let publishes = |meter: &std::sync::Arc<leveret_core::ChannelMeter>| {
        meter
            .counts
            .read()
            .get(leveret_core::MessageCounter::Publish)
            > 0
    };
    let publishers = stats.consumers_by_protocol.zeroed();
    for client in state.node.clients.all() {
        let count = match client.protocol {
            "AMQP 0-9-1" => client.meters().into_iter().filter(publishes).count() as u64,
            _ => client.publishers.load(std::sync::atomic::Ordering::Relaxed),
        };
        publishers.add(
            leveret_core::ProtocolLabel::of(client.protocol),
            count as i64,
        );
    }
    text.family("global_publishers", "Current number of publishers");
    for (protocol, count) in publishers.all() {
        text.sample(&labels(&[("protocol", protocol)]), count);
    }
}

/// Writes the memory breakdown under RabbitMQ's names. Leveret has no such breakdown, so one category holds all memory.
pub fn memory(text: &mut MetricsWriter) {
    const PARTS: [&str; 25] = [
        "code_module",
        "client_connection_reader",
        "client_connection_writer",
        "client_connection_channel",
        "client_connection_other",
        "classic_queue_erlang_process",
        "quorum_queue_erlang_process",
        "quorum_queue_dlx_erlang_process",
        "stream_erlang_process",
        "stream_replica_reader_erlang_process",
        "stream_coordinator_erlang_process",
        "plugin",
        "modern_metadata_store",
        "metrics",
        "management_stats_db",
        "classic_metadata_store",
        "quorum_queue_ets_table",
        "modern_metadata_store_ets_table",
        "other_ets_table",
        "binary_heap",
        "message_index",
        "atom_table",
        "other_system",
        "runtime_allocated_unused",
        "runtime_reserved_unallocated",
    ];
    let help = "Not measured separately; exported for compatibility with RabbitMQ";
    for part in PARTS {
        text.single(&format!("memory_{part}_bytes"), help, 0);
    }
    let used = alarm::resident_bytes().unwrap_or(0);
    let help = "Memory of the process";
    text.single("memory_other_erlang_process_bytes", help, used);
}

/// Returns the number of open file descriptors.
pub fn open_fds() -> u64 {
    leveret_core::open_descriptors().unwrap_or(0)
}

/// Returns the number of live tasks on the current runtime, which is reported as RabbitMQ's Erlang process count.
pub fn tasks() -> u64 {
    let runtime = tokio::runtime::Handle::try_current();
    runtime.map_or(0, |runtime| runtime.metrics().num_alive_tasks() as u64)
}

/// Returns the limit on open file descriptors.
pub fn max_fds() -> u64 {
    leveret_core::descriptor_limit().unwrap_or(0)
}

/// Writes the number of this node's shovels in each state, as `rabbitmq_shovel_prometheus` does. Writes nothing if there are none.
pub fn shovels(text: &mut MetricsWriter, state: &MetricsState) {
    let views = state.api.shovels.all();
    for (kind, family, help) in [
        (
            "dynamic",
            "rabbitmq_shovel_dynamic",
            "Current number of dynamic shovels",
        ),
        (
            "static",
            "rabbitmq_shovel_static",
            "Current number of static shovels",
        ),
    ] {
        let mut counts = BTreeMap::new();
        for view in views
            .iter()
            .filter(|view| leveret_shovel::shovel_type(&view.vhost) == kind)
        {
            *counts.entry(view.state.name()).or_insert(0u32) += 1;
        }
        if !counts.is_empty() {
            text.raw_family(family, help);
        }
        for (status, count) in counts {
            text.sample(&labels(&[("status", status)]), count);
        }
    }
}
