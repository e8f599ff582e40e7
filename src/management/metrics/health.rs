//! Metrics for alerting: doctor findings, unreachable peers, certificate expiry, message age and failing subscriptions.
//!
//! There is one series per severity and kind of finding, per member, and per listener with a certificate. At most
//! [`FAILING_SUBSCRIPTIONS_MAX`] subscriptions have one.

use std::collections::BTreeMap;

use super::MetricsState;
use super::text::{MetricsWriter, labels};
use leveret_base::{Clock, SystemClock, Timestamp, WallClock};

const FAILING_SUBSCRIPTIONS_MAX: usize = 20;

/// Returns the seconds elapsed since `since`.
pub fn age_seconds(since: Timestamp) -> f64 {
    SystemClock.now().since(since).0 as f64 / 1e3
}

/// Writes the health metrics, which are aggregates on every endpoint.
pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let help = "Problems that leveret doctor reports for this node, checked every 5 s";
    text.raw_family("leveret_doctor_findings", help);
    for (severity, kind, count) in state.api.doctor.counts() {
        let labels = labels(&[("severity", severity.name()), ("kind", kind.name())]);
        text.sample(&labels, count);
    }
    let cluster = &state.node.cluster;
    let unreachable = cluster.monitor().unreachable_nodes();
    text.single(
        "unreachable_cluster_peers_count",
        "Peers that have not responded to this node for at least 5 s",
        unreachable.len(),
    );
    let help =
        "Seconds since an unreachable peer last responded to this node; 0 while it is reachable";
    text.raw_family("leveret_node_unreachable_seconds", help);
    for (name, unreachable_for) in cluster.peers_by_name() {
        text.sample(
            &labels(&[("peer", &name)]),
            unreachable_for.unwrap_or_default().as_secs(),
        );
    }
    let help = "1 while this node's disk has stalled, so that it takes part in no broker set";
    text.raw_single(
        "leveret_node_disk_stalled",
        help,
        u8::from(cluster.monitor().is_stalled()),
    );
    let help = "Seconds since this node's replica was last up to date";
    text.raw_family("leveret_set_lag_seconds", help);
    for replica in cluster.reports().replicas() {
        text.sample(
            &labels(&[("set", &replica.set.to_string())]),
            replica.lag.as_secs(),
        );
    }
    let help = "Earliest expiry time of a listener's certificates, in Unix seconds";
    text.raw_family("leveret_certificate_end_time_seconds", help);
    let mut expiries = BTreeMap::new();
    for certificate in crate::api::certificates_served(&state.api) {
        let expiry = expiries
            .entry(certificate.protocol)
            .or_insert(certificate.expires_s);
        *expiry = certificate.expires_s.min(*expiry);
    }
    for (protocol, expiry) in expiries {
        text.sample(&labels(&[("protocol", protocol)]), expiry);
    }
    let help = "Age of the oldest ready message in the queues that this node leads";
    text.raw_single(
        "leveret_oldest_message_age_seconds",
        help,
        state.api.doctor.trends.oldest().map_or(0.0, age_seconds),
    );
    write_failing_subscriptions(text, state);
}

fn write_failing_subscriptions(text: &mut MetricsWriter, state: &MetricsState) {
    let help =
        "Time from the first to the latest of a subscription's consecutive failed deliveries";
    text.raw_family("leveret_subscription_failing_seconds", help);
    let stats = state.api.push_stats();
    for one in stats.failing(WallClock.now(), FAILING_SUBSCRIPTIONS_MAX) {
        let labels = labels(&[
            ("vhost", &one.vhost),
            ("topic", &one.topic),
            ("subscription", &one.name),
        ]);
        text.sample(&labels, one.duration.as_secs());
    }
}
