//! A queue's side of [deduplication](crate::set::deduplication).

use super::QueueHeader;
use crate::set::deduplication::{
    DeduplicationWindow, EXPIRED_KEYS_MAX, ExchangeCaches, PublishOutcome,
};
use crate::set::index::TimedTable;
use crate::set::model::{
    CachedKey, DeduplicationKey, Effect, Effects, ExportedKeys, KeyCursor, KnownSources, OldRule,
    Source, WindowEntry,
};
use crate::set::queue::context::QueueContext;
use leveret_base::{Millis, Timestamp};

impl QueueHeader {
    pub fn deduplication(&self) -> Option<&DeduplicationWindow> {
        self.deduplication.as_deref()
    }

    pub fn sources(&self) -> Option<&KnownSources> {
        self.sources.as_deref()
    }

    pub fn sources_mut(&mut self) -> &mut KnownSources {
        self.sources.get_or_insert_default()
    }

    pub fn forget_deduplication_keys(&mut self) {
        self.deduplication = None;
    }

    /// Returns the cache of each exchange, with that exchange's ID.
    pub fn caches(&self) -> impl Iterator<Item = (u64, &TimedTable)> {
        let caches = self.exchange_caches.iter().flat_map(|caches| &caches.by_id);
        caches.map(|(id, cache)| (*id, cache))
    }

    /// Returns whether an exchange has routed this key to the queue before, and if so counts the duplicate.
    pub fn count_cached(&mut self, key: CachedKey, context: &mut QueueContext) -> bool {
        let is_duplicate = self
            .exchange_caches
            .as_mut()
            .is_some_and(|caches| caches.contains(key, context.now, context.store.get_mut()));
        self.counters.duplicates += u64::from(is_duplicate);
        is_duplicate
    }

    pub fn exchange_caches_mut(&mut self) -> Option<&mut ExchangeCaches> {
        self.exchange_caches.as_deref_mut()
    }

    pub fn cache(&mut self, key: CachedKey, context: &mut QueueContext) {
        self.exchange_caches.get_or_insert_default().insert(
            key,
            context.now,
            context.rules,
            context.store.get_mut(),
        );
    }

    pub fn export_keys(&self, from: KeyCursor, now: Timestamp) -> ExportedKeys {
        let window = self.deduplication().zip(self.config.deduplication);
        window.map_or_else(ExportedKeys::default, |(keys, span)| {
            keys.export_from(from.max((now.minus(span), 0)), now)
        })
    }

    pub fn import_keys(&mut self, keys: &[u8], is_partial: bool, now: Timestamp) {
        if let Some(span) = self.config.deduplication {
            let window = self.deduplication.get_or_insert_default();
            window.import_all(keys, is_partial, span, now);
            if is_partial && keys.is_empty() {
                window.reopen_sequences();
            }
        }
    }

    pub fn import_window(&mut self, entries: &[WindowEntry], now: Timestamp) {
        if self.config.deduplication.is_some() {
            let window = self.deduplication.get_or_insert_default();
            entries.iter().for_each(|entry| window.import(entry, now));
        }
    }

    /// Returns whether the queue would drop a publish with this key now.
    pub fn has_recorded(&mut self, key: DeduplicationKey, now: Timestamp) -> bool {
        let span = self.deduplication_span();
        self.deduplication
            .as_mut()
            .zip(span)
            .is_some_and(|(window, span)| {
                window.expire(key.name, 0, span, now);
                window.is_duplicate(key)
            })
    }

    /// Returns how long the key of a publish is remembered, if it is.
    pub fn deduplication_span(&self) -> Option<Millis> {
        self.config.deduplication.filter(|_| !self.part.is_sealed())
    }

    /// Adds the key of a publish to the queue's window. If it is already there, counts and reports the duplicate, and returns true.
    pub fn record_key(
        &mut self,
        source: Source,
        (key, span): (DeduplicationKey, Millis),
        outcome: PublishOutcome,
        context: &QueueContext,
        effects: &mut Effects,
    ) -> bool {
        let seen_keys = self.deduplication.get_or_insert_default();
        let max = if context.rules.include(OldRule::StepsAreUnlimited) {
            usize::MAX
        } else {
            EXPIRED_KEYS_MAX.get()
        };
        seen_keys.expire(key.name, max, span, context.now);
        if seen_keys.is_duplicate(key) {
            self.counters.duplicates += 1;
            let first = key.first.and(seen_keys.originals().find(key.name));
            effects.extend(first.map(|(_, first)| Effect::Duplicate(source, first)));
            return true;
        }
        seen_keys.record(key, outcome, context.now);
        false
    }
}
