//! Commands with which start scripts wait for a node, or check how far it has started.

use std::time::Duration;

use leveret_api_types::control::{NodeStatus, Phase};

use super::call::{Invocation, POLL_PAUSE};
use super::checks::run_api_check;
use super::client::{ControlError, decode};
use super::lifecycle::is_alive;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{BOTH, CommandSpec, DIAG, UPGRADE, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        BOTH,
        "await_startup",
        "Waits until the node is running",
        await_startup,
    ),
    spec(
        BOTH,
        "wait",
        "Waits until the node is running; fails if the given process exits",
        wait,
    )
    .args("pidfile?")
    .options("pid="),
    spec(
        BOTH | UPGRADE,
        "has_reached_target_cluster_size",
        "Checks that as many nodes are online as cluster_formation.target_cluster_size_hint specifies",
        has_reached_target_size,
    ),
    spec(
        DIAG,
        "check_if_metadata_store_is_initialized",
        "Checks that the topology has a leader",
        |call| check_metadata_store(call, "metadata-store/initialized"),
    ),
    spec(
        DIAG,
        "check_if_metadata_store_is_initialized_with_data",
        "Checks that the topology has a leader",
        |call| check_metadata_store(call, "metadata-store/initialized/with-data"),
    ),
];

/// Default timeout of commands that wait for nodes to start, in seconds.
pub const STARTUP_TIMEOUT_S: u64 = 300;
/// Default timeout of `wait`, in seconds.
const WAIT_TIMEOUT_S: u64 = 10;

fn is_serving(call: &Invocation) -> Result<bool, CommandFailure> {
    match call.client.request("GET", "/control/node", b"") {
        Ok(reply) => {
            Ok(decode::<NodeStatus>(&reply.value)
                .is_ok_and(|status| status.state == Phase::Running))
        }
        Err(ControlError::Forbidden) => call.about().map(|_| false),
        // The node has not started yet.
        Err(_) => Ok(false),
    }
}

/// Waits until the node is serving. Until then, it calls `check_process`, whose error ends the wait.
fn wait_for_startup(
    call: &Invocation,
    default_seconds: u64,
    mut check_process: impl FnMut() -> Result<(), CommandFailure>,
) -> Result<CommandOutput, CommandFailure> {
    let limit = Duration::from_secs(call.wait_seconds(default_seconds));
    let has_started = || Ok(is_serving(call)? || check_process().map(|()| false)?);
    if call.poll(limit, POLL_PAUSE, has_started)? {
        return Ok(CommandOutput::Nothing);
    }
    // A deployment may start the other nodes only when this command has succeeded.
    if call.name == "wait" && call.about().is_ok_and(|status| status.awaits_founders) {
        let text =
            "The node has started. It serves clients once all nodes of its list have started";
        return Ok(CommandOutput::Text(text.to_owned()));
    }
    let (name, node, millis) = (call.name, call.node(), limit.as_millis());
    let text =
        format!("Error: operation {name} on node {node} timed out. Timeout value used: {millis}");
    Err(CommandFailure::new(exit::TEMPORARY, text))
}

fn await_startup(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    wait_for_startup(call, STARTUP_TIMEOUT_S, || Ok(()))
}

fn wait(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let pid = call.optional_arg("pid").map(str::parse::<u64>).transpose();
    let mut pid = pid.map_err(|_| CommandFailure::usage("--pid must be a process ID"))?;
    let file = call.optional_arg("pidfile");
    match (pid, file) {
        (Some(pid), _) => call.banner(format!("Waiting for pid {pid} ...")),
        (None, Some(file)) => call.banner(format!("Waiting for pid file '{file}' to appear")),
        (None, None) => {}
    }
    // The file need not appear, and one that an earlier process left behind does not end the wait.
    let pid_in_file = || {
        std::fs::read_to_string(file?)
            .ok()?
            .trim()
            .parse()
            .ok()
            .filter(|pid| is_alive(*pid))
    };
    wait_for_startup(call, WAIT_TIMEOUT_S, || {
        pid = pid.or_else(pid_in_file);
        match pid.is_none_or(is_alive) {
            true => Ok(()),
            false => Err(CommandFailure::unavailable("process_not_running")),
        }
    })
}

fn has_reached_target_size(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Checking if the cluster of node {} has reached its target size ...",
        call.node()
    ));
    let success = "The cluster has reached its target size".to_owned();
    run_api_check(
        call,
        "reached-target-cluster-size",
        success,
        "The cluster has not reached its target size",
    )
}

fn check_metadata_store(call: &Invocation, check: &str) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.banner(format!(
        "Checking if metadata store on node {node} has completed its initialization ..."
    ));
    let success = format!("Metadata store on node {node} has completed its initialization");
    run_api_check(
        call,
        check,
        success,
        "The metadata store has not completed its initialization",
    )
}
