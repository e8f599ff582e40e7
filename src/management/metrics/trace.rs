//! What the trace wrote and dropped, and what it takes of the disk.

use super::MetricsState;
use super::text::{FamilyKind, Text};

/// The trace's figures; those of spans only with a collector.
pub fn figures(text: &mut Text, state: &MetricsState) {
    let trace = &state.node.trace;
    let [events, dropped, bytes] = trace.figures();
    let mut one = |name: &str, kind, help: &str, value: u64| {
        text.raw_family(name, kind, help);
        text.sample("", value);
    };
    let help = "Trace events written";
    one(
        "leveret_trace_events_total",
        FamilyKind::Counter,
        help,
        events,
    );
    let help = "Trace events dropped because the writer was overloaded or disk space was low";
    one(
        "leveret_trace_dropped_total",
        FamilyKind::Counter,
        help,
        dropped,
    );
    let help = "Disk space used by message traces";
    one("leveret_trace_bytes", FamilyKind::Gauge, help, bytes);
    if let Some(spans) = &trace.spans {
        let [sent, dropped] = spans.figures();
        let help = "Spans accepted by the OpenTelemetry collector";
        one("leveret_spans_sent_total", FamilyKind::Counter, help, sent);
        let help = "Spans dropped because the collector was unreachable or too slow";
        one(
            "leveret_spans_dropped_total",
            FamilyKind::Counter,
            help,
            dropped,
        );
    }
}
