//! The values by which a queue [recognises duplicates](crate::set::deduplication).

use super::forward::Forwarding;
use super::keys::MessageKey;
#[cfg(doc)]
use leveret_base::ClusterLevel;
use leveret_base::coding::Raw;
use leveret_base::{Millis, SourceSequence, Timestamp, fields};

/// The settings of an exchange's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExchangeCache {
    /// A number that no other exchange has had.
    pub id: u64,
    /// `x-cache-size`
    pub size: u32,
    /// `x-cache-ttl`
    pub ttl: Millis,
}

/// The key under which an exchange remembers a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CachedKey {
    /// A digest of `x-deduplication-header`.
    pub name: u128,
    /// The cache, with the message's own TTL if it has one.
    pub cache: ExchangeCache,
}

fields!(ExchangeCache { id, size, ttl });

fields!(CachedKey { name, cache });

/// Inclusive ranges of sequence numbers, sorted and disjoint.
pub type Gaps = Vec<(u64, u64)>;

/// One key of a deduplication window, as it is handed from one broker set to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WindowEntry {
    /// Digest of the message id or publisher id.
    pub name: u128,
    /// Time since the key was last used. It is relative because each broker set has its own clock.
    pub age: Millis,
    /// The publisher's highest sequence number; 0 for a message id.
    pub last: u64,
    /// Sequence numbers that were not stored. For a broker set's source, these are instead the stored ones, and `last` is the floor.
    pub gaps: Gaps,
}

fields!(WindowEntry {
    name,
    age,
    last,
    gaps
});

/// A place among a window's keys, which are ordered by their last use and then by name.
pub type KeyCursor = (Timestamp, u128);

/// A part of a window, for another partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportedKeys {
    /// The encoded keys, each with its first publish.
    pub keys: Vec<u8>,
    /// The start of the next export. That includes every key that is used in the meantime.
    pub next: KeyCursor,
    /// Whether the window has further keys already.
    pub has_more: bool,
}

fields!(ExportedKeys { keys as Raw, next, has_more });

/// The values by which a queue recognises a publish that it has already stored. A publish can have both from
/// [`ClusterLevel::SEVENTH`] on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishIdentity {
    /// The application's key, which only a queue with `x-deduplication` checks.
    pub key: Option<DeduplicationKey>,
    /// The transport's number, which every queue checks (from [`ClusterLevel::SIXTH`] on).
    pub sequence: Option<SourceSequence>,
    /// The key that it has while it is in a queue with `x-message-keys` (from [`ClusterLevel::SEVENTH`] on).
    pub message_key: Option<MessageKey>,
    /// Its key in a deduplicating exchange that it has passed (from [`ClusterLevel::SEVENTH`] on).
    pub cached: Option<CachedKey>,
    /// Set if a broker set forwards it (from [`ClusterLevel::EIGHTH`] on).
    pub forwarding: Option<Forwarding>,
}

fields!(PublishIdentity {
    key,
    sequence,
    message_key,
    cached,
    forwarding
});
fields!(DeduplicationKey {
    name,
    number,
    first
});

impl PublishIdentity {
    /// Returns whether nothing identifies the publish.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.key.is_none()
            && self.sequence.is_none()
            && self.message_key.is_none()
            && self.cached.is_none()
            && self.forwarding.is_none()
    }
}

impl From<DeduplicationKey> for PublishIdentity {
    fn from(key: DeduplicationKey) -> Self {
        Self {
            key: Some(key),
            ..Self::default()
        }
    }
}

impl From<SourceSequence> for PublishIdentity {
    fn from(sequence: SourceSequence) -> Self {
        Self {
            sequence: Some(sequence),
            ..Self::default()
        }
    }
}

/// The key that an application gives a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeduplicationKey {
    /// A digest of the message ID, or of the publisher's ID.
    pub name: u128,
    /// The publisher's sequence number, or 0 for a message ID.
    pub number: u64,
    /// The identity reported to a client that publishes a duplicate (from [`ClusterLevel::FIFTH`] on).
    pub first: Option<OriginalPublish>,
}

/// The identity of the first publish with a deduplication key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OriginalPublish {
    /// The message's id, a UUID.
    pub id: u128,
    /// Its sequence number.
    pub number: u64,
}

fields!(OriginalPublish { id, number });
