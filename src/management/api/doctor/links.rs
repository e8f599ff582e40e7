//! Findings about relayed links between nodes, federation links, authentication backends, the migration, and settings that have no effect.

use super::FINDINGS_PER_KIND_MAX;
use super::findings::{Finding, FindingKind, Severity};
use crate::api::Api;
use crate::api::topology::no_effect;
use leveret_federation::LinkState;

/// Returns a finding for each node that this one reaches only through another.
pub fn relay_findings(api: &Api) -> Vec<Finding> {
    let cluster = &api.node.cluster;
    let finding = |(node, advice)| {
        let problem = format!(
            "it reaches {} only through another node",
            cluster.reports().name_of(node)
        );
        Finding::new(
            Severity::Warning,
            FindingKind::Node,
            &api.names.node,
            problem,
        )
        .with_action(format!("The likely cause: {advice}"))
    };
    cluster
        .monitor()
        .health()
        .relayed()
        .into_iter()
        .take(FINDINGS_PER_KIND_MAX)
        .map(finding)
        .collect()
}

/// Returns the findings about the links on this node.
pub fn link_findings(api: &Api) -> Vec<Finding> {
    let findings = api.federation.all().into_iter().filter_map(|view| {
        let problem = match &view.progress.state {
            LinkState::Error(error) => format!("it is not running and moves no messages: {error}"),
            _ => view.warning()?.to_owned(),
        };
        let finding = Finding::new(Severity::Warning, FindingKind::Federation, format!("link of {}", view.definition.key), problem);
        Some(finding.with_action("Check the upstream's URI, credentials and queues. To see all links: leveret ctl federation_status"))
    });
    findings.take(FINDINGS_PER_KIND_MAX).collect()
}

/// Returns the findings about this node's authentication backends.
pub fn backend_findings(api: &Api) -> Vec<Finding> {
    let findings = api
        .authentication
        .status()
        .into_iter()
        .filter_map(|status| {
            let (since, error) = status.failing?;
            let (severity, effect) = match status.backend {
                "oauth2" => (
                    Severity::Warning,
                    "only tokens with a signing key that the node already has are accepted",
                ),
                _ => (
                    Severity::Critical,
                    "logins and permission checks that depend on it are denied",
                ),
            };
            let subject = format!(
                "{} backend on {}",
                format!("{} {}", status.backend, status.provider).trim_end(),
                api.names.node
            );
            let problem = format!(
                "it has been failing for {} s, so {effect}: {error}",
                since.elapsed().as_secs()
            );
            let finding = Finding::new(severity, FindingKind::Authentication, subject, problem);
            Some(finding.with_action(
                "Check the server and the route to it. To try a login: leveret test-login USER",
            ))
        });
    findings.collect()
}

/// Returns the findings about this node's configuration.
pub fn configuration_findings(api: &Api) -> Vec<Finding> {
    let finding = |key| {
        let problem = format!("the key `{key}` has no effect: Leveret does not support it");
        Finding::new(
            Severity::Warning,
            FindingKind::Setting,
            format!("configuration of {}", api.names.node),
            problem,
        )
        .with_action("Correct the key, or remove it")
    };
    api.options
        .unsupported_keys
        .iter()
        .take(FINDINGS_PER_KIND_MAX)
        .map(finding)
        .collect()
}

/// Returns the findings that follow from the topology.
pub fn setting_findings(api: &Api) -> Vec<Finding> {
    let warnings = api
        .read_topology(no_effect::all_warnings)
        .into_iter()
        .take(FINDINGS_PER_KIND_MAX);
    let finding = |problem| {
        Finding::new(
            Severity::Warning,
            FindingKind::Setting,
            "definitions",
            problem,
        )
        .with_action("Correct the setting, or remove it")
    };
    let mut findings: Vec<_> = warnings.map(finding).collect();
    api.read_topology(|topology| {
        let of_exchanges = topology
            .vhost_table()
            .exchanges()
            .flat_map(|exchange| exchange.unknown_arguments());
        let unknown = of_exchanges.chain(
            topology
                .queues()
                .flat_map(|queue| queue.unknown_arguments()),
        );
        findings.extend(
            unknown
                .take(FINDINGS_PER_KIND_MAX)
                .map(|(_, warning)| finding(warning)),
        );
    });
    if let Some(status) =
        leveret_migration::status(&api.node).filter(|status| !status.phase.has_ended())
    {
        let subject = format!("migration from {}", status.source);
        let finding = |error| {
            Finding::new(Severity::Warning, FindingKind::Federation, subject, error)
                .with_action("To see its state: leveret migrate --status")
        };
        findings.extend(status.error.map(finding));
    }
    findings
}
