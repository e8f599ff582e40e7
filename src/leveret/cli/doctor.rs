//! `leveret doctor` and `leveret check --ready`: the local node's diagnosis of itself and its cluster.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use leveret_api_types::control::Phase;
use leveret_api_types::doctor::{DoctorReport, Finding, FindingKind, OutageSummary, Severity};
use serde_json::json;

use super::ctl::client::{ControlClient, ControlError, ControlResponse, decode, node_status};

/// The exit code when there are findings. It is 0 if there are none, and 1 if the node is unreachable.
pub const EXIT_PROBLEMS_FOUND: u8 = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `leveret doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Print the findings as JSON
    #[arg(long)]
    json: bool,
    /// Report stuck consumers, growing queues and failing subscriptions after this many seconds [default: 600]
    #[arg(long, value_name = "SECONDS")]
    threshold: Option<u64>,
}

fn get(data_dir: &Path, path: &str) -> Result<ControlResponse, String> {
    let client = ControlClient::new(data_dir, Some(RESPONSE_TIMEOUT));
    let socket = client.socket().display().to_string();
    client.request("GET", path, b"").map_err(|error| match error {
        ControlError::Unreachable(error) => format!(
            "{socket}: {error}: no node is running there; select a running node with --config or --data-dir"
        ),
        ControlError::Forbidden => {
            format!("{socket}: permission denied; run this command as the broker's user or as root")
        }
        ControlError::Timeout => format!("{socket}: the request timed out"),
        ControlError::Malformed => format!("{socket}: unexpected response"),
    })
}

/// Returns the findings as text, and whether the cluster is healthy.
///
/// # Errors
/// The node is unreachable.
pub fn doctor(data_dir: &Path, args: &DoctorArgs) -> Result<(String, bool), String> {
    let query = args
        .threshold
        .map(|seconds| format!("?threshold={seconds}"));
    let path = format!("/api/leveret/doctor{}", query.unwrap_or_default());
    let reply = get(data_dir, &path)?;
    let body = match reply.error().not_serving() {
        Some(phase) => json!(not_serving_report(phase)),
        None => reply.into_body()?,
    };
    let report: DoctorReport = decode(&body)?;
    // JSON is printed as it was received, with any fields that a newer node adds.
    let text = if args.json {
        format!("{body}\n")
    } else {
        render(&report)
    };
    Ok((text, report.is_healthy()))
}

/// Builds a report for a node that is not serving, and so cannot produce one.
fn not_serving_report(phase: Phase) -> DoctorReport {
    let (problem, action) = match phase {
        Phase::Booting => (
            "it is starting, and may be waiting for other nodes",
            "Its log gives the cause, such as a node that is down, a different secret, or this node's removal from the cluster: \
             leveret diagnostics log_tail. Only if a cluster that has served before has permanently lost most of its nodes: \
             leveret cluster recover 0",
        ),
        Phase::Stopped => (
            "it was stopped with leveret ctl stop_app",
            "To start it: leveret ctl start_app",
        ),
        _ => ("it is shutting down", "Start it again after it has exited"),
    };
    let finding = Finding::new(
        Severity::Critical,
        FindingKind::Node,
        "this node",
        problem.to_owned(),
    );
    DoctorReport::new(vec![finding.with_action(action)])
}

fn render(report: &DoctorReport) -> String {
    if report.findings.is_empty() {
        return format!(
            "No problems found. Reachable nodes: {}. Broker sets with a leader: {}.\n",
            report.nodes.unwrap_or_default(),
            report.sets.unwrap_or_default()
        );
    }
    let outage = report.outage.iter().map(|outage| {
        format!(
            "critical: outage\n    cause: {}\n    effect: {}\n    next: {}\n",
            outage.cause, outage.effect, outage.action
        )
    });
    let others = report
        .findings
        .iter()
        .filter(|finding| report.outage.is_none() || !OutageSummary::covers(finding));
    let lines = others.map(|finding| {
        let Finding {
            subject,
            problem,
            action,
            ..
        } = finding;
        format!(
            "{}: {subject}: {problem}\n    next: {action}\n",
            finding.severity.name()
        )
    });
    outage.chain(lines).collect()
}

/// Checks that the node is ready to serve clients, and has caught up since it started.
///
/// # Errors
/// The reason why it is not ready.
pub fn ready(data_dir: &Path) -> Result<(), String> {
    let path = "/api/health/checks/ready-to-serve-clients?caught_up=true";
    get(data_dir, path)?.into_body().map(drop)
}

/// The liveness check asks the listeners if the control socket does not respond within this time.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether a node runs in the data directory, and has not finished its start.
pub fn is_starting(data_dir: &Path) -> bool {
    node_status(data_dir, STATUS_TIMEOUT).is_some_and(|status| status.state == Phase::Booting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_findings_with_next_steps_or_a_summary_line() {
        let report = json!({"status": "critical", "nodes": 3, "sets": 4, "findings": [
            {"severity": "critical", "kind": "majority", "subject": "set 1", "problem": "no quorum", "action": "Start b"},
            {"severity": "warning", "kind": "node", "subject": "b", "problem": "no answer", "action": "Look"},
        ]});
        let mut report: DoctorReport = decode(&report).unwrap();
        assert_eq!(
            render(&report),
            "critical: set 1: no quorum\n    next: Start b\nwarning: b: no answer\n    next: Look\n"
        );
        report.outage = Some(OutageSummary {
            cause: "A".to_owned(),
            effect: "B".to_owned(),
            action: "C".to_owned(),
        });
        report.findings.push(
            Finding::new(Severity::Warning, FindingKind::Disk, "a", "low".to_owned())
                .with_action("D"),
        );
        assert_eq!(
            render(&report),
            "critical: outage\n    cause: A\n    effect: B\n    next: C\nwarning: a: low\n    next: D\n"
        );
        report.findings.clear();
        let healthy = "No problems found. Reachable nodes: 3. Broker sets with a leader: 4.\n";
        assert_eq!(render(&report), healthy);
        let booting = render(&not_serving_report(Phase::Booting));
        assert!(
            booting.starts_with("critical: this node: it is starting"),
            "{booting}"
        );
    }
}
