//! A queue's side of [deduplication](crate::set::deduplication).

use super::Queue;
use super::context::QueueContext;
use super::tracking::{StreamTracking, is_stream_publisher};
use crate::set::deduplication::{
    EXPIRED_KEYS_MAX, ExchangeCaches, ForwardedMessages, PublishOutcome,
};
use crate::set::model::{
    CachedKey, DeduplicationKey, Effect, Effects, Enqueue, ExportedKeys, KeyCursor, MessageKey,
    OldRule, Source,
};
use leveret_base::{Millis, SourceSequence};

impl Queue {
    /// Returns a stream's stored offsets, publishers and groups, and creates that state if it is missing.
    pub fn tracking_or_default(&mut self) -> &mut StreamTracking {
        self.tracking.get_or_insert_default()
    }

    /// Returns whether the queue has stored the message with this number, and if so counts the duplicate.
    pub fn count_duplicate(
        &mut self,
        sequence: SourceSequence,
        forwarded: &ForwardedMessages,
        now: Millis,
    ) -> bool {
        let is_duplicate = if self.is_stream() && is_stream_publisher(sequence) {
            self.tracking_or_default().has_stored(sequence, now)
        } else {
            forwarded.contains(sequence, self.id)
        };
        self.counters.duplicates += u64::from(is_duplicate);
        is_duplicate
    }

    pub fn remember(
        &mut self,
        sequence: SourceSequence,
        forwarded: &mut ForwardedMessages,
        now: Millis,
    ) {
        if self.is_stream() && is_stream_publisher(sequence) {
            self.tracking_or_default().record_stored(sequence, now);
        } else {
            forwarded.insert(sequence, self.id, now);
        }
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

    pub(super) fn export_keys(&self, from: KeyCursor, now: Millis) -> ExportedKeys {
        let window = self.deduplication().zip(self.config.deduplication);
        window.map_or_else(ExportedKeys::default, |(keys, span)| {
            keys.export_from(from.max((now.since(span), 0)), now)
        })
    }

    pub(super) fn import_keys(&mut self, keys: &[u8], is_partial: bool, now: Millis) {
        if let Some(span) = self.config.deduplication {
            let window = self.deduplication.get_or_insert_default();
            window.import_all(keys, is_partial, span, now);
            if is_partial && keys.is_empty() {
                window.reopen_sequences();
            }
        }
    }

    /// Adds the key of a publish to the queue's window. If it is already there, counts and reports the duplicate, and returns true.
    pub fn record_key(
        &mut self,
        source: Source,
        run: Enqueue,
        (key, message_key): (DeduplicationKey, Option<MessageKey>),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> bool {
        let (rules, now) = (context.rules, context.now);
        let Some(window) = self.config.deduplication.filter(|_| !self.part.is_sealed()) else {
            return false;
        };
        let outcome = if rules.include(OldRule::RefusedPublishIsRemembered) {
            PublishOutcome::Unchecked
        } else if self.refuses(run.size, context)
            || message_key.is_some_and(|key| self.refuses_key(key, context))
        {
            PublishOutcome::Refused
        } else if self.part.has_moved_in() {
            PublishOutcome::StoredAfterMove
        } else {
            PublishOutcome::Stored
        };
        let seen_keys = self.deduplication.get_or_insert_default();
        let max = if rules.include(OldRule::StepsAreUnlimited) {
            usize::MAX
        } else {
            EXPIRED_KEYS_MAX
        };
        seen_keys.expire(key.name, max, window, now);
        if seen_keys.is_duplicate(key) {
            self.counters.duplicates += 1;
            let first = key.first.and(seen_keys.originals().find(key.name));
            effects.extend(first.map(|(_, first)| Effect::Duplicate(source, first)));
            return true;
        }
        seen_keys.record(key, outcome, now);
        false
    }
}
