//! The message trace: events are recorded on the node where they happen, and found by ID, header, queue or time.
//!
//! An operator can follow a message across queues and nodes, and untraced messages cost nothing. Consecutive events are collected at their
//! source ([`EventRun`]), and [`Trace::record_run`] writes them to a buffer as one record. One task appends the buffer to the trace files
//! ([`log`], [`files`]). [`Trace::read`] scans them in time order ([`read`]). [`SpanExporter`] exports the same information to an
//! OpenTelemetry collector.
//!
//! Recording never blocks: events that do not fit are dropped and counted. Message bodies are never stored. The timestamps of a node's
//! records never decrease. The size and age of the files are limited by configuration.
//!
//! `leveret_core::message_trace` decides which messages are traced and when events are recorded. The HTTP API renders them as JSON.

mod collector;
mod exporter;
mod files;
mod log;
mod read;
mod record;
mod run;
mod spans;
mod uid;

#[cfg(test)]
mod test;

pub use collector::{CollectorEndpoint, CollectorHeader, InvalidEndpoint, InvalidHeader};
pub use exporter::SpanExporter;
pub use log::{Trace, TraceOptions, start};
pub use read::{TracePage, TraceQuery};
pub use record::{Event, Field, FieldWriter, Kind, Value, fields};
pub use run::{EventBuffer, EventRun, MessageSequence};
pub use spans::{Span, SpanKind};
pub use uid::Uid;
