//! A no-op replacement for the `base2histogram` crate in openraft.
//!
//! openraft fills histograms even without its `runtime-stats` feature, which is the only way to read them. The first histogram makes that
//! crate build 26 MB of tables for unused scales, five sixths of an idle node's heap. No Raft decision depends on them.
//!
//! Only the items that openraft uses without that feature are provided, so enabling it fails to compile. Remove this crate and its
//! `[patch]` sections once `base2histogram` builds its tables on demand (0.2.4 does not).

use std::fmt;
use std::marker::PhantomData;

/// A histogram that records nothing.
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

/// Percentiles, which are always zero.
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

/// A chart that is always empty.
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
