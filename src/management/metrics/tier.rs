//! The metrics of tiered storage. A node without a bucket has none.

use std::sync::atomic::Ordering::Relaxed;

use super::MetricsState;
use super::text::MetricsWriter;
use leveret_api_types::tier::SetTierStatus;

pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let tier = state.node.cluster.tier();
    let Some(counters) = tier.bucket().map(|bucket| bucket.counters()) else {
        return;
    };
    for (name, help, value) in [
        (
            "leveret_tier_puts_total",
            "PUT requests to the bucket",
            counters.puts.load(Relaxed),
        ),
        (
            "leveret_tier_gets_total",
            "GET requests to the bucket",
            counters.gets.load(Relaxed),
        ),
        (
            "leveret_tier_uploaded_bytes_total",
            "Bytes sent to the bucket",
            counters.sent_bytes.load(Relaxed),
        ),
        (
            "leveret_tier_fetched_bytes_total",
            "Bytes received from the bucket",
            counters.received_bytes.load(Relaxed),
        ),
        (
            "leveret_tier_errors_total",
            "Failed operations on the bucket",
            counters.errors.load(Relaxed),
        ),
        (
            "leveret_tier_cache_hits_total",
            "Blocks that were found in the cache",
            tier.cache_hits(),
        ),
    ] {
        text.raw_single(name, help, value);
    }
    let help = "Time spent on GET requests to the bucket";
    let seconds = counters.get_microseconds.load(Relaxed) as f64 / 1e6;
    text.raw_single("leveret_tier_get_seconds_total", help, seconds);
    let sets = tier.status().sets;
    let mut gauge = |name, help, value: fn(&SetTierStatus) -> u64| {
        text.raw_single(name, help, sets.iter().map(value).sum::<u64>());
    };
    gauge(
        "leveret_tier_bytes",
        "Size of the objects of the broker sets that this node leads",
        |set| set.tiered_bytes,
    );
    gauge(
        "leveret_tier_local_bytes",
        "Size of the local files of the broker sets that this node leads",
        |set| set.local_bytes,
    );
    gauge(
        "leveret_tier_pending_bytes",
        "Size of the block files that this node is due to upload",
        |set| set.pending_bytes,
    );
}
