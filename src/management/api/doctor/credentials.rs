//! Findings about unusable TLS files, and about an unfinished change of the cluster's secret or of the nodes' certificates.

use super::findings::{Finding, FindingKind, Severity};
use super::{Api, FINDINGS_PER_KIND_MAX};
use leveret_net::tls::file_problems;

/// Returns the findings about this node.
pub fn findings(api: &Api) -> Vec<Finding> {
    let cluster = &api.node.cluster;
    let security = cluster.secrets().peer_security();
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
        let (problem, action) = match cluster.secrets().keys_with_another_secret() {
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
    if security.has_optional_certificates() {
        let problem = "the change of TLS between nodes is unfinished: the node admits peers without a certificate";
        let action = "Once every node has its certificate, remove leveret.cluster.tls.mode from each in turn";
        found.push(finding(FindingKind::Setting, problem.to_owned(), action));
    }
    found
}
