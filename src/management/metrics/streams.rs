//! The lag of this node's stream protocol consumers.

use std::collections::BTreeMap;

use super::ScrapeScope;
use super::text::{MetricsWriter, labels};

/// The name that selects the metric in `/metrics/detailed`.
pub const FAMILY: &str = "stream_consumer_metrics";

/// Writes the lag of each stream in `scope`, or else the highest of all.
pub fn write_lags(
    text: &mut MetricsWriter,
    lags: &BTreeMap<(String, String), u64>,
    scope: Option<&ScrapeScope>,
) {
    let Some(highest) = lags.values().max() else {
        return;
    };
    text.family(
        "stream_consumer_max_offset_lag",
        "Number of messages by which the slowest stream consumer is behind",
    );
    let Some(scope) = scope else {
        return text.sample("", highest);
    };
    for ((vhost, stream), lag) in lags
        .iter()
        .filter(|((vhost, stream), _)| scope.has_queue(vhost, stream))
    {
        text.sample(&labels(&[("vhost", vhost), ("queue", stream)]), lag);
    }
}
