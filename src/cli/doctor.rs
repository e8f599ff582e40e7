//! `leveret doctor` and `leveret check --ready`: what the node beside them says of itself and its cluster.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::ctl::client::{Client, Reply, Silence};

/// Something is wrong: the exit code. 0: nothing is; 1: the node could not be asked.
pub const WRONG: u8 = 3;
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// How it is asked, and how it answers.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Print the findings as JSON
    #[arg(long)]
    json: bool,
    /// Report consumers that acknowledge nothing, and queues that keep growing, after this many seconds [default: 600]
    #[arg(long, value_name = "SECONDS")]
    patience: Option<u64>,
}

fn ask(data_dir: &Path, path: &str) -> Result<Reply, String> {
    let client = Client::new(data_dir, Some(ANSWER_LIMIT));
    let socket = client.socket().display().to_string();
    client.ask("GET", path, b"").map_err(|silence| match silence {
        Silence::Nobody(error) => format!(
            "{socket}: {error}: no node is running there; pass the data directory of a running node with --data-dir"
        ),
        Silence::Forbidden => {
            format!("{socket}: permission denied; run this command as the broker's user or as root")
        }
        Silence::Late => format!("{socket}: the request timed out"),
        Silence::Strange => format!("{socket}: unexpected response"),
    })
}

/// The findings as text, and whether there are none.
///
/// # Errors
/// The node could not be asked.
pub fn doctor(data_dir: &Path, args: &DoctorArgs) -> Result<(String, bool), String> {
    let patience = args.patience.map(|seconds| format!("?patience={seconds}"));
    let path = format!("/api/leveret/doctor{}", patience.unwrap_or_default());
    let reply = ask(data_dir, &path)?;
    let report = match reply.value["error"].as_str() {
        None if reply.is_good() => reply.value,
        Some(phase @ ("booting" | "stopped" | "stopping")) => unserved(phase),
        _ => return Err(reply.reason()),
    };
    let text = match args.json {
        true => format!("{report}\n"),
        false => shown(&report),
    };
    Ok((text, report["status"] == "ok"))
}

/// The report of a node that does not serve, and so cannot make one.
fn unserved(phase: &str) -> Value {
    let (what, next) = match phase {
        "booting" => (
            "it is starting and may be waiting for a quorum",
            "Start the other nodes too. To see which ones it waits for: rabbitmq-diagnostics log_tail",
        ),
        "stopped" => (
            "it was stopped with rabbitmqctl stop_app",
            "To start it: rabbitmqctl start_app",
        ),
        _ => ("it is shutting down", "Start it again after it has exited"),
    };
    let finding = json!({
        "severity": "critical", "kind": "node", "about": "this node", "what": what, "next": next,
    });
    json!({"status": "critical", "findings": [finding]})
}

fn shown(report: &Value) -> String {
    let findings = report["findings"].as_array().into_iter().flatten();
    let text = findings.map(|one| {
        let field = |key: &str| one[key].as_str().unwrap_or_default();
        let (severity, about) = (field("severity"), field("about"));
        format!(
            "{severity}: {about}: {}\n    next: {}\n",
            field("what"),
            field("next")
        )
    });
    let text: String = text.collect();
    match text.is_empty() {
        true => format!(
            "No problems found. Reachable nodes: {}. Broker sets with a leader: {}.\n",
            report["nodes"], report["sets"]
        ),
        false => text,
    }
}

/// Whether the node is ready to serve clients.
///
/// # Errors
/// Why not.
pub fn ready(data_dir: &Path) -> Result<(), String> {
    let reply = ask(data_dir, "/api/health/checks/ready-to-serve-clients")?;
    match reply.is_good() {
        true => Ok(()),
        false => Err(reply.reason()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_shown_with_their_next_step_and_none_as_a_line() {
        let mut report = json!({"status": "critical", "nodes": 3, "sets": 4, "findings": [
            {"severity": "critical", "kind": "majority", "about": "set 1", "what": "no majority", "next": "Start b"},
            {"severity": "warning", "kind": "node", "about": "b", "what": "no answer", "next": "Look"},
        ]});
        assert_eq!(
            shown(&report),
            "critical: set 1: no majority\n    next: Start b\nwarning: b: no answer\n    next: Look\n"
        );
        report["findings"] = json!([]);
        let fine = "No problems found. Reachable nodes: 3. Broker sets with a leader: 4.\n";
        assert_eq!(shown(&report), fine);
        let booting = shown(&unserved("booting"));
        assert!(
            booting.starts_with("critical: this node: it is starting"),
            "{booting}"
        );
    }
}
