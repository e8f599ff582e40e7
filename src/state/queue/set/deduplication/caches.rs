//! The caches of the `x-message-deduplication` exchanges that route to one queue (feature level 7).
//!
//! A cache is in the queue, so that remembering a key and storing its message are one step. Each is a [`DeduplicationWindow`] of length 0,
//! in which a key's time is that of its expiry.

use std::collections::BTreeMap;

use super::{DeduplicationWindow, EXPIRED_KEYS_MAX, PublishOutcome};
use crate::set::command::DeduplicationKey;
use crate::set::machine::SetMachine;
use crate::set::stored::{In, Out, Stored, fields};
use leveret_base::Millis;
use leveret_base::coding::Truncated;

/// The most keys in all caches of a broker set.
const SET_KEYS_MAX: usize = 1_000_000 + CACHE_WEIGHT;
/// An empty cache takes the memory of this many keys.
const CACHE_WEIGHT: usize = 16;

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
}

fields!(ExchangeCache { id, size, ttl });
fields!(CachedKey { name, cache });
fields!(ExchangeCaches { by_id });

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
    pub fn contains(&mut self, key: CachedKey, now: Millis) -> bool {
        self.by_id.get_mut(&key.cache.id).is_some_and(|window| {
            window.expire(key.name, EXPIRED_KEYS_MAX, Millis(0), now);
            window.is_duplicate(key.in_window())
        })
    }

    pub fn insert(&mut self, key: CachedKey, now: Millis) {
        let window = self.by_id.entry(key.cache.id).or_default();
        if window.len() >= key.cache.size as usize {
            window.forget_oldest();
        }
        window.record(
            key.in_window(),
            PublishOutcome::Stored,
            now.plus(key.cache.ttl),
        );
    }
}

impl SetMachine {
    /// Drops up to `expired_max` expired keys. If the rest exceed the limit, it cuts the largest caches to the same size.
    pub(in crate::set) fn trim_exchange_caches(&mut self, mut expired_max: usize) {
        let mut windows = Vec::new();
        for caches in self
            .queues
            .values_mut()
            .filter_map(|queue| queue.exchange_caches_mut())
        {
            caches.by_id.retain(|_, window| {
                let before = window.len();
                window.expire(0, expired_max, Millis(0), self.context.now);
                expired_max = expired_max.saturating_sub(before - window.len());
                window.len() > 0
            });
            windows.extend(caches.by_id.values_mut());
        }
        windows.sort_by_key(|window| window.len());
        let mut room = SET_KEYS_MAX.saturating_sub(CACHE_WEIGHT * windows.len());
        for (remaining, window) in (1..=windows.len()).rev().zip(windows) {
            (room / remaining..window.len()).for_each(|_| window.forget_oldest());
            room -= window.len();
        }
    }
}
