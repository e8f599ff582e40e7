//! Latency statistics of a pipe's batches.

use std::time::Duration;

/// The time from sending a batch until this node sees it applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// The number of batches measured.
    pub batches: u64,
    /// Their total latency.
    pub sum: Duration,
    /// The latency of the most recent batch.
    pub last: Duration,
}

impl Latency {
    pub(super) fn record(&mut self, time: Duration) {
        self.batches += 1;
        self.sum += time;
        self.last = time;
    }
}
