//! The room below the length limits of a bridge's destination.
//!
//! A consumer receives another message for each that it acknowledges. A bridge therefore keeps room for a whole prefetch while it consumes.
//! It would otherwise hold messages that it has to requeue when it stops, which counts towards a quorum queue's delivery limit.

use leveret_core::QueueDemand;

use super::source::SourceQueue;

/// A queue's `max-length` and `max-length-bytes`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LengthLimits {
    pub messages: Option<u64>,
    pub bytes: Option<u64>,
}

impl LengthLimits {
    /// Returns the limits that a queue's arguments and policies set at the source.
    pub fn at_source(queue: &SourceQueue) -> Self {
        let read = |settings: &str, prefix: &str| Self {
            messages: queue.0[settings][format!("{prefix}max-length")].as_u64(),
            bytes: queue.0[settings][format!("{prefix}max-length-bytes")].as_u64(),
        };
        read("arguments", "x-").stricter(read("effective_policy_definition", ""))
    }

    pub fn stricter(self, other: Self) -> Self {
        let lower = |a: Option<u64>, b| a.into_iter().chain(b).min();
        Self {
            messages: lower(self.messages, other.messages),
            bytes: lower(self.bytes, other.bytes),
        }
    }

    /// Returns the room in a queue with these limits. Without a size, only an empty queue is known to have room below a limit in bytes.
    pub fn room(self, demand: QueueDemand) -> Room {
        let is_empty = demand.ready == 0;
        let bytes = demand
            .ready_bytes
            .unwrap_or(if is_empty { 0 } else { u64::MAX });
        let below = |limit: Option<u64>, used| limit.map(|limit| limit.max(1).saturating_sub(used));
        Room {
            messages: below(self.messages, demand.ready),
            bytes: below(self.bytes, bytes),
            is_empty,
        }
    }
}

/// Estimates the size of a queue at the source, where AMQP shows only its length. The `listed` messages and bytes are some seconds old, so
/// the estimate is doubled. `largest` is the largest message that the bridge has returned.
pub(crate) fn estimated_bytes(
    ready: u64,
    listed: Option<(u64, u64)>,
    largest: Option<u64>,
) -> Option<u64> {
    let (messages, bytes) = listed.filter(|_| ready > 0)?;
    let added = match ready.saturating_sub(messages) {
        0 => 0,
        count => count.saturating_mul(largest?.max(bytes / messages.max(1))),
    };
    Some(bytes.saturating_add(added).saturating_mul(2))
}

/// The messages and bytes that a queue can still take. `None` means that it has no such limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    messages: Option<u64>,
    bytes: Option<u64>,
    /// An empty queue takes one message of any size, so that a message above the limit does not stop the migration.
    is_empty: bool,
}

impl Room {
    pub const NONE: Self = Self {
        messages: Some(0),
        bytes: None,
        is_empty: false,
    };

    pub fn is_limited(self) -> bool {
        self.messages.is_some() || self.bytes.is_some()
    }

    pub fn at_most(self, messages: Option<u64>) -> Self {
        let messages = self.messages.into_iter().chain(messages).min();
        Self { messages, ..self }
    }

    pub fn fits(self, bytes: u64) -> bool {
        self.messages != Some(0) && (self.is_empty || self.bytes.is_none_or(|room| bytes <= room))
    }

    /// Returns the number of messages to take at once. A limit in bytes is applied to one message at a time.
    pub fn batch_max(self) -> usize {
        let messages = self.messages.unwrap_or(u64::MAX);
        let messages = self.bytes.map_or(messages, |_| messages.min(1));
        usize::try_from(messages).unwrap_or(usize::MAX)
    }

    pub fn take(&mut self, messages: u64, bytes: u64) {
        self.messages = self.messages.map(|room| room.saturating_sub(messages));
        self.bytes = self.bytes.map(|room| room.saturating_sub(bytes));
        self.is_empty = false;
    }

    /// Returns how many messages fit, if none is larger than the `largest` so far.
    pub fn count(self, largest: Option<u64>) -> u64 {
        let by_size = self
            .bytes
            .map(|room| largest.map_or(0, |size| room / size.max(1)));
        self.at_most(by_size).messages.unwrap_or(u64::MAX)
    }

    /// Returns the prefetch of a new consumer. It leaves half of the room, so that the consumer need not be cancelled at its first message.
    pub fn prefetch(self, largest: Option<u64>) -> u16 {
        u16::try_from((self.count(largest) / 2).max(1)).unwrap_or(u16::MAX)
    }
}
