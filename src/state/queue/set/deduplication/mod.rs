//! Recognises a publish that a queue has already stored, by its [`PublishIdentity`]. A duplicate is confirmed, and not stored again.
//!
//! - [`window`] remembers the application's keys for a time, in queues with `x-deduplication`.
//! - [`sequences`] remembers the transport's recent numbers, for every queue.
//! - A stream remembers only the last number of each of its named publishers, because clients can ask for it ([`super::tracking`]).

mod sequences;
mod window;

pub(super) use sequences::ForwardedMessages;
pub(super) use window::DeduplicationWindow;
pub use window::WindowEntry;

use super::command::{DeduplicationKey, Enqueue, PublishIdentity, Source};
use super::effect::{Effect, Effects, Reply};
use super::legacy::OldRule;
use super::machine::SetMachine;
use super::tracking::is_stream_publisher;
use leveret_base::{QueueId, SourceSequence};
use window::PublishOutcome;

impl SetMachine {
    /// Enqueues one message, unless its queue has already stored it.
    pub(super) fn enqueue_once(
        &mut self,
        source: Source,
        run: Enqueue,
        identity: PublishIdentity,
        effects: &mut Effects,
    ) {
        if identity
            .sequence
            .is_some_and(|sequence| self.count_duplicate(run.queue, sequence))
        {
            return;
        }
        let before = effects.len();
        match identity.key {
            Some(key) => self.enqueue_with_key(source, run, key, effects),
            None => self.enqueue(source, 0, run, effects),
        }
        let is_refusal = |effect: &Effect| matches!(effect, Effect::Refused(..));
        if let Some(sequence) = identity.sequence
            && !effects[before..].iter().any(is_refusal)
        {
            self.remember(run.queue, sequence);
        }
    }

    /// Returns whether the queue has stored the message with this number, and if so counts the duplicate.
    fn count_duplicate(&mut self, id: QueueId, sequence: SourceSequence) -> bool {
        let Some(queue) = self.queues.get_mut(&id) else {
            return self.forwarded.contains(sequence, id);
        };
        let is_duplicate = if queue.is_stream() && is_stream_publisher(sequence) {
            queue
                .tracking
                .get_or_insert_default()
                .has_stored(sequence, self.context.now)
        } else {
            self.forwarded.contains(sequence, id)
        };
        queue.counters.duplicates += u64::from(is_duplicate);
        is_duplicate
    }

    fn remember(&mut self, id: QueueId, sequence: SourceSequence) {
        let now = self.context.now;
        match self.queues.get_mut(&id) {
            Some(queue) if queue.is_stream() && is_stream_publisher(sequence) => {
                queue
                    .tracking
                    .get_or_insert_default()
                    .record_stored(sequence, now);
            }
            Some(_) => self.forwarded.insert(sequence, id, now),
            None => {}
        }
    }

    /// Enqueues one message, unless the queue's deduplication window contains its key.
    fn enqueue_with_key(
        &mut self,
        source: Source,
        run: Enqueue,
        key: DeduplicationKey,
        effects: &mut Effects,
    ) {
        let queue = self.queues.get_mut(&run.queue);
        if let Some(queue) = queue.filter(|queue| !queue.part.sealed)
            && let Some(window) = queue.config.deduplication
        {
            let refuses = queue.refuses_when_full() && queue.remaining_capacity(run.size) == 0;
            let outcome = if self.rules.include(OldRule::RefusedPublishIsRemembered) {
                PublishOutcome::Unchecked
            } else if refuses {
                PublishOutcome::Refused
            } else if queue.part.moved_in {
                PublishOutcome::StoredAfterMove
            } else {
                PublishOutcome::Stored
            };
            let seen_keys = queue.deduplication.get_or_insert_default();
            seen_keys.expire(window, self.context.now);
            if seen_keys.is_duplicate(key) {
                queue.counters.duplicates += 1;
                let first = key.first.and(seen_keys.originals().get(&key.name));
                effects.extend(first.map(|first| Effect::Duplicate(source, *first)));
                return;
            }
            seen_keys.record(key, outcome, self.context.now);
        }
        self.enqueue(source, 0, run, effects);
    }

    pub(super) fn export_forwarded(&self, queue: QueueId) -> Reply {
        match self.queues.contains_key(&queue) {
            true => Reply::Window(self.forwarded.export(queue)),
            false => Reply::NoQueue,
        }
    }
}
