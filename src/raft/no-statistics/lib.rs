//! Takes the place of the crate `base2histogram` in openraft, and keeps nothing.
//!
//! Need: openraft fills histograms even without its feature `runtime-stats`, the only way to read them, and the first one makes that
//! crate build 26 MB of tables for scales that are never used: five sixths of an idle node's heap. No decision of Raft's depends on them.
//! Limits: only the names that openraft uses without that feature; with it, it does not compile. This goes, with the `[patch]` sections
//! that name it, once the crate builds its tables one at a time (0.2.4 does not).

use std::fmt;
use std::marker::PhantomData;

/// Always empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    pub fn new() -> Self {
        Self(PhantomData)
    }

    pub fn record(&mut self, _value: u64) {}

    pub fn record_n(&mut self, _value: u64, _times: u64) {}

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// Of no samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not gathered")
    }
}

/// Of no histograms.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    pub fn new() -> Self {
        Self
    }

    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}
