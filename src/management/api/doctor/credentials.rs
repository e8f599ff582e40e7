//! Findings about unusable TLS files, and about an unfinished change of the cluster's secret or of TLS between nodes.

use super::findings::{Finding, FindingKind, Severity};
use super::{Api, FINDINGS_PER_KIND_MAX};
use leveret_net::tls::{InterNodeTlsMode, file_problems};

/// Returns the findings about this node.
pub fn findings(api: &Api) -> Vec<Finding> {
    let cluster = &api.node.cluster;
    let security = cluster.peer_security();
    let finding = |kind, problem: String, action: &str| {
        Finding::new(Severity::Warning, kind, &api.names.node, problem).with_action(action)
    };
    let unusable_file = |problem| {
        let action = "Correct the file, or its key if the two do not belong together. The node reads them again by itself";
        finding(
            FindingKind::Certificate,
            format!("a TLS file is unusable: {problem}"),
            action,
        )
    };
    let mut found = Vec::from_iter(
        file_problems()
            .into_iter()
            .take(FINDINGS_PER_KIND_MAX)
            .map(unusable_file),
    );
    if security.accepts_second_secret() {
        let problem =
            "a change of the cluster's secret is unfinished: the node accepts a second secret";
        let (problem, action) = match cluster.keys_with_another_secret() {
            0 => (
                problem.to_owned(),
                "Once every node uses the new secret, remove leveret.cluster.accepted_secret from each in turn",
            ),
            keys => (
                format!("{problem}, and cannot decrypt {keys} of the access keys with its own"),
                "Restart each node in turn with the new secret as its own. Keep leveret.cluster.accepted_secret until this has ended",
            ),
        };
        found.push(finding(FindingKind::Setting, problem, action));
    }
    let next_step = security.tls_mode().and_then(|mode| match mode {
        InterNodeTlsMode::Accept => Some((mode.name(), "with leveret.cluster.tls.mode = connect")),
        InterNodeTlsMode::Connect => Some((mode.name(), "without leveret.cluster.tls.mode")),
        InterNodeTlsMode::Require => None,
    });
    found.extend(next_step.map(|(mode, next)| {
        let problem = format!("the change to TLS between nodes is unfinished: in the mode `{mode}`, it accepts connections without TLS");
        finding(FindingKind::Setting, problem, &format!("Once every node has reached this mode, restart each in turn {next}"))
    }));
    found
}
