//! Counters and gauges, and the limit on repeated log lines.

pub(crate) mod meters;
pub(crate) mod protocol_counters;
pub(crate) mod published_queues;
pub(crate) mod stats;
pub(crate) mod stream_errors;
pub(crate) mod tally;
