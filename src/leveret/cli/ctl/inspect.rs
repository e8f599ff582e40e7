//! Commands that inspect a node: listeners, alarms, memory, versions and environment.

use leveret_api_types::overview::{ListenerRow, Overview};
use leveret_api_types::rabbitmq::{ERLANG_FULL_VERSION, ERLANG_VERSION};
use leveret_api_types::rows::{NodeReport, NodeRow};
use serde_json::{Map, Value, json};

use super::call::Invocation;
use super::client::api_path;
use super::erlang;
use super::output::{CommandFailure, CommandOutput};
use super::spec::{BOTH, CommandSpec, DIAG, EVERY, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        EVERY,
        "version",
        "Shows the RabbitMQ version that these tools are compatible with",
        version,
    ),
    spec(
        EVERY,
        "autocomplete",
        "Lists the commands whose names start with a prefix",
        autocomplete,
    )
    .args("prefix?"),
    spec(
        DIAG,
        "server_version",
        "Shows the node's version",
        server_version,
    ),
    spec(
        DIAG,
        "erlang_version",
        "Shows the placeholder that is reported as the Erlang version",
        erlang_version,
    )
    .options("details offline"),
    spec(
        DIAG,
        "listeners",
        "Lists the node's listeners",
        list_listeners,
    ),
    spec(DIAG, "alarms", "Lists resource alarms", alarms),
    spec(
        DIAG,
        "memory_breakdown",
        "Shows a breakdown of memory use",
        memory_breakdown,
    )
    .options("unit="),
    spec(
        BOTH,
        "environment",
        "Shows the configuration the node runs with, without secrets",
        environment,
    ),
    spec(
        DIAG,
        "os_env",
        "Shows the environment variables that configure the node",
        os_env,
    ),
    spec(
        DIAG,
        "discover_peers",
        "Lists the nodes found by peer discovery",
        discover_peers,
    ),
    spec(
        DIAG,
        "resolve_hostname",
        "Resolves a name as the node would",
        resolve_hostname,
    )
    .args("hostname")
    .options("address-family= offline"),
];

fn interface(listener: &ListenerRow) -> String {
    match listener.ip_address.contains(':') {
        true => format!("[{}]", listener.ip_address),
        false => listener.ip_address.clone(),
    }
}

fn purpose(listener: &ListenerRow) -> &'static str {
    match listener.protocol.as_str() {
        "amqp" => "AMQP 0-9-1 and AMQP 1.0",
        "amqp/ssl" => "AMQP 0-9-1 and AMQP 1.0 over TLS",
        "stream" => "stream",
        "stream/ssl" => "stream over TLS",
        "http/web-amqp" => "AMQP 1.0 over WebSockets",
        "https/web-amqp" => "AMQP 1.0 over WebSockets and TLS (HTTPS)",
        "http" => "HTTP API",
        "https" => "HTTP API over TLS (HTTPS)",
        "http/prometheus" => "Prometheus exporter API over HTTP",
        "https/prometheus" => "Prometheus exporter API over TLS (HTTPS)",
        "http/queues" => "queues over HTTP",
        "https/queues" => "queues over HTTP over TLS (HTTPS)",
        "mqtt" => "MQTT",
        "mqtt/ssl" => "MQTT over TLS",
        "stomp" => "STOMP",
        "stomp/ssl" => "STOMP over TLS",
        "http/web-mqtt" => "MQTT over WebSockets",
        "https/web-mqtt" => "MQTT over WebSockets and TLS (HTTPS)",
        "http/web-stomp" => "STOMP over WebSockets",
        "https/web-stomp" => "STOMP over WebSockets and TLS (HTTPS)",
        "clustering" => "inter-node communication",
        _ => "",
    }
}

/// Formats a listener as one line of text.
pub fn listener_line(listener: &ListenerRow) -> String {
    format!(
        "Interface: {}, port: {}, protocol: {}, purpose: {}",
        interface(listener),
        listener.port,
        listener.protocol,
        purpose(listener)
    )
}

/// Formats listeners of `node` as JSON.
pub fn listeners_json<'a>(
    listeners: impl IntoIterator<Item = &'a ListenerRow>,
    node: &str,
) -> Value {
    let row = |listener: &ListenerRow| {
        json!({
            "interface": interface(listener),
            "node": node,
            "port": listener.port,
            "protocol": listener.protocol,
            "purpose": purpose(listener),
        })
    };
    listeners.into_iter().map(row).collect()
}

/// Returns the name of the local node.
///
/// # Errors
/// The node is unreachable.
pub fn local_node_name(call: &Invocation) -> Result<String, CommandFailure> {
    Ok(call.about()?.node.clone())
}

/// Returns the local node's listeners.
///
/// # Errors
/// The node is unreachable.
pub fn listeners(call: &Invocation) -> Result<Vec<ListenerRow>, CommandFailure> {
    Ok(local_overview(call)?.listeners)
}

/// Returns the overview without statistics, and with only the local node's listeners.
///
/// # Errors
/// The node is unreachable.
pub fn local_overview(call: &Invocation) -> Result<Overview, CommandFailure> {
    let mut overview: Overview = call.get_as("/api/overview?disable_stats=true")?;
    let own = local_node_name(call)?;
    overview.listeners.retain(|row| row.node == own);
    Ok(overview)
}

/// Returns the active alarms of one node or of all nodes, as pairs of node and resource.
///
/// # Errors
/// The node is unreachable.
pub fn active_alarms(
    call: &Invocation,
    node: Option<&str>,
) -> Result<Vec<(String, String)>, CommandFailure> {
    let mut raised = Vec::new();
    for row in call.get_as::<Vec<NodeRow>>("/api/nodes")? {
        if node.is_some_and(|node| node != row.name) {
            continue;
        }
        let process = row.report.process.unwrap_or_default();
        let (memory, disk) = (process.mem_alarm, process.disk_free_alarm);
        for (is_raised, resource) in [(memory, "memory"), (disk, "disk")] {
            if is_raised {
                raised.push((row.name.clone(), resource.to_owned()));
            }
        }
    }
    Ok(raised)
}

/// Formats alarms as JSON.
pub fn alarms_json(alarms: &[(String, String)]) -> Value {
    let row = |(node, resource): &(String, String)| json!({"node": node, "resource": resource});
    alarms.iter().map(row).collect()
}

/// Describes an alarm as RabbitMQ does.
pub fn describe_alarm((node, resource): &(String, String)) -> String {
    match resource.as_str() {
        "disk" => format!("Free disk space alarm on node {node}"),
        _ => format!("Memory alarm on node {node}"),
    }
}

/// Returns the RabbitMQ version that the node reports or, if it is unreachable, would report.
pub fn rabbitmq_version(call: &Invocation) -> String {
    let running = call.peek_status().map(|status| status.version.clone());
    running.unwrap_or_else(|| call.config.advertised("version"))
}

fn version(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let version = rabbitmq_version(call);
    let value = json!({"result": "ok", "value": version, "message": version, "leveret_version": env!("CARGO_PKG_VERSION")});
    Ok(CommandOutput::TextAndJson(version, value))
}

fn autocomplete(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let commands = super::table::all().filter(|spec| spec.belongs_to(call.tool));
    let mut names: Vec<&str> = commands
        .map(|spec| spec.name)
        .filter(|name| name.starts_with(call.arg("prefix")))
        .collect();
    names.sort_unstable();
    Ok(CommandOutput::Text(names.join("\n")))
}

fn server_version(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.begin_on_node(format!(
        "Asking node {} for its RabbitMQ version...",
        call.node()
    ))?;
    let version = &call.about()?.version;
    Ok(CommandOutput::TextAndJson(
        version.clone(),
        json!({"result": "ok", "value": version}),
    ))
}

fn erlang_version(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Asking node {} for its Erlang/OTP version...",
        call.node()
    ));
    if !call.is_set("offline") {
        call.about()?;
    }
    let text = if call.is_set("details") {
        ERLANG_FULL_VERSION
    } else {
        ERLANG_VERSION
    }
    .to_owned();
    Ok(CommandOutput::TextAndJson(
        text.clone(),
        json!({"result": "ok", "value": text}),
    ))
}

fn list_listeners(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!(
        "Asking node {node} to report its protocol listeners ..."
    ))?;
    let listeners = listeners(call)?;
    let lines: Vec<String> = listeners.iter().map(listener_line).collect();
    let all = listeners_json(&listeners, node);
    let value = json!({"result": "ok", "node": node, "listeners": all});
    Ok(CommandOutput::TextAndJson(lines.join("\n"), value))
}

fn alarms(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.banner(format!(
        "Asking node {node} to report any known resource alarms ..."
    ));
    let raised = active_alarms(call, None)?;
    let shown = alarms_json(&raised);
    let text = match raised.is_empty() {
        true => format!("Node {node} reported no alarms, local or clusterwide"),
        false => raised
            .iter()
            .map(describe_alarm)
            .collect::<Vec<_>>()
            .join("\n"),
    };
    let value = json!({"result": "ok", "node": node, "alarms": shown, "global": shown});
    Ok(CommandOutput::TextAndJson(text, value))
}

/// Formats a number with one to `places` decimal places, without trailing zeros.
pub fn format_decimal(number: f64, places: usize) -> String {
    let text = format!("{number:.places$}");
    let text = text.trim_end_matches('0');
    match text.ends_with('.') {
        true => format!("{text}0"),
        false => text.to_owned(),
    }
}

/// Returns the breakdown of the node's memory.
///
/// # Errors
/// The node is unreachable.
pub fn memory(call: &Invocation) -> Result<Value, CommandFailure> {
    let own = local_node_name(call)?;
    let report: NodeReport = call.get_as(&api_path(&["nodes", &own, "memory"]))?;
    let breakdown = report.memory.filter(Value::is_object);
    Ok(breakdown.unwrap_or_else(|| json!({})))
}

/// Returns the name, bytes and formatted percentage of each category in a breakdown, largest first.
#[allow(clippy::cast_precision_loss)]
pub fn memory_categories(memory: &Value) -> Vec<(String, u64, String)> {
    let all = memory.as_object().into_iter().flatten();
    let parts = all.filter_map(|(name, value)| Some((name.clone(), value.as_u64()?)));
    let mut parts: Vec<(String, u64)> = parts.collect();
    parts.sort_by(|(a, x), (b, y)| y.cmp(x).then_with(|| a.cmp(b)));
    let total: u64 = parts.iter().map(|(_, bytes)| bytes).sum();
    let share = |bytes: u64| format_decimal(100.0 * bytes as f64 / total.max(1) as f64, 2);
    let parts = parts.into_iter();
    parts
        .map(|(name, bytes)| (name, bytes, share(bytes)))
        .collect()
}

/// Converts bytes to the given unit, or returns `None` if the unit is unknown.
#[allow(clippy::cast_precision_loss)]
fn in_unit(bytes: u64, unit: &str) -> Option<f64> {
    let size = match unit.to_lowercase().as_str() {
        "bytes" => return Some(bytes as f64),
        "kb" => 1e3,
        "mb" => 1e6,
        "gb" => 1e9,
        "tb" => 1e12,
        _ => return None,
    };
    Some(bytes as f64 / size)
}

/// Returns the value of `--unit`.
///
/// # Errors
/// The unit is unknown.
pub fn size_unit(call: &Invocation) -> Result<String, CommandFailure> {
    let unit = call.optional_arg("unit").unwrap_or("gb").to_lowercase();
    match in_unit(0, &unit) {
        Some(_) => Ok(unit),
        None => Err(CommandFailure::usage(format!(
            "unit '{unit}' is not supported. Please use one of: bytes, mb, gb"
        ))),
    }
}

/// Formats bytes in a unit from [`size_unit`].
pub fn format_bytes(bytes: u64, unit: &str) -> String {
    let size = in_unit(bytes, unit).unwrap_or_default();
    format!("{} {unit}", format_decimal(size, 4))
}

fn memory_breakdown(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let unit = size_unit(call)?;
    call.begin_on_node(format!(
        "Reporting memory breakdown on node {}...",
        call.node()
    ))?;
    let mut text = String::new();
    let mut value = Map::new();
    for (name, bytes, share) in memory_categories(&memory(call)?) {
        text += &format!("{name}: {} ({share}%)\n", format_bytes(bytes, &unit));
        let share: f64 = share.parse().unwrap_or_default();
        value.insert(name, json!({"bytes": bytes, "percentage": share}));
    }
    Ok(CommandOutput::TextAndJson(text, Value::Object(value)))
}

fn environment(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.begin_on_node(format!(
        "Application environment of node {} ...",
        call.node()
    ))?;
    let settings = call.about()?.environment.clone();
    let text = erlang::environment("rabbit", &settings);
    Ok(CommandOutput::TextAndJson(
        text,
        json!({"rabbit": settings}),
    ))
}

fn os_env(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.begin_on_node(format!(
        "Listing RabbitMQ-specific environment variables defined on node {}...",
        call.node()
    ))?;
    let variables = call.about()?.variables.clone();
    let rows = variables.as_object().cloned().unwrap_or_default();
    let rows = rows
        .into_iter()
        .map(|(name, value)| json!({"name": name, "value": value}));
    Ok(CommandOutput::rows(&["name", "value"], rows))
}

fn discover_peers(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!("Discovering peers of node {} ...", call.node()));
    let nodes: Vec<NodeRow> = call.get_as("/api/nodes?columns=name")?;
    let names: Vec<String> = nodes.into_iter().map(|row| row.name).collect();
    Ok(CommandOutput::Text(names.join("\n")))
}

fn resolve_hostname(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    use std::net::ToSocketAddrs;
    let name = call.arg("hostname");
    let family = call.optional_arg("address-family").unwrap_or("any");
    if !matches!(family, "any" | "ipv4" | "ipv6") {
        return Err(CommandFailure::usage(
            "--address-family must be ipv4 or ipv6",
        ));
    }
    let failed = |error: std::io::Error| CommandFailure::unavailable(format!("{name}: {error}"));
    let found = (name, 0).to_socket_addrs().map_err(failed)?;
    let found = found.filter(|at| family == "any" || at.is_ipv4() == (family == "ipv4"));
    let mut found: Vec<String> = found.map(|at| at.ip().to_string()).collect();
    found.dedup();
    Ok(CommandOutput::Text(found.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_have_no_trailing_zeros() {
        for (number, places, want) in [
            (0.128_34, 4, "0.1283"),
            (0.0, 4, "0.0"),
            (0.018, 4, "0.018"),
            (62.66, 2, "62.66"),
            (10.0, 2, "10.0"),
        ] {
            assert_eq!(format_decimal(number, places), want);
        }
    }
}
