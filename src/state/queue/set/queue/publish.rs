//! A publish to a queue of any kind, and the ways to recognise it as a [duplicate](crate::set::deduplication).

use super::Queue;
use super::context::QueueContext;
use super::stream::tracking::is_stream_publisher;
use crate::set::deduplication::{ForwardedMessages, PublishOutcome};
use crate::set::model::{DeduplicationKey, Effects, Enqueue, MessageKey, OldRule, Source};
use leveret_base::{SourceSequence, Timestamp};

impl Queue {
    /// Whether the queue is a partition that publishers may use.
    pub fn takes_publishes(&self) -> bool {
        !(matches!(self, Self::Shard(_)) || self.header().part.is_sealed())
    }

    /// Adds a run, without its first `skip` messages. Call this only if the queue [takes publishes](Self::takes_publishes).
    #[inline]
    pub fn enqueue(
        &mut self,
        source: Source,
        skip: u32,
        (run, key): (Enqueue, Option<MessageKey>),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        match self {
            Self::Work(queue) => {
                match key {
                    Some(key) => queue.enqueue_keyed(source, (run, key), context, effects),
                    None => queue.enqueue(source, skip, (run, None), context, effects),
                }
                queue.check_pools_after_publish(run.priority, context, effects);
            }
            Self::Stream(stream) => stream.enqueue(skip, run, context, effects),
            Self::Shard(_) => {}
        }
    }

    /// Returns whether the queue has stored the message with this number, and if so counts the duplicate.
    pub fn count_duplicate(
        &mut self,
        sequence: SourceSequence,
        forwarded: &ForwardedMessages,
        now: Timestamp,
    ) -> bool {
        let is_duplicate = match self {
            Self::Stream(stream) if is_stream_publisher(sequence) => {
                stream.tracking_or_default().has_stored(sequence, now)
            }
            _ => forwarded.contains(sequence, self.id()),
        };
        self.header_mut().counters.duplicates += u64::from(is_duplicate);
        is_duplicate
    }

    pub fn remember(
        &mut self,
        sequence: SourceSequence,
        forwarded: &mut ForwardedMessages,
        now: Timestamp,
    ) {
        match self {
            Self::Stream(stream) if is_stream_publisher(sequence) => {
                stream.tracking_or_default().record_stored(sequence, now)
            }
            _ => forwarded.insert(sequence, self.id(), now),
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
        let Some(span) = self.header().deduplication_span() else {
            return false;
        };
        let outcome = if context.rules.include(OldRule::RefusedPublishIsRemembered) {
            PublishOutcome::Unchecked
        } else if let Self::Work(queue) = self
            && (queue.refuses(run.size, context)
                || message_key.is_some_and(|key| queue.refuses_key(key, context)))
        {
            PublishOutcome::Refused
        } else if self.header().part.has_moved_in() {
            PublishOutcome::StoredAfterMove
        } else {
            PublishOutcome::Stored
        };
        self.header_mut()
            .record_key(source, (key, span), outcome, context, effects)
    }
}
