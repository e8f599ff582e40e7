//! The replicated state machine of the queues. It is deterministic: no clock, files, sockets, randomness or hash-map iteration.
//!
//! - [`set`]: the queue state machine, one per broker set.
//! - [`batch`]: the encoding of an entry: many commands, and a CRC for each message.

pub mod batch;
pub mod set;

use leveret_base::Timestamp;

/// The metadata of an entry, passed to the state machine with its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// Raft log index of the entry.
    pub index: u64,
    /// The leader's clock when it sealed the entry. State machines use `max(last, now)`.
    pub now: Timestamp,
}
