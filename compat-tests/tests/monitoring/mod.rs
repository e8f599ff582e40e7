//! Monitoring: logs, events, metrics, traces, `doctor` and the web UI.

mod alarms;
pub mod doctor;
mod events;
mod log_messages;
pub mod otlp;
mod page;
mod prometheus;
