//! What alerts are made of: findings, who is away, certificates, how long messages wait.
//!
//! Bounds: a series per severity and kind of finding, per member, and per listener with a certificate.

use std::collections::BTreeMap;

use super::MetricsState;
use super::text::{FamilyKind, Text, labels};
use leveret_base::{Clock, Millis, SystemClock};

/// Seconds since a moment.
pub fn age(since: Millis) -> f64 {
    SystemClock.now().since(since).0 as f64 / 1e3
}

/// As sums: the same on every endpoint.
pub fn figures(text: &mut Text, state: &MetricsState) {
    let help = "Problems that leveret doctor reports for this node, checked every 5 s";
    text.raw_family("leveret_doctor_findings", FamilyKind::Gauge, help);
    for (severity, kind, count) in state.api.doctor.counts() {
        let labels = labels(&[("severity", severity.name()), ("kind", kind.name())]);
        text.sample(&labels, count);
    }
    let cluster = &state.node.cluster;
    let away = cluster.away();
    text.single(
        "unreachable_cluster_peers_count",
        FamilyKind::Gauge,
        "Peers that have not responded to this node for at least 5 s",
        away.len(),
    );
    let help =
        "Seconds since an unreachable peer last responded to this node; 0 while it is reachable";
    text.raw_family("leveret_node_silent_seconds", FamilyKind::Gauge, help);
    for (node, name, _) in cluster.others() {
        let silent = away.get(&node).map_or(0, std::time::Duration::as_secs);
        text.sample(&labels(&[("peer", &name)]), silent);
    }
    let help = "Earliest expiry time of a listener's certificates, in Unix seconds";
    text.raw_family(
        "leveret_certificate_end_time_seconds",
        FamilyKind::Gauge,
        help,
    );
    let mut ends = BTreeMap::new();
    for one in crate::api::certificates_served(&state.api) {
        let end = ends.entry(one.protocol).or_insert(one.ends_s);
        *end = one.ends_s.min(*end);
    }
    for (protocol, end) in ends {
        text.sample(&labels(&[("protocol", protocol)]), end);
    }
    let help = "Age of the oldest ready message in the queues that this node leads";
    text.raw_family(
        "leveret_oldest_message_age_seconds",
        FamilyKind::Gauge,
        help,
    );
    text.sample("", state.api.doctor.trends.oldest().map_or(0.0, age));
}
