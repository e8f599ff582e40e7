//! Passes a publish to its queue, unless this broker set has no partition of it that takes publishes.

use super::Source;
use super::command::Enqueue;
use super::effect::{Effect, Effects, Refusal};
use super::legacy::OldRule;
use super::machine::SetMachine;
use leveret_base::{Position, QueueId};

impl SetMachine {
    /// Returns whether the size of a message in this queue includes its properties and routing. As in RabbitMQ, that is so for a stream,
    /// whose limit must bound its disk space.
    #[must_use]
    pub fn counts_whole_messages(&self, queue: QueueId) -> bool {
        self.queues
            .get(&queue)
            .is_some_and(|queue| queue.is_stream())
            && !self.context.rules.include(OldRule::StreamsCountOnlyBodies)
    }

    /// Returns whether a publish to this queue is dropped without a refusal, because the queue has been deleted.
    #[must_use]
    pub fn drops_publishes_to(&self, queue: QueueId) -> bool {
        !self.has_queue(queue) && self.deleted.contains(&queue) && !self.moved.contains(&queue)
    }

    pub(super) fn enqueue(
        &mut self,
        source: Source,
        skip: u32,
        (run, key): (Enqueue, Option<super::MessageKey>),
        effects: &mut Effects,
    ) {
        let slots = Position::SLOTS_MAX;
        if run.count <= skip
            || u64::from(run.first.slot()) + u64::from(run.count) > u64::from(slots)
        {
            return;
        }
        let queue = self.queues.get_mut(&run.queue);
        let sealed = queue.as_ref().is_some_and(|queue| queue.part().is_sealed());
        let Some(queue) = queue.filter(|_| !sealed) else {
            if sealed || !self.drops_publishes_to(run.queue) {
                // The queue has moved or is still being created, so the publish must not be confirmed.
                let seqs = (skip..run.count).map(|slot| source.seq + u64::from(slot));
                let sources = seqs.map(|seq| Source { seq, ..source });
                effects.extend(sources.map(|source| Effect::Refused(source, Refusal::Misrouted)));
            }
            return;
        };
        match key {
            Some(key) => queue.enqueue_keyed(source, (run, key), &mut self.context, effects),
            None => queue.enqueue(source, skip, (run, None), &mut self.context, effects),
        }
        queue.check_pools_after_publish(run.priority, &mut self.context, effects);
    }
}
