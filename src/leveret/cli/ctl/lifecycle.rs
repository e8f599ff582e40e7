//! Commands that start, stop and wait for a node, change its cluster membership, and control maintenance mode.

use std::time::Duration;

use leveret::config::value;
use leveret_api_types::control::ForgetRequest;
use serde_json::json;

use super::call::{Invocation, POLL_PAUSE, failure_reason};
use super::checks::{is_single_node, warn_of_loss};
use super::listing::running_nodes;
use super::no_effect::no_op;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{CTL, CommandSpec, DIAG, UPGRADE, spec};
use super::startup::STARTUP_TIMEOUT_S;

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL,
        "stop",
        "Stops the node and waits for its process to exit",
        stop,
    )
    .args("pidfile?")
    .options("idempotent"),
    spec(
        CTL,
        "shutdown",
        "Stops the node and waits for its process to exit",
        stop,
    )
    .options("wait no-wait"),
    spec(
        CTL,
        "stop_app",
        "Stops the broker, leaving its process running",
        stop_app,
    ),
    spec(
        CTL,
        "start_app",
        "Starts the broker again after stop_app",
        start_app,
    ),
    spec(
        CTL,
        "reset",
        "Deletes all data of the node; requires stop_app first",
        reset,
    ),
    spec(
        CTL,
        "force_reset",
        "Like reset, even if the other nodes cannot remove this one",
        reset,
    ),
    spec(
        CTL,
        "join_cluster",
        "Gives up the node's definitions, and joins the given node's cluster; after stop_app, at the next start_app",
        join_cluster,
    )
    .args("member")
    .options("disc ram"),
    spec(
        CTL,
        "forget_cluster_node",
        "Removes a node from the cluster",
        forget_cluster_node,
    )
    .args("member")
    .options("offline"),
    spec(
        CTL,
        "force_boot",
        "Not supported: a node always needs quorum",
        force_boot,
    ),
    spec(
        CTL,
        "change_cluster_node_type",
        "Has no effect: every node keeps its data on disk",
        change_type,
    )
    .args("type"),
    spec(
        CTL,
        "await_online_nodes",
        "Waits until the given number of nodes is online",
        await_online_nodes,
    )
    .args("count"),
    spec(CTL, "set_log_level", "Sets the log level", set_log_level).args("log_level"),
    spec(
        CTL,
        "force_gc",
        "Has no effect: there is no garbage collector",
        no_op,
    ),
    spec(
        CTL,
        "hipe_compile",
        "Has no effect: there is no Erlang code to compile",
        no_op,
    )
    .args("directory?"),
    spec(
        CTL,
        "set_vm_memory_high_watermark",
        "Sets the memory alarm threshold, as a fraction of memory or as `absolute` bytes",
        set_memory_high_watermark,
    )
    .args("fraction value?"),
    spec(
        CTL,
        "set_disk_free_limit",
        "Sets the free disk space limit, in bytes or as a `mem_relative` multiple of memory",
        set_disk_free_limit,
    )
    .args("limit value?"),
    spec(
        CTL,
        "sync_queue",
        "Has no effect: there are no mirrored queues",
        no_op,
    )
    .args("queue"),
    spec(
        CTL,
        "cancel_sync_queue",
        "Has no effect: there are no mirrored queues",
        no_op,
    )
    .args("queue"),
    spec(
        UPGRADE,
        "drain",
        "Puts the node into maintenance mode, in which it has no clients and leads no queues",
        drain,
    ),
    spec(
        UPGRADE,
        "revive",
        "Takes the node out of maintenance mode",
        revive,
    ),
    spec(
        UPGRADE,
        "post_upgrade",
        "Has no effect: no steps are needed after an upgrade",
        post_upgrade,
    ),
    spec(
        UPGRADE,
        "await_online_quorum_plus_one",
        "Waits until the node can stop without any queue losing quorum, and says what it waits for",
        await_quorum,
    ),
    spec(
        UPGRADE,
        "await_online_synchronized_mirror",
        "Has no effect: there are no mirrored queues",
        await_mirror,
    ),
    spec(
        CTL | DIAG,
        "suspend_listeners",
        "Stops accepting client connections; existing ones stay open",
        suspend_listeners,
    ),
    spec(
        CTL | DIAG,
        "resume_listeners",
        "Resumes accepting client connections",
        resume_listeners,
    ),
];

/// Default time to wait for the process to exit after a stop command, in seconds.
const EXIT_TIMEOUT_S: u64 = 90;

/// Whether a process with this ID is running.
pub fn is_alive(pid: u64) -> bool {
    if !cfg!(target_os = "linux") {
        // Without /proc, ask `ps`. It prints nothing for an unknown process, and `Z` for a zombie.
        let mut ps = std::process::Command::new("ps");
        let state = ps.args(["-o", "stat=", "-p", &pid.to_string()]).output();
        return state.is_ok_and(|state| {
            state
                .stdout
                .trim_ascii()
                .first()
                .is_some_and(|first| *first != b'Z')
        });
    }
    // A zombie process has exited, although its parent has not reaped it yet.
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !status.contains("State:\tZ") && !status.contains("State:\tX"))
}

fn stop(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    if call.is_set("idempotent") && !call.client.is_listening() {
        return Ok(CommandOutput::Text(format!(
            "Node {node} is no longer running"
        )));
    }
    let shutdown = call.name == "shutdown";
    if !shutdown {
        call.banner(format!("Stopping and halting node {node} ..."));
    }
    call.check_node()?;
    let pid = u64::from(call.about()?.pid);
    if shutdown {
        call.banner(format!(
            "Shutting down RabbitMQ node {node} running at PID {pid}"
        ));
    }
    call.send_process_command("stop", "")?;
    if call.is_set("no-wait") {
        return Ok(CommandOutput::Nothing);
    }
    if shutdown {
        call.banner(format!("Waiting for PID {pid} to terminate"));
    }
    let limit = Duration::from_secs(call.wait_seconds(EXIT_TIMEOUT_S));
    match call.poll(limit, POLL_PAUSE, || Ok(!is_alive(pid)))? {
        true if shutdown => Ok(CommandOutput::Text(format!(
            "RabbitMQ node {node} running at PID {pid} successfully shut down"
        ))),
        true => Ok(CommandOutput::Nothing),
        false => Err(CommandFailure::error(
            exit::TEMPORARY,
            format!("process {pid} has not exited yet"),
        )),
    }
}

/// Sends a command to the process of the target node, which must be the local one.
pub fn command_process(
    call: &Invocation,
    verb: &str,
    body: &str,
) -> Result<CommandOutput, CommandFailure> {
    call.check_node()?;
    call.send_process_command(verb, body)?;
    Ok(CommandOutput::Nothing)
}

fn stop_app(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Stopping rabbit application on node {} ...",
        call.node()
    ));
    command_process(call, "stop_app", "")
}

fn start_app(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!("Starting node {} ...", call.node()));
    command_process(call, "start_app", "")
}

fn reset(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let how = if call.name == "reset" {
        "Resetting"
    } else {
        "Forcefully resetting"
    };
    call.banner(format!("{how} node {} ...", call.node()));
    command_process(call, call.name, "")
}

fn join_cluster(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (node, target) = (call.node(), call.arg("member"));
    call.banner(format!("Clustering node {node} with {target}"));
    command_process(call, "join", target)
}

fn forget_cluster_node(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let member = call.arg("member");
    if call.is_set("offline") {
        return Err(CommandFailure::error(
            exit::SOFTWARE,
            "--offline is not supported; run the command without it on a running member",
        ));
    }
    call.banner(format!("Removing node {member} from the cluster"));
    call.send(
        "POST",
        "/control/members/forget",
        Some(&json!(ForgetRequest {
            node: member.to_owned()
        })),
    )?;
    Ok(CommandOutput::Nothing)
}

fn force_boot(_: &Invocation) -> Result<CommandOutput, CommandFailure> {
    Err(CommandFailure::error(
        exit::SOFTWARE,
        "a node starts without its peers, but always needs quorum to serve clients; after a permanent loss, see `leveret cluster recover`",
    ))
}

fn change_type(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    match call.arg("type") {
        "disc" | "disk" => Ok(CommandOutput::Nothing),
        _ => Err(CommandFailure::error(
            exit::SOFTWARE,
            "every node keeps its data on disk",
        )),
    }
}

fn await_online_nodes(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let count: usize = call
        .arg("count")
        .parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(|| CommandFailure::usage("count must be a positive number"))?;
    let seconds = call.wait_seconds(STARTUP_TIMEOUT_S);
    call.banner(format!(
        "Will wait for at least {count} nodes to join the cluster of {}. Timeout: {seconds} seconds.",
        call.node()
    ));
    call.about()?;
    let online = || Ok(running_nodes(call).is_ok_and(|nodes| nodes.len() >= count));
    match call.poll(Duration::from_secs(seconds), POLL_PAUSE, online)? {
        true => Ok(CommandOutput::Nothing),
        false => Err(CommandFailure::error(
            exit::TEMPORARY,
            format!(
                "Error: operation await_online_nodes on node {} timed out",
                call.node()
            ),
        )),
    }
}

fn set_log_level(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let level = call.arg("log_level");
    call.banner(format!("Setting log level to \"{level}\" ..."));
    if !matches!(
        level,
        "debug" | "info" | "notice" | "warning" | "error" | "critical" | "none"
    ) {
        return Err(CommandFailure::usage(format!(
            "level {level} is not supported. Try one of debug, info, notice, warning, error, critical, none"
        )));
    }
    command_process(call, "log_level", level)
}

fn set_memory_high_watermark(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (fraction, value) = (call.arg("fraction"), call.optional_arg("value"));
    let (threshold, shown) = match (fraction, value) {
        ("absolute", None) => return Err(CommandFailure::usage("not enough arguments.")),
        ("absolute", Some(size)) => {
            let bytes = value::bytes(size).map_err(|_| bad_argument(": Invalid units"))?;
            (format!("absolute {bytes}"), format!("{bytes} bytes"))
        }
        (_, Some(_)) => return Err(CommandFailure::usage("too many arguments.")),
        (fraction, None) => {
            let relative: f64 = fraction.parse().map_err(|_| bad_argument(""))?;
            if !(0.0..=1.0).contains(&relative) {
                let detail = ": The threshold should be a fraction between 0.0 and 1.0";
                return Err(bad_argument(detail));
            }
            (format!("relative {relative}"), relative.to_string())
        }
    };
    call.check_node()?;
    call.banner(format!(
        "Setting memory threshold on {} to {shown} ...",
        call.node()
    ));
    call.send_process_command("memory_high_watermark", &threshold)?;
    Ok(CommandOutput::Nothing)
}

fn set_disk_free_limit(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (limit, value) = (call.arg("limit"), call.optional_arg("value"));
    let (threshold, shown) = match (limit, value) {
        ("mem_relative", None) => return Err(CommandFailure::usage("not enough arguments.")),
        ("mem_relative", Some(times)) => {
            let times: f64 = times.parse().map_err(|_| bad_argument(""))?;
            if !(times.is_finite() && times >= 0.0) {
                return Err(bad_argument(""));
            }
            let shown = format!("{times} times the total RAM");
            (format!("relative {times}"), shown)
        }
        (_, Some(_)) => return Err(CommandFailure::usage("too many arguments.")),
        (size, None) => {
            let bytes = value::bytes(size).map_err(|_| bad_argument(""))?;
            (format!("absolute {bytes}"), format!("{bytes} bytes"))
        }
    };
    call.check_node()?;
    call.banner(format!(
        "Setting disk free limit on {} to {shown} ...",
        call.node()
    ));
    call.send_process_command("disk_free_limit", &threshold)?;
    Ok(CommandOutput::Nothing)
}

fn bad_argument(detail: &str) -> CommandFailure {
    let text = format!("Error (argument validation): Bad argument{detail}");
    CommandFailure::new(exit::DATA, text)
}

fn maintenance(call: &Invocation, action: &str) -> Result<CommandOutput, CommandFailure> {
    call.check_node()?;
    let path = format!("/control/maintenance/{action}");
    call.send("POST", &path, Some(&json!({})))?;
    Ok(CommandOutput::Nothing)
}

fn drain(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Will put node {} into maintenance mode. The node will no longer serve any client traffic!",
        call.node()
    ));
    maintenance(call, "drain")
}

fn revive(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Will put node {} back into regular operating mode. The node will again serve client traffic and host primary queue replicas.",
        call.node()
    ));
    maintenance(call, "revive")
}

fn suspend_listeners(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Will suspend client connection listeners on node {} ...",
        call.node()
    ));
    maintenance(call, "suspend")
}

fn resume_listeners(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Will resume client connection listeners on node {} ...",
        call.node()
    ));
    maintenance(call, "resume")
}

fn post_upgrade(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Executing post upgrade tasks...\nRebalancing queue leaders...\n");
    call.send("POST", "/api/rebalance/queues", Some(&json!({})))?;
    Ok(CommandOutput::Nothing)
}

/// Each check queries every node.
const QUORUM_CHECK_PAUSE: Duration = Duration::from_millis(500);

fn await_quorum(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let seconds = call.wait_seconds(120);
    call.banner(format!(
        "Will wait for a quorum + 1 of nodes to be online for all quorum queues for {seconds} seconds..."
    ));
    let path = "/api/health/checks/node-is-quorum-critical";
    if is_single_node(call)? {
        warn_of_loss(&call.request("GET", path, None)?.value);
        let text = "Target node seems to be the only one in a single node cluster, the command does not apply";
        return Ok(CommandOutput::Text(text.to_owned()));
    }
    let mut reasons = String::new();
    let is_safe = || {
        let reply = call.request("GET", path, None)?;
        warn_of_loss(&reply.value);
        let now = failure_reason(&reply);
        if !reply.is_success() && now != reasons {
            call.banner(format!("Waiting, because {now}"));
            reasons = now;
        }
        Ok(reply.is_success())
    };
    match call.poll(Duration::from_secs(seconds), QUORUM_CHECK_PAUSE, is_safe)? {
        true => Ok(CommandOutput::Nothing),
        false => Err(CommandFailure::unavailable(format!(
            "some queues would lose quorum without this node: {reasons}"
        ))),
    }
}

fn await_mirror(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Will wait for a synchronised mirror be online for all classic mirrored queues for {} seconds...",
        call.global.timeout.unwrap_or(120)
    ));
    call.about()?;
    Ok(CommandOutput::Nothing)
}
