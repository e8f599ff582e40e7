//! The options and commands of RabbitMQ's tools that have no effect or are not supported. Each one says so when it is used.

use super::call::Invocation;
use super::output::{CommandFailure, CommandOutput, OutputFormat, exit};
use super::spec::{BOTH, CTL, CommandSpec, DIAG, QUEUES, STREAMS, spec};

/// The description of a command without effect starts with this, followed by the reason.
const NO_EFFECT: &str = "Has no effect: ";
/// The description of an unsupported command starts with this, followed by the reason.
const UNSUPPORTED: &str = "Not supported: ";

/// Global options without effect: the name, whether the option takes a value, and the reason.
pub const GLOBAL_OPTIONS: [(&str, bool, &str); 7] = [
    ("longnames", false, "node names are used as given"),
    (
        "erlang-cookie",
        true,
        "the permissions of the control socket decide who may run commands",
    ),
    ("print-stacktrace", false, "errors have no stack trace"),
    ("script-name", true, "the program's name selects the tool"),
    ("rabbitmq-home", true, "Leveret is one binary"),
    ("plugins-dir", true, "plugins are built in"),
    ("aliases-file", true, "command aliases are not supported"),
];

/// Options of single commands without effect: the command, the option and the reason.
pub const COMMAND_OPTIONS: [(&str, &str, &str); 9] = [
    (
        "delete_queue",
        "force",
        "queues have no protection from deletion to override",
    ),
    (
        "delete_shovel",
        "force",
        "shovels have no protection from deletion to override",
    ),
    (
        "import_definitions",
        "skip-if-unchanged",
        "definitions are always imported",
    ),
    ("join_cluster", "ram", "every node keeps its data on disk"),
    (
        "list_feature_flags",
        "detailed",
        "name the columns to show instead",
    ),
    (
        "list_node_auth_attempt_stats",
        "by-source",
        "attempts are counted only by protocol",
    ),
    (
        "list_unresponsive_queues",
        "all",
        "only unresponsive queues are listed",
    ),
    (
        "list_unresponsive_queues",
        "queue-timeout",
        "a queue is unresponsive if its broker set has no leader",
    ),
    (
        "stream_status",
        "tracking",
        "list_stream_tracking shows the stored offsets",
    ),
];

const NO_ERLANG: &str = "Not supported: Leveret has no Erlang runtime";
const NO_SOURCES: &str =
    "Not supported: authentication attempts are counted only by protocol, until the node restarts";
const NO_NAMES: &str = "Not supported: remove the node with forget_cluster_node, and join it again";
const NO_PLACEMENT: &str =
    "Not supported: streams share the replicas of their broker set; see `leveret cluster`";
const NO_MIRRORS: &str =
    "Not supported: policies may keep their mirroring keys; list_policies shows them";
const COMPACTED: &str = "Has no effect: logs are compacted automatically";

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        BOTH,
        "activate_free_disk_space_monitoring",
        "Has no effect: free disk space is always monitored",
        no_op,
    )
    .options("unit="),
    spec(
        CTL,
        "reconcile_vhosts",
        "Has no effect: every vhost always runs on every node",
        no_op,
    ),
    spec(QUEUES, "force_checkpoint", COMPACTED, no_op)
        .options("vhost-pattern= queue-pattern= errors-only"),
    spec(QUEUES | DIAG, "reclaim_quorum_memory", COMPACTED, no_op).args("queue"),
    refused(
        BOTH,
        "deactivate_free_disk_space_monitoring",
        "Not supported: use set_disk_free_limit",
    )
    .options("unit="),
    refused(CTL, "exec", NO_ERLANG).options("offline"),
    refused(
        CTL,
        "force_standalone_khepri_boot",
        "Not supported: use `leveret cluster recover`",
    ),
    refused(
        CTL,
        "remove_classic_queue_mirroring_from_policies",
        NO_MIRRORS,
    ),
    refused(CTL, "rename_cluster_node", NO_NAMES),
    refused(CTL, "update_cluster_nodes", NO_NAMES),
    refused(BOTH, "schema_info", NO_ERLANG),
    refused(DIAG, "command_line_arguments", NO_ERLANG),
    refused(
        DIAG,
        "consume_event_stream",
        "Not supported: use log_tail_stream, which includes the audit log",
    )
    .options("duration= pattern="),
    refused(DIAG, "disable_auth_attempt_source_tracking", NO_SOURCES),
    refused(DIAG, "enable_auth_attempt_source_tracking", NO_SOURCES),
    refused(DIAG, "reset_node_auth_attempt_metrics", NO_SOURCES),
    refused(DIAG, "erlang_cookie_hash", NO_ERLANG),
    refused(DIAG, "erlang_cookie_sources", NO_ERLANG),
    refused(
        DIAG,
        "list_network_interfaces",
        "Not supported: use the operating system's tools",
    )
    .options("offline"),
    refused(DIAG, "maybe_stuck", NO_ERLANG),
    refused(DIAG, "observer", NO_ERLANG).options("interval="),
    refused(DIAG, "remote_shell", NO_ERLANG),
    refused(
        DIAG,
        "resolver_info",
        "Not supported: Leveret uses the operating system's resolver",
    )
    .options("offline"),
    refused(DIAG, "runtime_thread_stats", NO_ERLANG).options("sample-interval="),
    refused(
        DIAG | QUEUES,
        "list_policies_with_classic_queue_mirroring",
        NO_MIRRORS,
    ),
    refused(
        DIAG | QUEUES,
        "list_operator_policies_with_classic_queue_mirroring",
        NO_MIRRORS,
    ),
    refused(DIAG | STREAMS, "coordinator_status", NO_PLACEMENT),
    refused(STREAMS, "grow", NO_PLACEMENT).options("vhost-pattern= queue-pattern= errors-only"),
    refused(STREAMS, "shrink", NO_PLACEMENT).options("errors-only"),
    refused(
        STREAMS,
        "activate_stream_consumer",
        "Not supported: a group always activates its next consumer by itself",
    )
    .options("stream= reference="),
    refused(STREAMS, "restart_stream", NO_PLACEMENT).options("preferred-leader-node="),
];

const fn refused(tools: u8, name: &'static str, about: &'static str) -> CommandSpec {
    spec(tools, name, about, refuse).args("argument*")
}

fn refuse(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let spec = super::table::find(call.tool, call.name);
    let reason = spec.map_or("", |spec| spec.about.trim_start_matches(UNSUPPORTED));
    Err(CommandFailure::error(
        exit::SOFTWARE,
        format!("{} is not supported: {reason}", call.name),
    ))
}

/// Runs a command that has no effect, but still requires a reachable node.
pub fn no_op(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.about()?;
    Ok(CommandOutput::Nothing)
}

/// Returns the help text of an option without effect.
pub fn help(reason: &str) -> String {
    format!("{NO_EFFECT}{reason}")
}

/// Warns about each part of the command line that has no effect.
pub fn warn(call: &Invocation, spec: &CommandSpec) {
    if let Some(reason) = spec.about.strip_prefix(NO_EFFECT) {
        call.warn_no_effect(spec.name, reason);
    }
    let global = GLOBAL_OPTIONS
        .iter()
        .map(|(option, _, reason)| (option, reason));
    let own = COMMAND_OPTIONS
        .iter()
        .filter(|(command, ..)| *command == spec.name);
    for (option, reason) in global.chain(own.map(|(_, option, reason)| (option, reason))) {
        if call.is_set(option) || call.optional_arg(option).is_some() {
            call.warn_no_effect(&format!("--{option}"), reason);
        }
    }
    let formatter = call
        .optional_arg("formatter")
        .filter(|name| *name != "table");
    if let Some(name) =
        formatter.filter(|name| OutputFormat::from_name(name) == OutputFormat::Table)
    {
        let reason = "the formats are table, csv, json, json_stream, pretty_table and erlang";
        call.warn_no_effect(&format!("--formatter {name}"), reason);
    }
    match call.optional_arg("printer") {
        Some("file") => {}
        Some(name) if !matches!(name, "stdio" | "std_io") => {
            call.warn_no_effect(
                &format!("--printer {name}"),
                "the printers are stdio and file",
            );
        }
        _ if call.optional_arg("file").is_some() => {
            call.warn_no_effect("--file", "it needs --printer file")
        }
        _ => {}
    }
}
