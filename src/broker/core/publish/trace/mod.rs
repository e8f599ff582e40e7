//! The message trace and the firehose.

pub(crate) mod firehose;
pub(crate) mod message_trace;
pub(crate) mod traced_publishes;
