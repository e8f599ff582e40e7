//! `rabbitmq-plugins` commands. Leveret has no plugins: a feature is either built in or unsupported.
//!
//! Only the management and metrics listeners depend on the enabled plugins file, so a command writes that file only to switch one of them.

use leveret::config::environment::plugins::{
    EnabledPlugins, LISTENER_PLUGINS, is_built_in, listener_of,
};
use leveret_api_types::rabbitmq::{BUILT_IN_PLUGINS, EVENT_PLUGIN, TOLERATED_PLUGINS};
use serde_json::{Value, json};

use super::call::Invocation;
use super::client::{api_path, decode};
use super::erlang;
use super::inspect::{local_node_name, rabbitmq_version};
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
        "Enables built-in plugins; a listener starts when the node restarts",
        change,
    ),
    spec(
        PLUGINS,
        "disable",
        "plugin*",
        "all online offline",
        "Disables the management or Prometheus listener when the node restarts",
        change,
    ),
    spec(
        PLUGINS,
        "set",
        "plugin*",
        "online offline",
        "Enables the given built-in plugins, and disables the listeners of the others",
        change,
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

/// Returns the built-in plugins that the node is running, or `None` if it is not serving.
fn running_plugins(call: &Invocation) -> Option<Vec<String>> {
    let node = call
        .get(&api_path(&["nodes", &local_node_name(call).ok()?]))
        .ok()?;
    decode(&node["enabled_plugins"]).ok()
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
    let (enabled, running, version) = (
        call.plugins.enabled(),
        running_plugins(call),
        rabbitmq_version(call),
    );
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
        (true, true) => return Ok(BUILT_IN_PLUGINS.iter().map(|(name, _)| *name).collect()),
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

/// Returns the list that results from `enable`, `disable` or `set`.
fn changed_list(call: &Invocation, names: &[&str]) -> Vec<String> {
    let everything = || LISTENER_PLUGINS.map(|(_, name)| name.to_owned()).to_vec();
    let mut list = call.plugins.listed.clone().unwrap_or_else(everything);
    if call.name == "disable" {
        // As in RabbitMQ, disabling a plugin also disables those that depend on it.
        let loses_listener = |plugin: &str| {
            let mut providers = LISTENER_PLUGINS.iter();
            providers.any(|(listener, provider)| {
                names.contains(provider) && listener_of(plugin) == Some(*listener)
            })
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
fn store(call: &Invocation, wanted: EnabledPlugins) -> Result<EnabledPlugins, CommandFailure> {
    let file = wanted.file.display();
    if wanted.from_variable {
        call.warn_no_effect(
            call.name,
            "RABBITMQ_ENABLED_PLUGINS overrides the enabled plugins file",
        );
        return Ok(call.plugins.clone());
    }
    // The default file applies to every node on this host, so it is never created implicitly.
    if call.plugins.listed.is_none() && !wanted.file_is_specified {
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
        CommandFailure::error(exit::SOFTWARE, format!("cannot write {file}: {error}"))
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
    let wanted = EnabledPlugins {
        listed: Some(changed_list(call, &names)),
        ..call.plugins.clone()
    };
    let (before, wanted_names) = (call.plugins.enabled(), wanted.enabled());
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
        let is_online = !call.is_set("offline") && running_plugins(call).is_some();
        if is_online {
            call.change(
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
        false => store(call, wanted)?.enabled(),
    };
    let (mode, result) = match after == before {
        true if call.is_set("offline") => ("offline", "Plugin configuration unchanged."),
        true => ("online", "Plugin configuration unchanged."),
        false => (
            "offline",
            "Offline change; changes will take effect at broker restart.",
        ),
    };
    let text = format!(
        "The following plugins have been configured:\n  {}\nApplying plugin configuration to {node}...\n{result}",
        after.join("\n  ")
    );
    let only_in = |one: &[&str], other: &[&str]| -> Value {
        one.iter()
            .copied()
            .filter(|name| !other.contains(name))
            .collect()
    };
    let value = json!({
        "mode": mode,
        "started": [],
        "stopped": [],
        "enabled": only_in(&after, &before),
        "disabled": only_in(&before, &after),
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
    Err(CommandFailure::error(exit::UNAVAILABLE, text))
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
