//! Findings about access keys that let other hosts act as a user who may log in only from localhost.

use std::collections::BTreeMap;

use super::super::Api;
use super::FINDINGS_PER_KIND_MAX;
use super::findings::{Finding, FindingKind, Severity};

const NEXT: &str = "Give the programs a user and a key of their own, and delete this user's keys: leveret keys delete ID. \
                    If all clients are on this host, set leveret.http.tcp.ip (or leveret.http.ssl.ip) to 127.0.0.1";

/// Returns a finding for each such user, if this node accepts signed requests from other hosts.
pub fn key_findings(api: &Api) -> Vec<Finding> {
    let Some(listener) = api.listeners().find(|listener| {
        listener.protocol.ends_with("/queues")
            && !listener.address.ip().to_canonical().is_loopback()
    }) else {
        return Vec::new();
    };
    let (access, all_are_local) = (
        api.node.access.load(),
        api.authentication.has_only_local_internal_users(),
    );
    let first_keys = api.node.topology().read(|topology| {
        let mut first_keys = BTreeMap::new();
        for key in topology
            .user_table()
            .keys()
            .filter(|key| all_are_local || access.loopback_users.contains(&key.user))
        {
            first_keys
                .entry(key.user.clone())
                .or_insert_with(|| key.id.clone());
            if first_keys.len() == FINDINGS_PER_KIND_MAX {
                break;
            }
        }
        first_keys
    });
    let finding = |(user, id)| {
        let subject = format!("user '{user}' on {}", api.names.node);
        let problem = format!(
            "the user '{user}' may log in only from localhost, but its access key {id} works from other hosts, at {}",
            listener.address
        );
        Finding::new(
            Severity::Warning,
            FindingKind::Authentication,
            subject,
            problem,
        )
        .with_action(NEXT)
    };
    first_keys.into_iter().map(finding).collect()
}
