//! Selects the queues and exchanges whose messages are traced, by the argument `x-trace` or else the policy key `trace`.
//! `leveret_core::message_trace` records the events, and handles messages that request tracing themselves.

use crate::policy::EffectivePolicy;
use crate::queue::record::QueueRecord;
use crate::queue::table::QueueFeature;
use crate::route::{QueueTarget, Router};
use crate::table::lookup;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::Feature;

/// Specifies which publishes are traced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TraceMode {
    /// None, because the cluster's feature level does not support tracing.
    #[default]
    Never,
    /// Only messages that request it.
    OnRequest,
    /// All.
    Always,
}

/// Returns whether tracing is enabled by the argument, or else by the policy.
pub(crate) fn traced(arguments: &FieldTable, effective: Option<&EffectivePolicy>) -> bool {
    let policy = || lookup(&effective?.definition, "trace");
    lookup(arguments, "x-trace").or_else(policy) == Some(&AMQPValue::Boolean(true))
}

impl QueueRecord {
    /// Returns whether the queue's messages are traced.
    #[must_use]
    pub fn is_traced(&self) -> bool {
        traced(&self.arguments, self.effective.as_deref())
    }
}

impl Router<'_> {
    /// Returns the trace mode for publishes to `exchange` that are routed to `targets`.
    #[must_use]
    pub fn trace_mode(&self, vhost: &str, exchange: &str, targets: &[QueueTarget]) -> TraceMode {
        if !self.has(Feature::Tracing) {
            return TraceMode::Never;
        }
        let queue = self.queues().any_has(QueueFeature::Tracing, targets);
        let exchange = || self.vhosts().exchange(vhost, exchange);
        match queue || exchange().is_some_and(|exchange| exchange.traced) {
            true => TraceMode::Always,
            false => TraceMode::OnRequest,
        }
    }
}
