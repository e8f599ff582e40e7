//! Publishing, reading, changing and tracing messages.

pub mod history;
pub mod message_actions;
pub mod message_keys;
pub mod messages;
pub mod peek;
pub mod receipts;
pub mod timeline;
pub mod trace;
