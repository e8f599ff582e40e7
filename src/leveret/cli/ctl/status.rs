//! The `status`, `cluster_status` and `report` commands.

use std::collections::BTreeMap;
use std::io::IsTerminal;

use leveret_api_types::overview::{ListenerRow, Overview};
use leveret_api_types::rows::NodeRow;
use serde_json::{Map, Value, json};

use super::call::Invocation;
use super::client::api_path;
use super::inspect::{
    active_alarms, alarms_json, describe_alarm, format_bytes, listener_line, listeners,
    listeners_json, local_node_name, memory, memory_categories, size_unit,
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

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

fn texts(value: &Value) -> Vec<String> {
    value
        .as_array()
        .map(|all| all.iter().map(text).collect())
        .unwrap_or_default()
}

/// Converts an empty set of tags to an empty list, as RabbitMQ's tools print it.
fn tags(tags: &BTreeMap<String, String>) -> Value {
    match tags.is_empty() {
        true => json!([]),
        false => json!(tags),
    }
}

/// Collects the data of `status`, under RabbitMQ's field names.
fn facts(call: &Invocation) -> Result<(Value, Vec<ListenerRow>), CommandFailure> {
    let own = local_node_name(call)?;
    let overview: Overview = call.get_as("/api/overview?disable_stats=true")?;
    let node = call.get_as::<NodeRow>(&api_path(&["nodes", &own]))?.report;
    let process = node.process.unwrap_or_default();
    let vhosts = call
        .list("/api/vhosts?disable_stats=true&columns=name")?
        .len();
    let memory = memory(call)?;
    let listeners = listeners(call)?;
    let about = call.about()?;
    let alarms: Vec<String> = active_alarms(call, Some(&own))?
        .iter()
        .map(describe_alarm)
        .collect();
    let facts = json!({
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
        "is_under_maintenance": node.being_drained,
        "processes": {"limit": process.proc_total, "used": node.sampled.get("proc_used")},
        "run_queue": process.run_queue,
        "net_ticktime": process.net_ticktime,
        "vm_memory_calculation_strategy": "rss",
        "vm_memory_high_watermark_setting": about.memory_high_watermark,
        "vm_memory_high_watermark_limit": process.mem_limit,
        "disk_free_limit": process.disk_free_limit,
        "disk_free": node.sampled.get("disk_free"),
        "file_descriptors": {
            "total_limit": process.fd_total,
            "total_used": node.sampled.get("fd_used"),
            "sockets_limit": process.sockets_total,
            "sockets_used": node.sampled.get("sockets_used"),
        },
        "alarms": alarms,
        "tags": tags(&overview.node_tags),
        "listeners": listeners_json(&listeners, &own),
        "memory": memory,
        "data_directory": about.data_dir,
        "raft_data_directory": about.data_dir,
        "config_files": about.config_files,
        "log_files": about.log_files,
        "active_plugins": node.enabled_plugins,
        "enabled_plugin_file": call.plugins.file.to_string_lossy(),
        "totals": {
            "connection_count": overview.object_totals.connections,
            "queue_count": overview.object_totals.queues,
            "virtual_host_count": vhosts,
        },
    });
    Ok((facts, listeners))
}

fn status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let unit = size_unit(call)?;
    call.banner(format!("Status of node {} ...", call.node()));
    call.check_node()?;
    let (facts, listeners) = facts(call)?;
    let own = local_node_name(call)?;
    let mut out = TextReport::default();
    runtime(&mut out, &facts, &own);
    plugins_and_files(&mut out, &facts);
    out.list("Alarms", texts(&facts["alarms"]));
    resources(&mut out, &facts, &unit);
    out.section("Totals");
    let totals = &facts["totals"];
    out.field("Connection count", &totals["connection_count"]);
    out.field("Queue count", &totals["queue_count"]);
    out.field("Virtual host count", &totals["virtual_host_count"]);
    out.list("Listeners", listeners.iter().map(listener_line));
    Ok(CommandOutput::TextAndJson(out.0, facts))
}

fn runtime(out: &mut TextReport, facts: &Value, own: &str) {
    out.section("Runtime");
    out.field("OS PID", &facts["pid"]);
    out.field("OS", text(&facts["os"]));
    out.field("Uptime (seconds)", &facts["uptime"]);
    out.field("Is under maintenance?", &facts["is_under_maintenance"]);
    out.field("RabbitMQ version", text(&facts["rabbitmq_version"]));
    out.field("RabbitMQ release series support status", "supported");
    out.field(
        "Product",
        format!(
            "{} {}",
            text(&facts["product_name"]),
            text(&facts["product_version"])
        ),
    );
    out.field("Leveret version", text(&facts["leveret_version"]));
    out.field("Node name", own);
    out.field("Erlang configuration", text(&facts["erlang_version"]));
    out.field("Crypto library", text(&facts["crypto_lib_version"]));
    let processes = &facts["processes"];
    out.field(
        "Erlang processes",
        format!("{} used, {} limit", processes["used"], processes["limit"]),
    );
    out.field("Scheduler run queue", &facts["run_queue"]);
    out.field(
        "Cluster heartbeat timeout (net_ticktime)",
        &facts["net_ticktime"],
    );
}

fn plugins_and_files(out: &mut TextReport, facts: &Value) {
    out.section("Plugins");
    out.field("Enabled plugin file", text(&facts["enabled_plugin_file"]));
    out.0 += "Enabled plugins:\n\n";
    for name in texts(&facts["active_plugins"]) {
        out.0 += &format!(" * {name}\n");
    }
    out.section("Data directory");
    out.field("Node data directory", text(&facts["data_directory"]));
    out.field("Raft data directory", text(&facts["raft_data_directory"]));
    for (title, key) in [
        ("Config files", "config_files"),
        ("Log file(s)", "log_files"),
    ] {
        let files = texts(&facts[key]);
        out.list(title, files.iter().map(|name| format!(" * {name}")));
    }
}

fn format_size(value: &Value, unit: &str) -> String {
    format_bytes(value.as_u64().unwrap_or_default(), unit)
}

fn resources(out: &mut TextReport, facts: &Value, unit: &str) {
    out.section("Memory");
    let memory = &facts["memory"];
    out.field(
        "Total memory used",
        format_size(&memory["total"]["rss"], unit),
    );
    out.field("Calculation strategy", "rss");
    let setting = &facts["vm_memory_high_watermark_setting"];
    let limit = format_size(&facts["vm_memory_high_watermark_limit"], unit);
    let setting = match &setting["relative"] {
        Value::Null => limit,
        part => format!("{part} of available memory, computed to: {limit}"),
    };
    out.field("Memory high watermark setting", setting);
    out.0.push('\n');
    for (name, bytes, share) in memory_categories(memory) {
        out.field(&name, format!("{} ({share} %)", format_bytes(bytes, unit)));
    }
    out.section("File Descriptors");
    let files = &facts["file_descriptors"];
    out.field(
        "Total",
        format!("{}, limit: {}", files["total_used"], files["total_limit"]),
    );
    out.section("Free Disk Space");
    out.field(
        "Low free disk space watermark",
        format_size(&facts["disk_free_limit"], unit),
    );
    out.field("Free disk space", format_size(&facts["disk_free"], unit));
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

/// Collects the data of `cluster_status`, under RabbitMQ's field names.
fn cluster_facts(
    call: &Invocation,
    nodes: &[NodeRow],
    local_listeners: &[ListenerRow],
) -> Result<Value, CommandFailure> {
    let overview: Overview = call.get_as("/api/overview?disable_stats=true")?;
    let own = local_node_name(call)?;
    let running = nodes.iter().filter(|row| row.running);
    let running: Vec<String> = running.map(name).collect();
    let versions = nodes.iter().filter(|row| row.running).map(|row| {
        let process = row.report.process.as_ref();
        let versions = json!({
            "rabbitmq_name": "RabbitMQ",
            "rabbitmq_version": process.map_or(&overview.rabbitmq_version, |process| &process.rabbitmq_version),
            "erlang_version": overview.erlang_version,
            "leveret_version": process.map(|process| &process.leveret_version),
        });
        (name(row), versions)
    });
    let maintenance = nodes
        .iter()
        .map(|row| (name(row), json!(maintenance_status(row))));
    let cores = nodes
        .iter()
        .filter_map(|row| Some((name(row), json!(row.report.process.as_ref()?.processors))));
    let alarms = active_alarms(call, None)?;
    let flag = |row: &Value| {
        json!({
            "name": row["name"],
            "state": row["state"],
            "stability": row["stability"],
            "provided_by": "rabbit",
            "desc": "",
            "doc_url": "",
        })
    };
    let flags = call.list("/api/feature-flags")?;
    let listening = listeners_json(local_listeners, &own);
    Ok(json!({
        "cluster_name": overview.cluster_name,
        "cluster_tags": tags(&overview.cluster_tags),
        "disk_nodes": nodes.iter().map(name).collect::<Vec<_>>(),
        "ram_nodes": [],
        "running_nodes": running,
        "alarms": alarms_json(&alarms),
        "maintenance_status": maintenance.collect::<Map<_, _>>(),
        "partitions": {},
        "listeners": {own: listening},
        "versions": versions.collect::<Map<_, _>>(),
        "cpu_cores": cores.collect::<Map<_, _>>(),
        "feature_flags": flags.iter().map(flag).collect::<Value>(),
    }))
}

fn cluster_status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!("Cluster status of node {} ...", call.node()));
    let nodes: Vec<NodeRow> = call.get_as("/api/nodes")?;
    let local_listeners = listeners(call)?;
    let facts = cluster_facts(call, &nodes, &local_listeners)?;
    let own = local_node_name(call)?;
    let alarms = active_alarms(call, None)?;
    let mut out = TextReport::default();
    out.section("Basics");
    out.field("Cluster name", text(&facts["cluster_name"]));
    let none = Map::new();
    let cores = facts["cpu_cores"].as_object().unwrap_or(&none).values();
    let cores: u64 = cores.filter_map(Value::as_u64).sum();
    out.field("Total CPU cores available cluster-wide", cores);
    out.list("Disk Nodes", texts(&facts["disk_nodes"]));
    out.list("Running Nodes", texts(&facts["running_nodes"]));
    let versions = facts["versions"].as_object().unwrap_or(&none).iter();
    let versions = versions.map(|(node, node_versions)| {
        let (version, runtime) = (
            text(&node_versions["rabbitmq_version"]),
            text(&node_versions["erlang_version"]),
        );
        format!("{node}: RabbitMQ {version} on Erlang {runtime}")
    });
    out.list("Versions", versions);
    let maintenance =
        |row: &NodeRow| format!("Node: {}, status: {}", row.name, maintenance_status(row));
    out.list("Maintenance status", nodes.iter().map(maintenance));
    out.list("Alarms", alarms.iter().map(describe_alarm));
    out.list("Network Partitions", Vec::<String>::new());
    let lines = local_listeners.iter().map(listener_line);
    let lines = lines.map(|line| format!("Node: {own}, {}", line.replacen('I', "i", 1)));
    out.list("Listeners", lines);
    let flags = facts["feature_flags"].as_array().into_iter().flatten();
    let flags = flags.map(|row| {
        format!(
            "Flag: {}, state: {}",
            text(&row["name"]),
            text(&row["state"])
        )
    });
    out.list("Feature flags", flags);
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
    call.banner(format!(
        "Reporting server status of node {} ...\n",
        call.node()
    ));
    call.check_node()?;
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
