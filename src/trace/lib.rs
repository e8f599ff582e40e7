//! The trace: what became of messages, noted on the node where it happens and found again by id, header, queue or time.
//!
//! Need: whoever asks where an order went gets its whole story, across queues and nodes, and whoever does not trace pays nothing.
//! Shape: neighbours gather where they happen ([`Run`]); [`Trace::note_run`] writes them into a buffer as one record; one task
//! appends the buffer to files of their own ([`log`], [`files`]); [`Trace::read`] goes through them by time ([`read`]); [`Spans`]
//! tells a collector of OpenTelemetry the same in its words.
//! Invariants: nobody ever waits for the trace: what does not fit is dropped and counted; bodies are never kept; the times of a
//! node's records only rise. Limits: bytes and age of the files, by configuration.
//! Not here: what is traced and when something is noted (`broker::story`), JSON for people.

mod files;
mod log;
mod read;
mod record;
mod run;
mod spans;
mod uid;

#[cfg(test)]
mod test;

pub use log::{Trace, TraceOptions, start};
pub use read::{Page, Wanted};
pub use record::{Event, Field, Kind, Recorder, Value, fields};
pub use run::{Gathered, Row, Run};
pub use spans::{Endpoint, Span, SpanKind, Spans};
pub use uid::Uid;
