//! Message trace metrics: events written and dropped, and disk use.

use super::MetricsState;
use super::text::MetricsWriter;

/// Writes the trace metrics. Span metrics are included only if a collector is configured.
pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let trace = &state.node.trace;
    let [events, dropped, bytes] = trace.stats();
    let help = "Trace events written";
    text.raw_single("leveret_trace_events_total", help, events);
    let help = "Trace events dropped because the writer was overloaded or disk space was low";
    text.raw_single("leveret_trace_dropped_total", help, dropped);
    let help = "Disk space used by message traces";
    text.raw_single("leveret_trace_bytes", help, bytes);
    if let Some(spans) = &trace.spans {
        let [sent, dropped] = spans.stats();
        let help = "Spans accepted by the OpenTelemetry collector";
        text.raw_single("leveret_spans_sent_total", help, sent);
        let help =
            "Spans dropped because the collector rejected them, or was unreachable or too slow";
        text.raw_single("leveret_spans_dropped_total", help, dropped);
    }
}
