//! Recognises a publish that a queue has already stored, by its [`PublishIdentity`]. A duplicate is confirmed, and not stored again.
//!
//! - [`window`] remembers the application's keys for a time, in queues with `x-deduplication`.
//! - [`sequences`] remembers the transport's recent numbers, for every queue.
//! - [`caches`] remembers the keys of deduplicating exchanges.
//! - A stream remembers only the last number of each of its named publishers, because clients can ask for it ([`super::tracking`]).

mod caches;
mod sequences;
mod window;

pub(super) use caches::ExchangeCaches;
pub use caches::{CachedKey, ExchangeCache};
pub(super) use sequences::ForwardedMessages;
pub(super) use window::{DeduplicationWindow, PublishOutcome};
pub use window::{ExportedKeys, KeyCursor, WindowEntry};

use super::command::{Enqueue, PublishIdentity, Source};
use super::effect::{Effect, Effects, Reply};
use super::machine::SetMachine;
use leveret_base::{QueueId, SourceSequence};

/// The most expired keys that one publish drops, so that the first after a long pause does not hold up the broker set.
pub(super) const EXPIRED_KEYS_MAX: usize = 64;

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
        let (before, now) = (effects.len(), self.context.now);
        let mut queue = self.queues.get_mut(&run.queue);
        if queue
            .as_mut()
            .zip(identity.cached)
            .is_some_and(|(queue, key)| queue.count_cached(key, &mut self.context))
        {
            return;
        }
        if !queue.zip(identity.key).is_some_and(|(queue, key)| {
            queue.record_key(
                source,
                run,
                (key, identity.message_key),
                &mut self.context,
                effects,
            )
        }) {
            self.enqueue(source, 0, (run, identity.message_key), effects);
        }
        let is_refused = effects[before..]
            .iter()
            .any(|effect| matches!(effect, Effect::Refused(..)));
        let Some(queue) = self.queues.get_mut(&run.queue).filter(|_| !is_refused) else {
            return;
        };
        if let Some(sequence) = identity.sequence {
            queue.remember(sequence, &mut self.forwarded, now);
        }
        if let Some(key) = identity.cached {
            queue.cache(key, &mut self.context);
        }
    }

    /// Returns whether the queue has stored the message with this number, and if so counts the duplicate.
    fn count_duplicate(&mut self, id: QueueId, sequence: SourceSequence) -> bool {
        let Some(queue) = self.queues.get_mut(&id) else {
            return self.forwarded.contains(sequence, id);
        };
        queue.count_duplicate(sequence, &self.forwarded, self.context.now)
    }

    pub(super) fn export_forwarded(&self, queue: QueueId) -> Reply {
        match self.queues.contains_key(&queue) {
            true => Reply::Window(self.forwarded.export(queue)),
            false => Reply::NoQueue,
        }
    }
}
