//! Findings about replicas that are far behind their leader, or wait for their disk.

use std::time::Duration;

use super::findings::{Finding, FindingKind, Severity, format_duration};
use super::{Api, FINDINGS_PER_KIND_MAX};
use leveret_base::{NodeId, SetId};
use leveret_control::TransferProgress;

/// A shorter lag passes by itself, and does not delay clients.
pub const LAG_MIN: Duration = Duration::from_secs(5);

/// Reports the snapshots that this node is sending, its own replicas that lag, and a write that its disk does not finish.
pub fn findings(api: &Api) -> Vec<Finding> {
    let (cluster, mut found) = (&api.node.cluster, Vec::new());
    let (replicas, own_name, unreachable) = (
        Vec::from_iter(cluster.reports().replicas()),
        cluster.reports().name_of(cluster.node()),
        cluster.monitor().health().unreachable(),
    );
    let pending_for = replicas
        .iter()
        .map(|replica| replica.write_pending_for)
        .max();
    // The other nodes report a disk that has stalled while theirs work.
    if let Some(pending_for) =
        pending_for.filter(|pending_for| *pending_for >= LAG_MIN && !cluster.monitor().is_stalled())
    {
        let problem = format!(
            "a write has been waiting for its disk for {}",
            format_duration(pending_for)
        );
        let finding = Finding::new(Severity::Warning, FindingKind::Node, &own_name, problem);
        found.push(finding.with_action("Check the volume of its data directory"));
    }
    for replica in replicas {
        let is_usable = |voter: &&NodeId| {
            !unreachable.contains(*voter) && !replica.transfers.contains_key(*voter)
        };
        let has_quorum = replica.voters.iter().filter(is_usable).count() * 2 > replica.voters.len();
        for (node, sent) in &replica.transfers {
            let mut finding = finding(
                cluster.reports().name_of(*node),
                replica.set,
                &describe(sent),
            );
            if !has_quorum && replica.voters.contains(node) {
                finding.severity = Severity::Critical;
                finding.problem +=
                    ". The set has no quorum without it, so its queues are unavailable";
                finding = finding.with_action(
                    "Start the set's other members, or wait until the replica has caught up",
                );
            }
            found.push(finding);
        }
        // The leader reports a transfer.
        if replica.lag >= LAG_MIN && replica.leader.is_some() && !replica.is_receiving {
            let detail = format!(
                "it has been behind its leader for {}, and has {} log entries left to apply",
                format_duration(replica.lag),
                replica.entries_left
            );
            found.push(finding(own_name.clone(), replica.set, &detail));
        }
    }
    found.truncate(FINDINGS_PER_KIND_MAX);
    found
}

fn describe(sent: &TransferProgress) -> String {
    let remaining = sent
        .remaining
        .map(|remaining| format!(", about {} left", format_duration(remaining)));
    format!(
        "{} % of its missing messages have been sent{}",
        sent.percent,
        remaining.unwrap_or_default()
    )
}

fn finding(node: String, set: SetId, detail: &str) -> Finding {
    let problem = format!("its replica of {} is catching up: {detail}", set.title());
    let action = "Do not stop another member of that set yet. If the replica makes no progress, check the node's disk and network";
    Finding::new(Severity::Warning, FindingKind::Voters, node, problem).with_action(action)
}
