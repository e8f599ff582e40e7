//! `rabbitmq-plugins` commands. Leveret has no plugins: a feature is either built in or unsupported.
//!
//! Enabling a built-in plugin succeeds, so that images and operators that do so keep working. Enabling an unsupported one fails.

use serde_json::{Value, json};

use super::call::Invocation;
use super::inspect::local_node_name;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{CommandSpec, PLUGINS, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        PLUGINS,
        "list",
        "pattern?",
        "minimal verbose enabled implicitly-enabled",
        "Lists plugins",
        list,
    ),
    spec(
        PLUGINS,
        "enable",
        "plugin*",
        "all online offline",
        "Succeeds for built-in plugins, which are always enabled",
        enable,
    ),
    spec(
        PLUGINS,
        "disable",
        "plugin*",
        "all online offline",
        "Has no effect: to turn a built-in plugin off, disable its listener",
        disable,
    ),
    spec(
        PLUGINS,
        "set",
        "plugin*",
        "online offline",
        "Succeeds for built-in plugins, which are always enabled",
        enable,
    ),
    spec(
        PLUGINS,
        "is_enabled",
        "plugin+",
        "online offline",
        "Checks that plugins are enabled",
        is_enabled,
    ),
    spec(
        PLUGINS,
        "directories",
        "",
        "online offline",
        "Shows where RabbitMQ would keep plugins",
        directories,
    ),
];

/// The RabbitMQ plugins whose features are built in.
const BUILT_IN: [&str; 10] = [
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_prometheus",
    "rabbitmq_random_exchange",
    "rabbitmq_shovel",
    "rabbitmq_shovel_management",
    "rabbitmq_shovel_prometheus",
    "rabbitmq_web_dispatch",
];

/// Plugins that RabbitMQ deployments commonly enable. Enabling them succeeds and has no effect.
const IGNORED: [&str; 6] = [
    "rabbitmq_peer_discovery_common",
    "rabbitmq_peer_discovery_k8s",
    "rabbitmq_peer_discovery_aws",
    "rabbitmq_peer_discovery_consul",
    "rabbitmq_peer_discovery_etcd",
    "rabbitmq_sharding",
];

fn version(call: &Invocation) -> String {
    let own = || call.config.advertised("version");
    match call.client.is_listening() {
        true => call
            .about()
            .map_or_else(|_| own(), |about| about.version.clone()),
        false => own(),
    }
}

fn list(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let pattern = call.optional_arg("pattern").unwrap_or(".*");
    call.banner(format!("Listing plugins with pattern \"{pattern}\" ..."));
    let wanted = regex::Regex::new(pattern)
        .map_err(|error| CommandFailure::usage(format!("pattern: {error}")))?;
    let (running, version) = (call.client.is_listening(), version(call));
    let names: Vec<&str> = BUILT_IN
        .into_iter()
        .filter(|name| wanted.is_match(name))
        .collect();
    // All plugins count as explicitly enabled, so `-e` without `-E` lists none.
    let implicit_only = call.is_set("implicitly-enabled") && !call.is_set("enabled");
    let names = if implicit_only { Vec::new() } else { names };
    let shown: Vec<Value> = names
        .iter()
        .map(|name| {
            json!({
                "name": name,
                "version": version,
                "running_version": if running { json!(version) } else { Value::Null },
                "enabled": "enabled",
                "running": running,
            })
        })
        .collect();
    let format = if call.is_set("minimal") {
        "minimal"
    } else {
        "normal"
    };
    let value = json!({"status": if running { "running" } else { "node_down" }, "format": format, "plugins": shown});
    if call.is_set("minimal") {
        return Ok(CommandOutput::TextAndJson(names.join("\n"), value));
    }
    let status = match running {
        true => format!("* = running on {}", call.node()),
        false => "[failed to contact the node - status not shown]".to_owned(),
    };
    let mut text = format!(
        " Configured: E = explicitly enabled; e = implicitly enabled\n | Status: {status}\n |/\n"
    );
    let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    let mark = if running { '*' } else { ' ' };
    for name in &names {
        text += &format!("[E{mark}] {name:<width$} {version}\n");
    }
    Ok(CommandOutput::TextAndJson(text, value))
}

/// Fails for plugins that are neither built in nor ignored.
fn check_known(names: &[&str]) -> Result<(), CommandFailure> {
    let missing: Vec<&str> = names
        .iter()
        .copied()
        .filter(|name| !BUILT_IN.contains(name) && !IGNORED.contains(name))
        .collect();
    match missing.is_empty() {
        true => Ok(()),
        false => Err(CommandFailure::error(
            exit::SOFTWARE,
            format!("{{:plugins_not_found, [:{}]}}", missing.join(", :")),
        )),
    }
}

fn enable(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let names = call.repeated_arg("plugin");
    let all = call.is_set("all");
    if names.is_empty() && !all && call.name != "set" {
        return Err(CommandFailure::usage("not enough arguments."));
    }
    let node = call.node();
    let shown = if all {
        BUILT_IN.join("\n")
    } else {
        names.join("\n")
    };
    call.banner(format!("Enabling plugins on node {node}:\n{shown}"));
    check_known(&names)?;
    let lines: Vec<String> = BUILT_IN.iter().map(|name| format!("  {name}")).collect();
    let text = format!(
        "The following plugins have been configured:\n{}\nApplying plugin configuration to {node}...\nPlugin configuration unchanged.",
        lines.join("\n")
    );
    let value =
        json!({"mode": "online", "started": [], "stopped": [], "enabled": [], "set": BUILT_IN});
    Ok(CommandOutput::TextAndJson(text, value))
}

fn disable(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let names = call.repeated_arg("plugin");
    call.banner(format!(
        "Disabling plugins on node {}:\n{}",
        call.node(),
        names.join("\n")
    ));
    check_known(&names)?;
    let text =
        "Plugin configuration unchanged: to turn a built-in plugin off, disable its listener."
            .to_owned();
    Ok(CommandOutput::TextAndJson(
        text,
        json!({"mode": "online", "disabled": [], "set": BUILT_IN}),
    ))
}

fn is_enabled(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let names = call.repeated_arg("plugin");
    let node = call.node();
    call.banner(format!(
        "Asking node {node} if plugins {} are enabled...",
        names.join(", ")
    ));
    let off: Vec<&str> = names
        .iter()
        .copied()
        .filter(|name| !BUILT_IN.contains(name))
        .collect();
    if !off.is_empty() {
        let verb = if off.len() == 1 { "is" } else { "are" };
        let text = format!(
            "Plugin {} {verb} not enabled on node {node}. Enabled plugins and dependencies: {}",
            off.join(", "),
            BUILT_IN.join(", ")
        );
        return Err(CommandFailure::error(exit::UNAVAILABLE, text));
    }
    if !call.is_set("offline") {
        local_node_name(call)?;
    }
    let verb = if names.len() == 1 {
        "Plugin"
    } else {
        "Plugins"
    };
    let is = if names.len() == 1 { "is" } else { "are" };
    Ok(CommandOutput::Text(format!(
        "{verb} {} {is} enabled on node {node}",
        names.join(", ")
    )))
}

fn directories(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Listing plugin directories used by node {}",
        call.node()
    ));
    Ok(CommandOutput::Text(
        "Plugin archives directory: (none: plugins are built in)\n\
         Plugin expansion directory: (none)\nEnabled plugins file: /etc/rabbitmq/enabled_plugins"
            .to_owned(),
    ))
}
