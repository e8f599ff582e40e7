//! The caches of the `x-message-deduplication` exchanges that route to one queue (feature level 7).
//!
//! A cache is in the queue, so that remembering a key and storing its message are one step.
//!
//! A full cache drops its oldest key, whatever the TTLs. So every key is due after the longest TTL, which sorts the keys by age, and its
//! value is its expiry. Below feature level 8, a key is due when it expires, and has no value.

use std::collections::BTreeMap;

use super::EXPIRED_KEYS_MAX;
use crate::set::index::{PageContext, TimedEntry, TimedTable};
use crate::set::model::Rules;
use crate::set::model::{CachedKey, OldRule};
use leveret_base::{Millis, Timestamp, fields, limits};

/// The most keys in all caches of a broker set.
pub(crate) const SET_KEYS_MAX: u64 = 1_000_000 + CACHE_WEIGHT;
/// An empty cache takes the memory of this many keys.
pub(crate) const CACHE_WEIGHT: u64 = 16;

#[derive(Default)]
pub(crate) struct ExchangeCaches {
    pub by_id: BTreeMap<u64, TimedTable>,
}

fields!(ExchangeCaches { by_id });

fn expiry(entry: &TimedEntry) -> Timestamp {
    match entry.value.1 {
        Timestamp(0) => entry.due,
        at => at,
    }
}

/// Drops up to `max` expired keys from the front, and returns their number.
pub(crate) fn expire(
    cache: &mut TimedTable,
    max: usize,
    now: Timestamp,
    store: &mut PageContext,
) -> usize {
    (0..max)
        .map_while(|_| {
            cache
                .first()
                .filter(|first| expiry(first) <= now)
                .map(|first| cache.remove(first, store))
        })
        .count()
}

impl ExchangeCaches {
    pub fn contains(&mut self, key: CachedKey, now: Timestamp, store: &mut PageContext) -> bool {
        let Some(cache) = self.by_id.get_mut(&key.cache.id) else {
            return false;
        };
        expire(cache, EXPIRED_KEYS_MAX.get(), now, store);
        let Some(entry) = cache.find(key.name, store) else {
            return false;
        };
        if expiry(&entry) <= now {
            cache.remove(entry, store);
        }
        expiry(&entry) > now
    }

    /// Adds a key that [`Self::contains`] has not found.
    pub fn insert(
        &mut self,
        key: CachedKey,
        now: Timestamp,
        rules: Rules,
        store: &mut PageContext,
    ) {
        let cache = self.by_id.entry(key.cache.id).or_default();
        let expiry = now.plus(key.cache.ttl);
        // A policy may have lowered the size, so several keys may have to go.
        let (due, value, dropped_max) = match rules.include(OldRule::FullCacheDropsFirstToExpire) {
            true => (expiry, Timestamp(0), 1),
            false => (
                now.plus(Millis(limits::TTL_MS_MAX)),
                expiry,
                EXPIRED_KEYS_MAX.get() as u64,
            ),
        };

        for _ in 0..(cache.len() + 1)
            .saturating_sub(key.cache.size.into())
            .min(dropped_max)
        {
            cache.pop_first(store);
        }
        cache.add(
            TimedEntry {
                name: key.name,
                due,
                value: (0, value),
            },
            store,
        );
    }
}
