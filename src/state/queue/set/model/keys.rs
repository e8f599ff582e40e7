//! Messages by key (feature level 7). A queue keeps the first or the latest message with each key, and a client can cancel or
//! reschedule a waiting message by its key.
//!
//! A message has its key until it leaves the queue. The queue's side is in `queue::keyed`.

use leveret_base::{Millis, fields, variants};

/// The rule for a new message whose key is already in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyMode {
    /// It drops the new message.
    KeepFirst,
    /// It removes the waiting messages with that key.
    KeepLatest,
    /// It keeps both.
    KeepAll,
    /// Like `KeepFirst`, but a client's publish is refused rather than confirmed, as by RabbitMQ's plugin (feature level 8).
    RefuseDuplicates,
}

impl KeyMode {
    /// Returns the mode that replaces this one below feature level 8.
    #[must_use]
    pub fn without_refusals(self) -> Self {
        match self {
            Self::RefuseDuplicates => Self::KeepFirst,
            mode => mode,
        }
    }
}

/// The way in which a message with a key reaches its queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyRole {
    /// A client has published it.
    #[default]
    Published,
    /// A link forwards it. A leased message does not make it a duplicate, because that may be its own original.
    Forwarded,
    /// It has waited in a delayed exchange. It replaces no message, because it may be the older one.
    Delayed,
    /// It is a dead letter, or an operator has moved or replayed it. It replaces no message, and is no duplicate.
    Returning,
}

/// 96 bits of the digest of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageKey {
    /// The part that the message's run holds. It is never 0.
    pub(crate) start: u32,
    pub(crate) rest: u64,
    /// How its message meets others with the same key.
    pub role: KeyRole,
}

impl MessageKey {
    /// Creates the key with this digest.
    #[must_use]
    pub fn new(digest: u128) -> Self {
        Self {
            start: ((digest >> 64) as u32).max(1),
            rest: digest as u64,
            role: KeyRole::Published,
        }
    }

    /// Returns the number that selects its partition.
    #[must_use]
    pub fn selector(self) -> u64 {
        self.rest
    }
}

/// A change of the waiting messages with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// Removes them.
    Cancel,
    /// Makes them visible after this delay.
    Reschedule(Millis),
}

variants!(KeyMode { 0 => KeepFirst, 1 => KeepLatest, 2 => KeepAll, 3 => RefuseDuplicates });
variants!(KeyRole { 0 => Published, 1 => Forwarded, 2 => Delayed, 3 => Returning });
variants!(KeyChange { 0 => Cancel, 1 => Reschedule(delay) });
fields!(MessageKey { start, rest, role });
