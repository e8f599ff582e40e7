//! The counters of the stream protocol's error responses, under RabbitMQ's names.

use prometheus::{IntCounterVec, Opts};

const NAMES: [(u16, &str); 15] = [
    (2, "stream_does_not_exist"),
    (3, "subscription_id_already_exists"),
    (4, "subscription_id_does_not_exist"),
    (5, "stream_already_exists"),
    (6, "stream_not_available"),
    (7, "sasl_mechanism_not_supported"),
    (8, "authentication_failure"),
    (9, "sasl_error"),
    (12, "vhost_access_failure"),
    (13, "unknown_frame"),
    (14, "frame_too_large"),
    (15, "internal_error"),
    (16, "access_refused"),
    (17, "precondition_failed"),
    (18, "publisher_does_not_exist"),
];

/// A counter for each response code. Its series appears with the first error.
#[derive(Clone, Debug, Default)]
pub struct StreamErrorCounters(std::sync::Arc<[(u16, IntCounterVec)]>);

impl StreamErrorCounters {
    pub(crate) fn new(
        register: impl Fn(prometheus::Result<IntCounterVec>) -> IntCounterVec,
    ) -> Self {
        let counter = |(code, name)| {
            let options = Opts::new(
                format!("rabbitmq_global_stream_error_{name}_total"),
                format!("Stream protocol errors with code {code}"),
            );
            (code, register(IntCounterVec::new(options, &["protocol"])))
        };
        Self(NAMES.map(counter).into())
    }

    /// Counts a response code, if it is an error.
    pub fn count(&self, code: u16) {
        if let Some((_, counter)) = self.0.iter().find(|(known, _)| *known == code) {
            counter.with_label_values(&["stream"]).inc();
        }
    }
}
