//! Recognises a publish that a queue has already stored, by its [`PublishIdentity`]. A duplicate is confirmed, and not stored again.
//!
//! - [`window`] remembers the application's keys for a time, in queues with `x-deduplication`.
//! - [`sequences`] remembers the transport's recent numbers, for every queue.
//! - [`sources`] remembers the numbers of the messages that broker sets forward.
//! - [`caches`] remembers the keys of deduplicating exchanges.
//! - A stream remembers only the last number of each of its named publishers, because clients can ask for it
//!   ([`crate::set::queue::stream::tracking`]).

mod caches;
mod sequences;
mod sources;
mod window;

pub(crate) use self::caches::{CACHE_WEIGHT, ExchangeCaches, SET_KEYS_MAX, expire};
pub(crate) use self::sequences::ForwardedMessages;
pub(crate) use self::sources::ForwardVerdict;
pub(crate) use self::window::{DeduplicationWindow, PublishOutcome};
#[cfg(doc)]
use crate::set::model::PublishIdentity;
use leveret_base::Limit;

/// The most expired keys that one publish drops, so that the first after a long pause does not hold up the broker set.
pub(crate) const EXPIRED_KEYS_MAX: Limit<usize> = Limit::new(64, 1);
