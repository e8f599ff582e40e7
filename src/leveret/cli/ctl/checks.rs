//! Health check commands. They exit with 0 or 69, and print the texts that existing probes match.

use leveret_api_types::control::Phase;
use leveret_api_types::node::QueueHealth;
use leveret_api_types::overview::DeprecatedFeature;
use leveret_api_types::rows::PolicyRow;
use serde_json::json;

use super::call::{Invocation, failure_reason};
use super::client::decode;
use super::inspect::{active_alarms, describe_alarm, local_node_name};
use super::listener_checks::{
    check_port_connectivity, check_port_listener, check_protocol_listener,
};
use super::output::{CommandFailure, CommandOutput, check_failed, check_passed, exit};
use super::spec::{BOTH, CommandSpec, DIAG, QUEUES, UPGRADE, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        BOTH,
        "ping",
        "Checks that the node's process responds",
        ping,
    ),
    spec(
        DIAG,
        "check_running",
        "Checks that the node is running",
        check_running,
    ),
    spec(
        DIAG,
        "is_running",
        "Reports whether the node is running",
        is_running,
    ),
    spec(
        DIAG,
        "is_booting",
        "Reports whether the node is booting",
        is_booting,
    ),
    spec(
        DIAG,
        "check_local_alarms",
        "Checks that the node has no resource alarms",
        |call| run_alarm_check(call, true),
    ),
    spec(
        DIAG,
        "check_alarms",
        "Checks that no node has resource alarms",
        |call| run_alarm_check(call, false),
    ),
    spec(
        DIAG,
        "check_virtual_hosts",
        "Checks that all vhosts are running",
        check_virtual_hosts,
    ),
    spec(
        DIAG,
        "check_port_connectivity",
        "Connects to each of the node's ports",
        check_port_connectivity,
    )
    .options("address="),
    spec(
        DIAG,
        "check_port_listener",
        "Checks that the node listens on a port",
        check_port_listener,
    )
    .args("port"),
    spec(
        DIAG,
        "check_protocol_listener",
        "Checks that the node has a listener for a protocol",
        check_protocol_listener,
    )
    .args("protocol"),
    spec(
        DIAG,
        "check_certificate_expiration",
        "Checks that no certificate expires soon",
        check_certificate_expiration,
    )
    .options("within= unit="),
    spec(
        BOTH,
        "check_if_any_deprecated_features_are_used",
        "Checks that no deprecated feature is in use",
        check_deprecated,
    ),
    spec(
        DIAG | QUEUES,
        "check_if_cluster_has_classic_queue_mirroring_policy",
        "Checks that no policy mirrors queues",
        check_mirroring_policy,
    ),
    spec(
        DIAG | QUEUES | UPGRADE,
        "check_if_node_is_quorum_critical",
        "Checks that no queue loses quorum if the node stops",
        check_quorum_critical,
    ),
    spec(
        DIAG | QUEUES | UPGRADE,
        "check_if_node_is_mirror_sync_critical",
        "Has no effect: there are no mirrored queues",
        check_mirror_critical,
    ),
    spec(
        DIAG | QUEUES,
        "check_if_new_quorum_queue_replicas_have_finished_initial_sync",
        "Has no effect: a new replica votes only after it has caught up",
        check_initial_sync,
    ),
    spec(
        BOTH,
        "node_health_check",
        "Runs basic health checks",
        node_health_check,
    ),
    spec(
        BOTH,
        "metadata_store_status",
        "Reports whether the topology (metadata store) has a leader",
        metadata_store_status,
    ),
];

fn ping(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.banner(format!(
        "Will ping {node}. This only checks if the OS process is running and answers its command line. Timeout: {} ms.",
        call.timeout_seconds() * 1000
    ));
    let response = call.check_node().and_then(|()| call.about().map(drop));
    match response {
        Ok(()) => Ok(CommandOutput::Text("Ping succeeded".to_owned())),
        Err(failure) if failure.code == exit::UNAVAILABLE => {
            let reason = failure.text.lines().last().unwrap_or_default().to_owned();
            let limit = call.timeout_seconds() * 1000;
            Err(CommandFailure::unavailable(format!(
                "Failed to connect and authenticate to {node} in {limit} ms: {reason}"
            )))
        }
        Err(failure) => Err(failure),
    }
}

fn phase(call: &Invocation) -> Result<Phase, CommandFailure> {
    call.check_node()?;
    Ok(call.about()?.state)
}

fn running_text(node: &str, running: bool) -> String {
    match running {
        true => format!("RabbitMQ on node {node} is fully booted and running"),
        false => format!(
            "RabbitMQ on node {node} is not running or has not fully booted yet (check with is_booting)"
        ),
    }
}

fn check_running(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Checking if RabbitMQ is running on node {} ...",
        call.node()
    ));
    let running = phase(call)? == Phase::Running;
    let text = running_text(call.node(), running);
    if running {
        let value = json!({"message": text});
        return Ok(CommandOutput::TextAndJson(text, value));
    }
    let value = json!({"result": "error", "message": text});
    check_failed(text, value)
}

fn is_running(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!("Asking node {} for its status ...", call.node()));
    let running = phase(call)? == Phase::Running;
    let text = running_text(call.node(), running);
    let value = json!({"result": running, "message": text});
    Ok(CommandOutput::TextAndJson(text, value))
}

fn is_booting(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.banner(format!("Asking node {node} for its boot status ..."));
    let booting = phase(call)? == Phase::Booting;
    let text = match booting {
        true => format!("RabbitMQ on node {node} is booting"),
        false => format!(
            "RabbitMQ on node {node} is fully booted (check with is_running), stopped or has not started booting yet"
        ),
    };
    let value = json!({"result": booting, "message": text});
    Ok(CommandOutput::TextAndJson(text, value))
}

fn run_alarm_check(call: &Invocation, local: bool) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!(
        "Asking node {node} to report any local resource alarms ..."
    ))?;
    let own = local.then(|| local_node_name(call)).transpose()?;
    let raised = active_alarms(call, own.as_deref())?;
    if raised.is_empty() {
        let text = match local {
            true => format!("Node {node} reported no local alarms"),
            false => format!("Node {node} reported no alarms, local or clusterwide"),
        };
        return check_passed(text);
    }
    let kind = if local { "local alarms" } else { "alarms" };
    let lines: Vec<String> = raised.iter().map(describe_alarm).collect();
    let text = format!(
        "Node {node} reported the following {kind}:\n\n{}",
        lines.join("\n")
    );
    let value = json!({"result": "error", "alarms": lines, "message": format!("Node {node} reported {kind}")});
    check_failed(text, value)
}

/// Runs one of the management API's health checks.
pub fn run_api_check(
    call: &Invocation,
    path: &str,
    success: String,
    failure_text: &str,
) -> Result<CommandOutput, CommandFailure> {
    let reply = call.request("GET", &format!("/api/health/checks/{path}"), None)?;
    if reply.is_success() {
        return check_passed(success);
    }
    let (reason, mut value) = (failure_reason(&reply), reply.value);
    value["result"] = json!("error");
    check_failed(format!("{failure_text}: {reason}"), value)
}

fn check_virtual_hosts(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!(
        "Checking if all vhosts are running on node {node} ..."
    ))?;
    let success = format!("Node {node} reported all vhosts as running");
    run_api_check(
        call,
        "virtual-hosts",
        success,
        "Some virtual hosts are down",
    )
}

fn check_certificate_expiration(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (node, unit) = (call.node(), call.optional_arg("unit").unwrap_or("weeks"));
    let within = call.optional_arg("within").unwrap_or("4");
    if within.parse::<u64>().is_err() || !matches!(unit, "days" | "weeks" | "months" | "years") {
        return Err(CommandFailure::usage(
            "--within must be a number, and --unit must be days, weeks, months or years",
        ));
    }
    call.begin_on_node(format!(
        "Checking certificate expiration on node {node} ..."
    ))?;
    let success = format!("No certificates are expiring within {within} {unit}.");
    let path = format!("certificate-expiration/{within}/{unit}");
    run_api_check(call, &path, success, "Certificates expire")
}

fn check_deprecated(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Checking if any deprecated features are used ...");
    let used: Vec<DeprecatedFeature> = call.get_as("/api/deprecated-features/used")?;
    if used.is_empty() {
        let text = "Cluster reported no deprecated features in use".to_owned();
        let value = json!({"result": "ok", "deprecated_features": used});
        return Ok(CommandOutput::TextAndJson(text, value));
    }
    let names = used.iter().map(|feature| feature.name.as_str());
    let names = names.collect::<Vec<_>>().join("\n");
    let text = format!("Cluster reported the following deprecated features in use:\n{names}");
    let value = json!({"result": "error", "deprecated_features": used});
    check_failed(text, value)
}

fn check_mirroring_policy(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Checking if cluster has any classic queue mirroring policy ...");
    let mut mirroring: Vec<PolicyRow> = call.get_as("/api/policies")?;
    mirroring.extend(call.get_as::<Vec<PolicyRow>>("/api/operator-policies")?);
    mirroring.retain(|policy| {
        let keys = ["ha-mode", "ha-params", "ha-sync-mode"];
        keys.iter().any(|key| policy.definition.get(key).is_some())
    });
    if mirroring.is_empty() {
        return check_passed("Cluster reported no policies that enable classic queue mirroring");
    }
    let text = "Cluster reported some policies that enable classic queue mirroring".to_owned();
    let value = json!({"result": "error", "policies": mirroring});
    check_failed(text, value)
}

/// Whether this node is the only one in its cluster.
pub fn is_single_node(call: &Invocation) -> Result<bool, CommandFailure> {
    Ok(call.list("/api/nodes?columns=name")?.len() < 2)
}

fn single_node_text(node: &str) -> String {
    format!(
        "Node {node} seems to be the only one in a single node cluster, the check does not apply"
    )
}

/// Prints the warning of the check `node-is-quorum-critical`, which names the messages that a stop would lose.
pub fn warn_of_loss(result: &serde_json::Value) {
    if let Some(warning) = decode::<QueueHealth>(result).unwrap_or_default().warning {
        eprintln!("Warning: {warning}");
    }
}

fn check_quorum_critical(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!(
        "Checking if node {node} is critical for quorum of any quorum queues ..."
    ))?;
    let reply = call.request("GET", "/api/health/checks/node-is-quorum-critical", None)?;
    warn_of_loss(&reply.value);
    if is_single_node(call)? {
        let value = json!({"result": "ok", "message": "single node cluster"});
        return Ok(CommandOutput::TextAndJson(single_node_text(node), value));
    }
    let success = format!("Node {node} reported no quorum queues with minimum quorum");
    run_api_check(
        call,
        "node-is-quorum-critical",
        success,
        "Some queues would lose quorum",
    )
}

fn check_mirror_critical(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!(
        "Checking if node {node} is critical for data safety of any classic mirrored queues ..."
    ))?;
    let text = match is_single_node(call)? {
        true => single_node_text(node),
        false => format!(
            "Node {node} reported no classic mirrored queues without online synchronised mirrors"
        ),
    };
    check_passed(text)
}

fn check_initial_sync(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!(
        "Checking if node {node} runs any quorum queues that have non-voter replicas ..."
    ))?;
    let text = format!("Node {node} reported no queues with promotable replicas");
    call.about()?;
    check_passed(text)
}

fn node_health_check(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner_with_timeout(format!("Checking health of node {} ...", call.node()));
    let running = phase(call)? == Phase::Running;
    if !running {
        return check_failed(running_text(call.node(), false), json!({"result": "error"}));
    }
    run_alarm_check(call, true)?;
    check_passed("Health check passed")
}

fn metadata_store_status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!(
        "Status of metadata store on node {} ...",
        call.node()
    ));
    let success = "The topology has a leader".to_owned();
    run_api_check(
        call,
        "metadata-store/initialized",
        success,
        "Health check failed",
    )
}
