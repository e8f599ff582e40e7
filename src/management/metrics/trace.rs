//! Message trace metrics: events written and dropped, and disk use.

use super::MetricsState;
use super::text::{FamilyKind, MetricsWriter};

/// Writes the trace metrics. Span metrics are included only if a collector is configured.
pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let trace = &state.node.trace;
    let [events, dropped, bytes] = trace.stats();
    let mut write_metric = |name: &str, kind, help: &str, value: u64| {
        text.raw_family(name, kind, help);
        text.sample("", value);
    };
    let help = "Trace events written";
    write_metric(
        "leveret_trace_events_total",
        FamilyKind::Counter,
        help,
        events,
    );
    let help = "Trace events dropped because the writer was overloaded or disk space was low";
    write_metric(
        "leveret_trace_dropped_total",
        FamilyKind::Counter,
        help,
        dropped,
    );
    let help = "Disk space used by message traces";
    write_metric("leveret_trace_bytes", FamilyKind::Gauge, help, bytes);
    if let Some(spans) = &trace.spans {
        let [sent, dropped] = spans.stats();
        let help = "Spans accepted by the OpenTelemetry collector";
        write_metric("leveret_spans_sent_total", FamilyKind::Counter, help, sent);
        let help =
            "Spans dropped because the collector rejected them, or was unreachable or too slow";
        write_metric(
            "leveret_spans_dropped_total",
            FamilyKind::Counter,
            help,
            dropped,
        );
    }
}
