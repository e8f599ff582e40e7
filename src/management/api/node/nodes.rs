//! Cluster members. Each node reports on itself, and a node that does not respond is shown as not running.

use leveret_api_types::rabbitmq::{
    BUILT_IN_PLUGINS, ERLANG_FULL_VERSION, ERLANG_VERSION, PluginListener,
};
use serde_json::{Map, Value, json};
use std::sync::atomic::Ordering;

use super::node_query::{NodeQuery, Query, ReportQuery};
use super::{overview, peers};
use crate::api::message::history::SampleRanges;
use crate::api::web::error::ApiError;
use crate::api::{Api, Context, HandlerResult};
use leveret_api_types::rows::{NodeProcess, NodeReport, NodeRow};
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
    let records: Vec<NodeRecord> =
        context.read_topology(|topology| topology.members().nodes().cloned().collect());
    let memory = context.request.is_set("memory");
    let rows = rows(context, &records, memory).await;
    context.list_response(rows.iter().map(|row| json!(row)).collect())
}

pub async fn get(context: &Context, name: &str) -> HandlerResult {
    let row = row_by_name(context, name, context.request.is_set("memory")).await?;
    context.object_response(json!(row))
}

pub async fn get_memory(context: &Context, name: &str) -> HandlerResult {
    let row = row_by_name(context, name, true).await?;
    context.object_response(json!({"memory": row.report.memory}))
}

pub async fn get_relative_memory(context: &Context, name: &str) -> HandlerResult {
    let row = row_by_name(context, name, true).await?;
    context.object_response(json!({"memory": relative(&row.report.memory.unwrap_or_default())}))
}

/// Memory use by ETS table. Leveret has none.
pub async fn get_ets_memory(context: &Context, name: &str) -> HandlerResult {
    peers::node_named(context, name)?;
    context.object_response(json!({"ets_tables_memory": {}}))
}

async fn row_by_name(context: &Context, name: &str, memory: bool) -> Result<NodeRow, ApiError> {
    let record = context.read_topology(|topology| {
        let mut nodes = topology.members().nodes();
        nodes.find(|record| record.name == name).cloned()
    });
    let record = record.ok_or_else(ApiError::not_found)?;
    let mut rows = rows(context, &[record], memory).await;
    rows.pop().ok_or_else(ApiError::not_found)
}

/// Renders these nodes. A node that does not respond is shown as not running.
async fn rows(context: &Context, records: &[NodeRecord], memory: bool) -> Vec<NodeRow> {
    let (local_id, ranges) = (context.node().cluster.node(), context.ranges);
    let request = NodeQuery::from(ReportQuery { memory, ranges });
    let others: Vec<NodeId> = records
        .iter()
        .map(|record| record.id)
        .filter(|id| *id != local_id)
        .collect();
    let responses = match others.is_empty() {
        true => Vec::new(),
        false => peers::query_others(context, &request, Some(&others)).await,
    };
    let layout = context.read_topology(|topology| topology.members().layout().clone());
    let row = |record: &NodeRecord| {
        let report = match record.id == local_id {
            true => Some(local_row(&context.api, memory, ranges)),
            false => {
                let response = responses.iter().find(|(node, ..)| *node == record.id);
                response.map(|(.., row)| ReportQuery::decode(row.clone()).unwrap_or_default())
            }
        };
        let running = report.is_some();
        let mut report = report.unwrap_or_else(|| NodeReport {
            memory: memory.then(|| json!("not_available")),
            ..NodeReport::default()
        });
        report.being_drained |= record.state != NodeState::Active;
        NodeRow {
            name: record.name.clone(),
            r#type: "disc".to_owned(),
            role: layout.role(record.id).name().to_owned(),
            zone: layout.zone(record.id).map(str::to_owned),
            running,
            report,
        }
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
pub fn local_row(api: &Api, with_memory: bool, ranges: SampleRanges) -> NodeReport {
    let mut sampled = api.samples.churn(api, ranges);
    sampled.extend(api.samples.gauges(api, ranges));
    for name in LEGACY_IO_METRICS {
        sampled.insert((*name).to_owned(), json!(0));
        sampled.insert(format!("{name}_details"), json!({"rate": 0.0}));
    }
    NodeReport {
        being_drained: api.drained.load(Ordering::Relaxed),
        partitions: Vec::new(),
        enabled_plugins: plugins(api),
        memory: with_memory.then(|| memory(api)),
        process: Some(process(api)),
        sampled,
    }
}

/// Returns the names of the RabbitMQ plugins whose features this node provides.
fn plugins(api: &Api) -> Vec<String> {
    let is_running = |plugin: PluginListener| {
        api.listeners()
            .any(|one| plugin.listener_names().contains(&one.protocol))
    };
    let running = BUILT_IN_PLUGINS
        .iter()
        .filter(|(_, listener)| listener.is_none_or(is_running));
    running.map(|(name, _)| (*name).to_owned()).collect()
}

fn process(api: &Api) -> NodeProcess {
    let (version, alarms) = (&api.names.version, api.node.alarms.own());
    let (config_files, log_files) = api
        .host
        .info(|about| (about.config_files.clone(), about.log_files.clone()));
    let mechanisms = api.node.access.load().mechanisms.clone();
    let mechanisms = mechanisms.iter();
    let mechanisms: Vec<Value> = mechanisms
        .map(|name| json!({"name": name, "description": format!("SASL {name}"), "enabled": true}))
        .collect();
    let rabbit = json!({"name": "rabbit", "description": "RabbitMQ", "version": version});
    NodeProcess {
        os_pid: std::process::id().to_string(),
        processors: std::thread::available_parallelism().map_or(1, usize::from),
        uptime: u64::try_from(api.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        fd_total: crate::metrics::max_fds(),
        proc_total: 1_048_576,
        mem_limit: api.limits.memory_bytes(),
        disk_free_limit: api.limits.disk_free_bytes(),
        net_ticktime: 60,
        mem_alarm: alarms.memory,
        disk_free_alarm: alarms.disk,
        mem_calculation_strategy: "rss".to_owned(),
        rates_mode: "basic".to_owned(),
        db_dir: api.limits.data_dir.display().to_string(),
        config_files,
        log_files,
        applications: vec![rabbit],
        auth_mechanisms: mechanisms,
        exchange_types: overview::exchange_types(),
        contexts: overview::contexts(api),
        rabbitmq_version: version.clone(),
        leveret_version: env!("CARGO_PKG_VERSION").to_owned(),
        erlang_version: ERLANG_VERSION.to_owned(),
        erlang_full_version: ERLANG_FULL_VERSION.to_owned(),
        ..NodeProcess::default()
    }
}
