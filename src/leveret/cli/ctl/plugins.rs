//! `rabbitmq-plugins` commands. Leveret has no plugins: a feature is either built in or unsupported.
//!
//! Only listeners depend on the enabled plugins file, so a command writes that file only to switch one of them.

use leveret::config::environment::plugins::{
    EnabledPlugins, LISTENER_PLUGINS, is_built_in, starts,
};
use leveret_api_types::rabbitmq::{
    BUILT_IN_PLUGINS, EVENT_PLUGIN, PluginListener, TOLERATED_PLUGINS, TRUST_STORE_PLUGIN,
};
use leveret_api_types::rows::NodeRow;
use serde_json::json;

use super::call::Invocation;
use super::client::api_path;
use super::erlang;
use super::inspect::{local_node_name, rabbitmq_version};
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{CommandSpec, PLUGINS, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(PLUGINS, "list", "Lists plugins", list)
        .args("pattern?")
        .options("minimal verbose enabled implicitly-enabled"),
    spec(
        PLUGINS,
        "enable",
        "Enables built-in plugins; the HTTP API and metrics listeners start when the node restarts",
        change,
    )
    .args("plugin*")
    .options("all online offline"),
    spec(
        PLUGINS,
        "disable",
        "Disables listeners; the HTTP API and metrics listeners stop when the node restarts",
        change,
    )
    .args("plugin*")
    .options("all online offline"),
    spec(
        PLUGINS,
        "set",
        "Enables the given built-in plugins, and disables the listeners of the others",
        change,
    )
    .args("plugin*")
    .options("online offline"),
    spec(
        PLUGINS,
        "is_enabled",
        "Checks that plugins are enabled",
        is_enabled,
    )
    .args("plugin+")
    .options("online offline"),
    spec(
        PLUGINS,
        "directories",
        "Shows where RabbitMQ would keep plugins",
        directories,
    )
    .options("online offline"),
];

/// Returns the built-in plugins that the node is running, or `None` if it is not serving.
fn running_plugins(call: &Invocation) -> Option<Vec<String>> {
    let path = api_path(&["nodes", &local_node_name(call).ok()?]);
    Some(call.get_as::<NodeRow>(&path).ok()?.report.enabled_plugins)
}

/// Checks `--online` and `--offline`. With `--online`, or by default if `online_by_default`, the node must be reachable.
fn check_mode(call: &Invocation, online_by_default: bool) -> Result<(), CommandFailure> {
    match (call.is_set("online"), call.is_set("offline")) {
        (true, true) => Err(CommandFailure::usage("Cannot set both online and offline")),
        (online, false) if online || online_by_default => {
            call.about().and_then(|_| call.check_node())
        }
        _ => Ok(()),
    }
}

fn list(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let pattern = call.optional_arg("pattern").unwrap_or(".*");
    let wanted = regex::Regex::new(pattern)
        .map_err(|error| CommandFailure::usage(format!("pattern: {error}")))?;
    let format = match (call.is_set("minimal"), call.is_set("verbose")) {
        (true, true) => return Err(CommandFailure::usage("Cannot set both verbose and minimal")),
        (true, false) => "minimal",
        (false, true) => "verbose",
        (false, false) => "normal",
    };
    call.banner(format!("Listing plugins with pattern \"{pattern}\" ..."));
    let (running, version) = (running_plugins(call), rabbitmq_version(call));
    let enabled = current_plugins(call, running.as_deref()).enabled();
    // Every enabled plugin counts as explicitly enabled, so `-e` lists the same ones as `-E`.
    let only_enabled = call.is_set("enabled") || call.is_set("implicitly-enabled");
    let names = BUILT_IN_PLUGINS.iter().map(|(name, _)| *name);
    let names: Vec<&str> = names
        .filter(|name| wanted.is_match(name) && (!only_enabled || enabled.contains(name)))
        .collect();
    let status = match running {
        Some(_) => format!("* = running on {}", call.node()),
        None => format!("[failed to contact {} - status not shown]", call.node()),
    };
    let mut text = format!(
        " Configured: E = explicitly enabled; e = implicitly enabled\n | Status: {status}\n |/\n"
    );
    let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    let mut rows = Vec::new();
    for name in &names {
        let is_enabled = enabled.contains(name);
        let is_running = running.iter().flatten().any(|one| one == name);
        let marks = [
            if is_enabled { 'E' } else { ' ' },
            if is_running { '*' } else { ' ' },
        ];
        let marks = String::from_iter(marks);
        text += &match format {
            "verbose" => format!(
                "[{marks}] {name}\n     Version:     \t{version}\n     Description: \tBuilt into Leveret\n"
            ),
            _ => format!("[{marks}] {name:<width$} {version}\n"),
        };
        rows.push(json!({
            "name": name,
            "version": version,
            "running_version": is_running.then_some(&version),
            "enabled": if is_enabled { "enabled" } else { "not_enabled" },
            "running": is_running,
        }));
    }
    if format == "minimal" {
        text = names.join("\n");
    }
    let status = if running.is_some() {
        "running"
    } else {
        "node_down"
    };
    Ok(CommandOutput::TextAndJson(
        text,
        json!({"status": status, "format": format, "plugins": rows}),
    ))
}

/// Returns the plugins that the command names. Unsupported ones cause a warning or an error.
fn named_plugins(call: &Invocation) -> Result<Vec<&str>, CommandFailure> {
    let mut names = call.repeated_arg("plugin");
    match (call.is_set("all"), names.is_empty()) {
        (true, true) => {
            // The trust store would lock out the clients that have no certificate.
            let all = BUILT_IN_PLUGINS.iter().map(|(name, _)| *name);
            return Ok(all.filter(|name| *name != TRUST_STORE_PLUGIN).collect());
        }
        (true, false) => {
            return Err(CommandFailure::usage(
                "Cannot set both --all and a list of plugins",
            ));
        }
        (false, true) if call.name != "set" => {
            return Err(CommandFailure::usage("not enough arguments."));
        }
        (false, _) => {}
    }
    let unsupported = names.iter().copied().filter(|name| !is_built_in(name));
    let (tolerated, missing): (Vec<&str>, Vec<&str>) =
        unsupported.partition(|name| TOLERATED_PLUGINS.contains(name));
    if !missing.is_empty() {
        let text = format!("{{:plugins_not_found, [:{}]}}", missing.join(", :"));
        return Err(CommandFailure::error(exit::SOFTWARE, text));
    }
    for name in tolerated {
        call.warn_no_effect(name, "Leveret does not support this plugin");
    }
    names.retain(|name| is_built_in(name));
    Ok(names)
}

fn default_list() -> Vec<String> {
    LISTENER_PLUGINS.map(|(_, name)| name.to_owned()).to_vec()
}

/// Returns the plugins among `names` that a running node can start and stop.
fn protocol_plugins<'a>(names: impl Iterator<Item = &'a str> + Clone) -> Vec<&'static str> {
    let protocols = PluginListener::ALL
        .into_iter()
        .filter(|listener| !listener.is_default());
    protocols
        .map(PluginListener::plugin)
        .filter(|plugin| names.clone().any(|name| name == *plugin))
        .collect()
}

/// Returns the enabled plugins. Without a list, these include the protocols that the running node's configuration enables.
fn current_plugins(call: &Invocation, running: Option<&[String]>) -> EnabledPlugins {
    let (mut current, running) = (call.plugins.clone(), running.unwrap_or_default());
    let protocols = protocol_plugins(running.iter().map(String::as_str));
    if current.listed.is_none() && !current.from_variable && !protocols.is_empty() {
        current.listed = Some(
            default_list()
                .into_iter()
                .chain(protocols.into_iter().map(str::to_owned))
                .collect(),
        );
    }
    current
}

/// Returns the list that results from `enable`, `disable` or `set`.
fn changed_list(call: &Invocation, current: &EnabledPlugins, names: &[&str]) -> Vec<String> {
    let mut list = current.listed.clone().unwrap_or_else(default_list);
    if call.name == "disable" {
        // As in RabbitMQ, disabling a plugin also disables those that depend on it.
        let loses_listener = |plugin: &str| {
            let mut listeners = PluginListener::ALL.into_iter();
            listeners.any(|listener| names.contains(&listener.plugin()) && starts(plugin, listener))
        };
        list.retain(|plugin| !names.contains(&plugin.as_str()) && !loses_listener(plugin));
        return list;
    }
    if call.name == "set" {
        list.clear();
    }
    list.extend(names.iter().map(|name| (*name).to_owned()));
    list.sort();
    list.dedup();
    list
}

/// Stores a list that starts or stops a listener. Returns the plugins that are configured afterwards.
fn store(
    call: &Invocation,
    wanted: EnabledPlugins,
    changes_protocols: bool,
) -> Result<EnabledPlugins, CommandFailure> {
    let file = wanted.file.display();
    if wanted.from_variable {
        call.warn_no_effect(
            call.name,
            "RABBITMQ_ENABLED_PLUGINS overrides the enabled plugins file",
        );
        return Ok(call.plugins.clone());
    }
    // The default file applies to every node on this host, so it is created only to switch a protocol.
    if call.plugins.listed.is_none() && !wanted.file_is_specified && !changes_protocols {
        let reason = format!("all built-in plugins are enabled while {file} does not exist");
        call.warn_no_effect(call.name, &reason);
        return Ok(call.plugins.clone());
    }
    let atoms: Vec<String> = wanted
        .listed
        .iter()
        .flatten()
        .map(|name| erlang::atom(name))
        .collect();
    // The file is written in place, because it may be a mount point.
    let written = std::fs::write(&wanted.file, format!("[{}].\n", atoms.join(",")));
    written.map_err(|error| {
        CommandFailure::error(
            exit::SOFTWARE,
            format!(
                "cannot write {file}: {error}; RABBITMQ_ENABLED_PLUGINS_FILE selects another file"
            ),
        )
    })?;
    Ok(wanted)
}

/// Runs `enable`, `disable` or `set`.
fn change(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    check_mode(call, false)?;
    let (names, node) = (named_plugins(call)?, call.node());
    let verb = if call.name == "disable" {
        "Disabling"
    } else {
        "Enabling"
    };
    call.banner(format!(
        "{verb} plugins on node {node}:\n{}",
        names.join("\n")
    ));
    let running = running_plugins(call).filter(|_| !call.is_set("offline"));
    let current = current_plugins(call, running.as_deref());
    let wanted = EnabledPlugins {
        listed: Some(changed_list(call, &current, &names)),
        ..call.plugins.clone()
    };
    let (before, wanted_names) = (current.enabled(), wanted.enabled());
    let protocols = |names: &[&str]| protocol_plugins(names.iter().copied());
    if call.name == "disable" {
        for name in names
            .iter()
            .filter(|name| wanted_names.contains(name) && **name != EVENT_PLUGIN)
        {
            call.warn_no_effect(&format!("disabling {name}"), "its features are built in");
        }
    }
    // The event exchange is part of the cluster's definitions. A node that is not running reads the file when it starts.
    let mut must_store = false;
    if names.contains(&EVENT_PLUGIN) && !call.is_set("all") {
        let is_online = running.is_some();
        if is_online {
            call.send(
                if call.name == "disable" {
                    "DELETE"
                } else {
                    "PUT"
                },
                "/api/leveret/event-exchange",
                None,
            )?;
        }
        must_store = !is_online || call.plugins.listed.is_some();
    }
    let after = match wanted_names == before && !must_store {
        true => wanted_names,
        false => store(call, wanted, protocols(&wanted_names) != protocols(&before))?.enabled(),
    };
    let only_in = |one: &[&'static str], other: &[&str]| -> Vec<&'static str> {
        one.iter()
            .copied()
            .filter(|name| !other.contains(name))
            .collect()
    };
    let (mut started, mut stopped) = (Vec::new(), Vec::new());
    if let Some(running) = &running {
        let (running, wanted) = (
            protocol_plugins(running.iter().map(String::as_str)),
            protocols(&after),
        );
        (started, stopped) = (only_in(&wanted, &running), only_in(&running, &wanted));
        if running != wanted {
            call.send_process_command("apply_plugins", "")?;
        }
    }
    let (enabled, disabled) = (only_in(&after, &before), only_in(&before, &after));
    let needs_restart = enabled
        .iter()
        .chain(&disabled)
        .any(|name| running.is_none() || protocols(&[name]).is_empty());
    let (mode, result) = match (needs_restart, started.len(), stopped.len()) {
        (true, ..) => (
            "offline",
            "Offline change; changes will take effect at broker restart.".to_owned(),
        ),
        (_, 0, 0) => (
            if call.is_set("offline") {
                "offline"
            } else {
                "online"
            },
            "Plugin configuration unchanged.".to_owned(),
        ),
        (_, started, 0) => ("online", format!("started {started} plugins.")),
        (_, 0, stopped) => ("online", format!("stopped {stopped} plugins.")),
        (_, started, stopped) => (
            "online",
            format!("stopped {stopped} plugins and started {started} plugins."),
        ),
    };
    let text = format!(
        "The following plugins have been configured:\n  {}\nApplying plugin configuration to {node}...\n{result}",
        after.join("\n  ")
    );
    let value = json!({
        "mode": mode,
        "started": started,
        "stopped": stopped,
        "enabled": enabled,
        "disabled": disabled,
        "set": after,
    });
    Ok(CommandOutput::TextAndJson(text, value))
}

fn is_enabled(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (names, node) = (call.repeated_arg("plugin"), call.node());
    call.banner(format!(
        "Asking node {node} if plugins {} are enabled...",
        names.join(", ")
    ));
    check_mode(call, true)?;
    let running = if call.is_set("offline") {
        None
    } else {
        running_plugins(call)
    };
    let enabled = running.unwrap_or_else(|| {
        call.plugins
            .enabled()
            .into_iter()
            .map(str::to_owned)
            .collect()
    });
    let off: Vec<&str> = names
        .iter()
        .copied()
        .filter(|name| !enabled.iter().any(|one| one == name))
        .collect();
    let subject = |names: &[&str]| match names {
        [name] => format!("Plugin {name} is"),
        _ => format!("Plugins {} are", names.join(", ")),
    };
    if off.is_empty() {
        return Ok(CommandOutput::Text(format!(
            "{} enabled on node {node}",
            subject(&names)
        )));
    }
    let text = format!(
        "{} not enabled on node {node}. Enabled plugins and dependencies: {}",
        subject(&off),
        enabled.join(", ")
    );
    Err(CommandFailure::unavailable(text))
}

fn directories(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    check_mode(call, false)?;
    call.banner(format!(
        "Listing plugin directories used by node {}",
        call.node()
    ));
    Ok(CommandOutput::Text(format!(
        "Plugin archives directory: (none: plugins are built in)\nPlugin expansion directory: (none)\nEnabled plugins file: {}",
        call.plugins.file.display()
    )))
}
