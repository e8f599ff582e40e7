//! The caches of the `x-message-deduplication` exchanges that route to one queue (feature level 7).
//!
//! A cache is in the queue, so that remembering a key and storing its message are one step. Each is a [`DeduplicationWindow`] of length 0,
//! in which a key's time is that of its expiry.

use std::collections::BTreeMap;

use super::{DeduplicationWindow, EXPIRED_KEYS_MAX, PublishOutcome};
use crate::set::command::DeduplicationKey;
use crate::set::stored::{In, Out, Stored, fields};
use leveret_base::coding::Truncated;
use leveret_base::{Millis, limits};

/// An empty cache takes the memory of this many keys.
const CACHE_WEIGHT: u64 = 16;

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

#[derive(Default)]
pub(in crate::set) struct ExchangeCaches {
    by_id: BTreeMap<u64, DeduplicationWindow>,
    /// The number of all keys, plus [`CACHE_WEIGHT`] for each cache.
    weight: u64,
    /// The cache that lost the last key because all of them were full together.
    last_trimmed: u64,
}

fields!(ExchangeCache { id, size, ttl });
fields!(CachedKey { name, cache });
fields!(ExchangeCaches {
    by_id,
    weight,
    last_trimmed
});

impl CachedKey {
    fn in_window(self) -> DeduplicationKey {
        DeduplicationKey {
            name: self.name,
            number: 0,
            first: None,
        }
    }
}

impl ExchangeCaches {
    fn change<T>(&mut self, id: u64, change: impl FnOnce(&mut DeduplicationWindow) -> T) -> T {
        let weight = |window: &DeduplicationWindow| {
            window.len() as u64 + CACHE_WEIGHT * u64::from(window.len() > 0)
        };
        let window = self.by_id.entry(id).or_default();
        self.weight -= weight(window);
        let result = change(window);
        self.weight += weight(window);
        if window.len() == 0 {
            self.by_id.remove(&id);
        }
        result
    }

    pub fn contains(&mut self, key: CachedKey, now: Millis) -> bool {
        self.change(key.cache.id, |window| {
            window.expire(key.name, EXPIRED_KEYS_MAX, Millis(0), now);
            window.is_duplicate(key.in_window())
        })
    }

    pub fn insert(&mut self, key: CachedKey, now: Millis) {
        self.change(key.cache.id, |window| {
            if window.len() >= key.cache.size as usize {
                window.forget_oldest();
            }
            window.record(
                key.in_window(),
                PublishOutcome::Stored,
                now.plus(key.cache.ttl),
            );
        });
        while self.weight > limits::DEDUPLICATION_KEYS_MAX as u64 + CACHE_WEIGHT {
            // A cache of at least the average size loses a key. Otherwise that of a deleted exchange would keep its room for ever.
            let average =
                (self.weight / self.by_id.len().max(1) as u64).saturating_sub(CACHE_WEIGHT);
            let mut caches = self.by_id.range(self.last_trimmed..).chain(&self.by_id);
            let Some((&id, _)) = caches.find(|(_, window)| window.len() as u64 >= average) else {
                return;
            };
            self.last_trimmed = id;
            self.change(id, DeduplicationWindow::forget_oldest);
        }
    }
}
