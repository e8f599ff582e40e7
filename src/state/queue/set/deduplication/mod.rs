//! Recognises a publish that a queue has already stored, by its [`PublishIdentity`]. A duplicate is confirmed, and not stored again.
//!
//! - [`window`] remembers the application's keys for a time, in queues with `x-deduplication`.
//! - [`sequences`] remembers the transport's recent numbers, for every queue.
//! - A stream remembers only the last number of each of its named publishers, because clients can ask for it ([`super::tracking`]).

mod sequences;
mod window;

pub(super) use sequences::ForwardedMessages;
pub(super) use window::{DeduplicationWindow, PublishOutcome};
pub use window::{ExportedKeys, KeyCursor, WindowEntry};

use super::command::{DeduplicationKey, Enqueue, PublishIdentity, Source};
use super::effect::{Effect, Effects, Reply};
use super::machine::SetMachine;
use leveret_base::{QueueId, SourceSequence};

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
        queue.count_duplicate(sequence, &self.forwarded, self.context.now)
    }

    fn remember(&mut self, id: QueueId, sequence: SourceSequence) {
        let now = self.context.now;
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.remember(sequence, &mut self.forwarded, now);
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
        if let Some(queue) = queue
            && queue.record_key(source, run, key, &mut self.context, effects)
        {
            return;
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
