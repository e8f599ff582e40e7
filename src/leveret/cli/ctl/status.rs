//! The `status`, `cluster_status` and `report` commands.

use std::collections::BTreeMap;
use std::io::IsTerminal;

use leveret_api_types::control::NodeStatus;
use leveret_api_types::overview::{FeatureFlag, Overview};
use leveret_api_types::rows::{NodeProcess, NodeReport, NodeRow};
use serde_json::{Map, Value, json};

use super::call::Invocation;
use super::client::api_path;
use super::inspect::{
    active_alarms, alarms_json, describe_alarm, format_bytes, listener_line, listeners_json,
    local_node_name, local_overview, memory, memory_categories, size_unit,
};
use super::output::{CommandFailure, CommandOutput};
use super::spec::{BOTH, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(BOTH, "status", "Shows the status of the node", status).options("unit="),
    spec(
        BOTH,
        "cluster_status",
        "Shows the nodes of the cluster",
        cluster_status,
    ),
    spec(
        BOTH,
        "report",
        "Prints a full status report for troubleshooting",
        report,
    ),
];

/// A text report with sections.
#[derive(Default)]
struct TextReport(String);

impl TextReport {
    fn section(&mut self, title: &str) {
        if !self.0.is_empty() {
            self.0.push('\n');
        }
        // Scripts match these lines, so they are bold only on a terminal.
        let line = match std::io::stdout().is_terminal() {
            true => format!("\x1b[1m{title}\x1b[0m\n\n"),
            false => format!("{title}\n\n"),
        };
        self.0 += &line;
    }

    fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        self.0 += &format!("{name}: {value}\n");
    }

    /// Adds a section that lists these lines.
    fn list(&mut self, title: &str, lines: impl IntoIterator<Item = String>) {
        self.section(title);
        let lines: String = lines.into_iter().map(|line| line + "\n").collect();
        self.0 += if lines.is_empty() {
            "(none)\n"
        } else {
            lines.as_str()
        };
    }
}

/// Converts an empty set of tags to an empty list, as RabbitMQ's tools print it.
fn tags(tags: &BTreeMap<String, String>) -> Value {
    match tags.is_empty() {
        true => json!([]),
        false => json!(tags),
    }
}

/// The data of `status`.
struct NodeFacts<'a> {
    about: &'a NodeStatus,
    overview: Overview,
    process: NodeProcess,
    node: NodeReport,
    vhosts: usize,
    memory: Value,
    alarms: Vec<String>,
}

impl NodeFacts<'_> {
    fn sampled(&self, name: &str) -> &Value {
        self.node.sampled.get(name).unwrap_or(&Value::Null)
    }
}

fn facts(call: &Invocation) -> Result<NodeFacts<'_>, CommandFailure> {
    let about = call.about()?;
    let row: NodeRow = call.get_as(&api_path(&["nodes", &about.node]))?;
    let vhosts = call.list("/api/vhosts?disable_stats=true&columns=name")?;
    let alarms = active_alarms(call, Some(&about.node))?;
    Ok(NodeFacts {
        about,
        overview: local_overview(call)?,
        process: row.report.process.clone().unwrap_or_default(),
        node: row.report,
        vhosts: vhosts.len(),
        memory: memory(call)?,
        alarms: alarms.iter().map(describe_alarm).collect(),
    })
}

/// Returns the data of `status` under RabbitMQ's field names.
fn status_json(call: &Invocation, facts: &NodeFacts) -> Value {
    let (about, overview, process) = (facts.about, &facts.overview, &facts.process);
    json!({
        "os": "Linux",
        "pid": about.pid,
        "product_name": overview.product_name,
        "product_version": overview.rabbitmq_version,
        "leveret_version": about.product_version,
        "rabbitmq_version": overview.rabbitmq_version,
        "erlang_version": overview.erlang_full_version,
        "crypto_lib_version": "rustls",
        "release_series_support_status": "supported",
        "uptime": process.uptime / 1000,
        "is_under_maintenance": facts.node.being_drained,
        "processes": {"limit": process.proc_total, "used": facts.sampled("proc_used")},
        "run_queue": process.run_queue,
        "net_ticktime": process.net_ticktime,
        "vm_memory_calculation_strategy": "rss",
        "vm_memory_high_watermark_setting": about.memory_high_watermark,
        "vm_memory_high_watermark_limit": process.mem_limit,
        "disk_free_limit": process.disk_free_limit,
        "disk_free": facts.sampled("disk_free"),
        "file_descriptors": {
            "total_limit": process.fd_total,
            "total_used": facts.sampled("fd_used"),
            "sockets_limit": process.sockets_total,
            "sockets_used": facts.sampled("sockets_used"),
        },
        "alarms": facts.alarms,
        "tags": tags(&overview.node_tags),
        "listeners": listeners_json(&overview.listeners, &about.node),
        "memory": facts.memory,
        "data_directory": about.data_dir,
        "raft_data_directory": about.data_dir,
        "config_files": about.config_files,
        "log_files": about.log_files,
        "active_plugins": facts.node.enabled_plugins,
        "enabled_plugin_file": call.plugins.file.to_string_lossy(),
        "totals": {
            "connection_count": overview.object_totals.connections,
            "queue_count": overview.object_totals.queues,
            "virtual_host_count": facts.vhosts,
        },
    })
}

fn status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let unit = size_unit(call)?;
    call.begin_on_node(format!("Status of node {} ...", call.node()))?;
    let facts = facts(call)?;
    let (overview, mut out) = (&facts.overview, TextReport::default());
    runtime(&mut out, &facts);
    plugins_and_files(&mut out, &facts, call);
    out.list("Alarms", facts.alarms.iter().cloned());
    resources(&mut out, &facts, &unit);
    out.section("Totals");
    out.field("Connection count", overview.object_totals.connections);
    out.field("Queue count", overview.object_totals.queues);
    out.field("Virtual host count", facts.vhosts);
    out.list("Listeners", overview.listeners.iter().map(listener_line));
    Ok(CommandOutput::TextAndJson(out.0, status_json(call, &facts)))
}

fn runtime(out: &mut TextReport, facts: &NodeFacts) {
    let (about, overview, process) = (facts.about, &facts.overview, &facts.process);
    out.section("Runtime");
    out.field("OS PID", about.pid);
    out.field("OS", "Linux");
    out.field("Uptime (seconds)", process.uptime / 1000);
    out.field("Is under maintenance?", facts.node.being_drained);
    out.field("RabbitMQ version", &overview.rabbitmq_version);
    out.field("RabbitMQ release series support status", "supported");
    let product = format!("{} {}", overview.product_name, overview.rabbitmq_version);
    out.field("Product", product);
    out.field("Leveret version", &about.product_version);
    out.field("Node name", &about.node);
    out.field("Erlang configuration", &overview.erlang_full_version);
    out.field("Crypto library", "rustls");
    let (used, limit) = (facts.sampled("proc_used"), process.proc_total);
    out.field("Erlang processes", format!("{used} used, {limit} limit"));
    out.field("Scheduler run queue", process.run_queue);
    let ticktime = process.net_ticktime;
    out.field("Cluster heartbeat timeout (net_ticktime)", ticktime);
}

fn plugins_and_files(out: &mut TextReport, facts: &NodeFacts, call: &Invocation) {
    out.section("Plugins");
    out.field("Enabled plugin file", call.plugins.file.to_string_lossy());
    out.0 += "Enabled plugins:\n\n";
    for name in &facts.node.enabled_plugins {
        out.0 += &format!(" * {name}\n");
    }
    out.section("Data directory");
    out.field("Node data directory", &facts.about.data_dir);
    out.field("Raft data directory", &facts.about.data_dir);
    let item = |name: &String| format!(" * {name}");
    out.list("Config files", facts.about.config_files.iter().map(item));
    out.list("Log file(s)", facts.about.log_files.iter().map(item));
}

fn resources(out: &mut TextReport, facts: &NodeFacts, unit: &str) {
    let size = |value: &Value| format_bytes(value.as_u64().unwrap_or_default(), unit);
    out.section("Memory");
    out.field("Total memory used", size(&facts.memory["total"]["rss"]));
    out.field("Calculation strategy", "rss");
    let limit = format_bytes(facts.process.mem_limit, unit);
    let setting = match &facts.about.memory_high_watermark["relative"] {
        Value::Null => limit,
        part => format!("{part} of available memory, computed to: {limit}"),
    };
    out.field("Memory high watermark setting", setting);
    out.0.push('\n');
    for (name, bytes, share) in memory_categories(&facts.memory) {
        out.field(&name, format!("{} ({share} %)", format_bytes(bytes, unit)));
    }
    out.section("File Descriptors");
    let (used, limit) = (facts.sampled("fd_used"), facts.process.fd_total);
    out.field("Total", format!("{used}, limit: {limit}"));
    out.section("Free Disk Space");
    let watermark = format_bytes(facts.process.disk_free_limit, unit);
    out.field("Low free disk space watermark", watermark);
    out.field("Free disk space", size(facts.sampled("disk_free")));
}

fn maintenance_status(row: &NodeRow) -> &'static str {
    match row.report.being_drained {
        true => "marked for maintenance",
        false => "not under maintenance",
    }
}

fn name(row: &NodeRow) -> String {
    row.name.clone()
}

fn cluster_status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!("Cluster status of node {} ...", call.node()));
    let nodes: Vec<NodeRow> = call.get_as("/api/nodes")?;
    let (overview, own) = (local_overview(call)?, local_node_name(call)?);
    let alarms = active_alarms(call, None)?;
    let flags: Vec<FeatureFlag> = call.get_as("/api/feature-flags")?;
    let running: Vec<&NodeRow> = nodes.iter().filter(|row| row.running).collect();
    let cores: BTreeMap<String, usize> = nodes
        .iter()
        .filter_map(|row| Some((name(row), row.report.process.as_ref()?.processors)))
        .collect();
    let (mut versions, mut version_lines) = (Map::new(), BTreeMap::new());
    for row in &running {
        let (process, erlang) = (row.report.process.as_ref(), &overview.erlang_version);
        let version = process.map_or(&overview.rabbitmq_version, |one| &one.rabbitmq_version);
        let line = format!("{}: RabbitMQ {version} on Erlang {erlang}", row.name);
        version_lines.insert(name(row), line);
        let all = json!({
            "rabbitmq_name": "RabbitMQ",
            "rabbitmq_version": version,
            "erlang_version": erlang,
            "leveret_version": process.map(|process| &process.leveret_version),
        });
        versions.insert(name(row), all);
    }
    let mut out = TextReport::default();
    out.section("Basics");
    out.field("Cluster name", &overview.cluster_name);
    let total: usize = cores.values().sum();
    out.field("Total CPU cores available cluster-wide", total);
    out.list("Disk Nodes", nodes.iter().map(name));
    out.list("Running Nodes", running.iter().copied().map(name));
    out.list("Versions", version_lines.into_values());
    let line = |row: &NodeRow| format!("Node: {}, status: {}", row.name, maintenance_status(row));
    out.list("Maintenance status", nodes.iter().map(line));
    out.list("Alarms", alarms.iter().map(describe_alarm));
    out.list("Network Partitions", Vec::<String>::new());
    let lines = overview.listeners.iter().map(listener_line);
    let lines = lines.map(|line| format!("Node: {own}, {}", line.replacen('I', "i", 1)));
    out.list("Listeners", lines);
    let line = |flag: &FeatureFlag| format!("Flag: {}, state: {}", flag.name, flag.state);
    out.list("Feature flags", flags.iter().map(line));
    let maintenance = |row: &NodeRow| (name(row), json!(maintenance_status(row)));
    let listening = listeners_json(&overview.listeners, &own);
    let flag = |flag: &FeatureFlag| {
        json!({
            "name": flag.name, "state": flag.state, "stability": flag.stability,
            "provided_by": "rabbit", "desc": "", "doc_url": "",
        })
    };
    let facts = json!({
        "cluster_name": overview.cluster_name,
        "cluster_tags": tags(&overview.cluster_tags),
        "disk_nodes": nodes.iter().map(name).collect::<Vec<_>>(),
        "ram_nodes": [],
        "running_nodes": running.iter().copied().map(name).collect::<Vec<_>>(),
        "alarms": alarms_json(&alarms),
        "maintenance_status": nodes.iter().map(maintenance).collect::<Map<_, _>>(),
        "partitions": {},
        "listeners": {own: listening},
        "versions": versions,
        "cpu_cores": cores,
        "feature_flags": flags.iter().map(flag).collect::<Value>(),
    });
    Ok(CommandOutput::TextAndJson(out.0, facts))
}

/// The commands whose output makes up a report.
const REPORTED: [&str; 9] = [
    "status",
    "cluster_status",
    "list_vhosts",
    "list_users",
    "list_connections",
    "list_channels",
    "list_exchanges",
    "list_queues",
    "list_policies",
];

fn report(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.begin_on_node(format!(
        "Reporting server status of node {} ...\n",
        call.node()
    ))?;
    let mut out = String::new();
    for name in REPORTED {
        let Some(spec) = super::table::find(call.tool, name) else {
            continue;
        };
        out += &format!("== {name}\n");
        out += &match (spec.run)(call) {
            Ok(output) => super::output::render(&output, call.global.output_options),
            Err(failure) => failure.text + "\n",
        };
        out.push('\n');
    }
    Ok(CommandOutput::Text(out))
}
