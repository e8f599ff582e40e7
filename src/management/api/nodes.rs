//! Cluster members. Each node reports on itself, and a node that does not respond is shown as not running.

use leveret_api_types::rabbitmq::{
    BUILT_IN_PLUGINS, ERLANG_FULL_VERSION, ERLANG_VERSION, PluginListener,
};
use serde_json::{Map, Value, json};
use std::sync::atomic::Ordering;

use super::error::ApiError;
use super::history::SampleRanges;
use super::node_query::NodeQuery;
use super::{Api, Context, HandlerResult, overview, peers};
use leveret_base::NodeId;
use leveret_core::alarm;
use leveret_topology::{NodeRecord, NodeState};

/// Memory categories that tools require. Leveret has no such breakdown, so they are all 0.
const MEMORY_PARTS: [&str; 25] = [
    "connection_readers",
    "connection_writers",
    "connection_channels",
    "connection_other",
    "queue_procs",
    "quorum_queue_procs",
    "quorum_queue_dlx_procs",
    "stream_queue_procs",
    "stream_queue_replica_reader_procs",
    "stream_queue_coordinator_procs",
    "plugins",
    "metadata_store",
    "metrics",
    "mgmt_db",
    "mnesia",
    "quorum_ets",
    "metadata_store_ets",
    "other_ets",
    "binary",
    "msg_index",
    "code",
    "atom",
    "other_system",
    "allocated_unused",
    "reserved_unallocated",
];

/// Legacy I/O metrics, which RabbitMQ has reported as 0 since 4.0.
const LEGACY_IO_METRICS: &[&str] = &[
    "io_read_count",
    "io_read_bytes",
    "io_read_avg_time",
    "io_write_count",
    "io_write_bytes",
    "io_write_avg_time",
    "io_sync_count",
    "io_sync_avg_time",
    "io_seek_count",
    "io_seek_avg_time",
    "io_reopen_count",
    "mnesia_ram_tx_count",
    "mnesia_disk_tx_count",
    "msg_store_read_count",
    "msg_store_write_count",
    "queue_index_read_count",
    "queue_index_write_count",
];

pub async fn list_all(context: &Context) -> HandlerResult {
    let topology = &context.node().cluster.topology();
    let records: Vec<NodeRecord> =
        topology.read(|topology| topology.members().nodes().cloned().collect());
    let memory = context.request.is_set("memory");
    context.list_response(rows(context, &records, memory).await)
}

pub async fn get(context: &Context, name: &str) -> HandlerResult {
    let row = row_by_name(context, name, context.request.is_set("memory")).await?;
    context.object_response(row)
}

pub async fn get_memory(context: &Context, name: &str) -> HandlerResult {
    let row = row_by_name(context, name, true).await?;
    context.object_response(json!({"memory": row["memory"]}))
}

pub async fn get_relative_memory(context: &Context, name: &str) -> HandlerResult {
    let row = row_by_name(context, name, true).await?;
    context.object_response(json!({"memory": relative(&row["memory"])}))
}

/// Memory use by ETS table. Leveret has none.
pub async fn get_ets_memory(context: &Context, name: &str) -> HandlerResult {
    peers::node_named(context, name)?;
    context.object_response(json!({"ets_tables_memory": {}}))
}

async fn row_by_name(context: &Context, name: &str, memory: bool) -> Result<Value, ApiError> {
    let topology = &context.node().cluster.topology();
    let record = topology.read(|topology| {
        let mut nodes = topology.members().nodes();
        nodes.find(|record| record.name == name).cloned()
    });
    let record = record.ok_or_else(ApiError::not_found)?;
    let mut rows = rows(context, &[record], memory).await;
    rows.pop().ok_or_else(ApiError::not_found)
}

/// Renders these nodes. A node that does not respond is shown as not running.
async fn rows(context: &Context, records: &[NodeRecord], memory: bool) -> Vec<Value> {
    let local_id = context.node().cluster.node();
    let request = NodeQuery::Node {
        memory,
        ranges: context.ranges,
    };
    let others: Vec<NodeId> = records
        .iter()
        .map(|record| record.id)
        .filter(|id| *id != local_id)
        .collect();
    let responses = match others.is_empty() {
        true => Vec::new(),
        false => peers::query_others(context, &request, Some(&others)).await,
    };
    let topology = &context.node().cluster.topology();
    let layout = topology.read(|topology| topology.members().layout().clone());
    let row = |record: &NodeRecord| {
        let details = match record.id == local_id {
            true => Some(self::local_row(&context.api, memory, context.ranges)),
            false => {
                let response = responses.iter().find(|(node, ..)| *node == record.id);
                response.map(|(_, _, row)| row.clone())
            }
        };
        let running = details.is_some();
        let mut row = json!({
            "name": record.name,
            "type": "disc",
            "running": running,
            "zone": layout.zone(record.id),
            "role": layout.role(record.id).name(),
            "being_drained": record.state != NodeState::Active || details.as_ref().is_some_and(|row| row["being_drained"] == true),
        });
        match (row.as_object_mut(), details) {
            (Some(row), Some(Value::Object(extra))) => {
                row.extend(extra.into_iter().filter(|(key, _)| key != "being_drained"))
            }
            (Some(row), _) => {
                row.insert("partitions".to_owned(), json!([]));
                row.insert("enabled_plugins".to_owned(), json!([]));
                if memory {
                    row.insert("memory".to_owned(), json!("not_available"));
                }
            }
            _ => {}
        }
        row
    };
    records.iter().map(row).collect()
}

fn memory(api: &Api) -> Value {
    let used = alarm::measure(&api.limits.data_dir).memory_bytes;
    let mut parts: Map<String, Value> = MEMORY_PARTS
        .iter()
        .map(|part| ((*part).to_owned(), json!(0)))
        .collect();
    parts.insert("other_proc".to_owned(), json!(used));
    parts.insert("strategy".to_owned(), json!("rss"));
    let total = json!({"erlang": used, "rss": used, "allocated": used});
    parts.insert("total".to_owned(), total);
    Value::Object(parts)
}

/// Converts a memory breakdown to percentages of the total. A non-zero category is at least 1.
fn relative(memory: &Value) -> Value {
    let Some(parts) = memory.as_object() else {
        return memory.clone();
    };
    let total = memory["total"]["rss"].as_u64().unwrap_or(0).max(1);
    let numbers = parts
        .iter()
        .filter_map(|(name, part)| Some((name, part.as_u64()?)));
    let mut shares: Map<String, Value> = numbers
        .map(|(name, bytes)| {
            let share = bytes.saturating_mul(100) / total;
            let share = if bytes > 0 { share.max(1) } else { 0 };
            (name.clone(), json!(share))
        })
        .collect();
    shares.insert("total".to_owned(), json!(100));
    Value::Object(shares)
}

/// Renders this node, for its own API and for peers.
pub fn local_row(api: &Api, with_memory: bool, ranges: SampleRanges) -> Value {
    let mut row = runtime_fields(api);
    if let Some(row) = row.as_object_mut() {
        row.extend(static_fields(api).as_object().cloned().unwrap_or_default());
        row.extend(api.samples.churn(api, ranges));
        row.extend(api.samples.gauges(api, ranges));
        for name in LEGACY_IO_METRICS {
            row.insert((*name).to_owned(), json!(0));
            row.insert(format!("{name}_details"), json!({"rate": 0.0}));
        }
        if with_memory {
            row.insert("memory".to_owned(), memory(api));
        }
    }
    row
}

fn runtime_fields(api: &Api) -> Value {
    let alarms = api.node.alarms.own();
    let uptime = u64::try_from(api.started.elapsed().as_millis()).unwrap_or(u64::MAX);
    json!({
        "os_pid": std::process::id().to_string(),
        "uptime": uptime,
        "run_queue": 0,
        "processors": std::thread::available_parallelism().map_or(1, usize::from),
        "fd_total": super::super::metrics::max_fds(),
        "sockets_total": 0,
        "proc_total": 1_048_576,
        "mem_limit": api.limits.memory_bytes(),
        "being_drained": api.drained.load(Ordering::Relaxed),
        "mem_alarm": alarms.memory,
        "mem_calculation_strategy": "rss",
        "disk_free_limit": api.limits.disk_free_bytes(),
        "disk_free_alarm": alarms.disk,
    })
}

/// Returns the names of the RabbitMQ plugins whose features this node provides.
fn plugins(api: &Api) -> Vec<&'static str> {
    let is_running = |plugin: PluginListener| {
        api.listeners()
            .any(|one| plugin.listener_names().contains(&one.protocol))
    };
    let running = BUILT_IN_PLUGINS
        .iter()
        .filter(|(_, listener)| listener.is_none_or(is_running));
    running.map(|(name, _)| *name).collect()
}

fn static_fields(api: &Api) -> Value {
    let names = &api.names;
    let (config_files, log_files) = api
        .host
        .info(|about| (about.config_files.clone(), about.log_files.clone()));
    let mechanisms = api.node.access.load().mechanisms.clone();
    let mechanisms = mechanisms.iter();
    let mechanisms: Vec<Value> = mechanisms
        .map(|name| json!({"name": name, "description": format!("SASL {name}"), "enabled": true}))
        .collect();
    json!({
        "rates_mode": "basic",
        "net_ticktime": 60,
        "db_dir": api.limits.data_dir.display().to_string(),
        "config_files": config_files,
        "log_files": log_files,
        "enabled_plugins": plugins(api),
        "applications": [{"name": "rabbit", "description": "RabbitMQ", "version": names.version}],
        "exchange_types": overview::exchange_types(),
        "auth_mechanisms": mechanisms,
        "contexts": overview::contexts(api),
        "partitions": [],
        "cluster_links": [],
        "metrics_gc_queue_length": {},
        "ra_open_file_metrics": {},
        "rabbitmq_version": names.version,
        "leveret_version": env!("CARGO_PKG_VERSION"),
        "erlang_version": ERLANG_VERSION,
        "erlang_full_version": ERLANG_FULL_VERSION,
        "crypto_lib_version": "",
    })
}
