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
    let help = "Events of traced messages and queues that were written";
    one(
        "leveret_trace_events_total",
        FamilyKind::Counter,
        help,
        events,
    );
    let help = "Events that were dropped: more came than were written, or the disk is short";
    one(
        "leveret_trace_dropped_total",
        FamilyKind::Counter,
        help,
        dropped,
    );
    let help = "What the trace takes of the disk";
    one("leveret_trace_bytes", FamilyKind::Gauge, help, bytes);
    if let Some(spans) = &trace.spans {
        let [sent, dropped] = spans.figures();
        let help = "Spans that the collector took";
        one("leveret_spans_sent_total", FamilyKind::Counter, help, sent);
        let help = "Spans that were dropped: the collector was away, or too slow";
        one(
            "leveret_spans_dropped_total",
            FamilyKind::Counter,
            help,
            dropped,
        );
    }
}
