//! A history of client operations and their results, and a check that a queue may behave that way.
//!
//! Under faults, only the complete history reveals a lost, invented or duplicated message, so it is checked at the end of the run.
//! [`History`] takes events from any task, in the order in which clients observed them. [`check`](mod@check) makes one pass over them, with
//! a small state per message, and returns a [`Report`].
//!
//! A *publisher* is one channel on one connection. A reconnect makes a new publisher, because order holds only per channel. The same
//! applies to a *consumer*. Each publisher numbers its messages from 1.
//!
//! Limits: 16 bytes per event, kept until the end; 16 million publishers; 65,000 each of consumers, queues and nodes.

mod body;
mod check;
mod order;
mod record;
mod report;
#[cfg(test)]
mod test;

pub use body::{body, parse};
pub use check::{CheckRules, check};
pub use record::{ConsumerMode, Event, EventKind, History};
pub use report::{DuplicateCause, Report};

/// Identifies a message by its publisher and its sequence number, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Message {
    /// The publisher's ID.
    pub publisher: u32,
    /// Its number.
    pub number: u64,
}
