//! Findings about a running node that turns clients away.

use std::sync::atomic::Ordering;

use super::Api;
use super::findings::{Finding, FindingKind, Severity};

/// Returns the findings about this node.
pub fn findings(api: &Api) -> Vec<Finding> {
    let finding = |severity, problem: String| {
        Finding::new(severity, FindingKind::Node, &api.names.node, problem)
    };
    let apart = api.node.cluster.lifecycle().apart_reason();
    let drained = api.drained.load(Ordering::Relaxed).then(|| {
        finding(
            Severity::Warning,
            "it is in maintenance mode, and serves no clients".to_owned(),
        )
        .with_action("Restart it, or run `rabbitmq-upgrade revive` on it")
    });
    let apart =
        apart.map(|(problem, action)| finding(Severity::Critical, problem).with_action(&action));
    apart.into_iter().chain(drained).collect()
}
