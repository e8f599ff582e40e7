//! Passes a publish to its queue, unless this broker set has no partition of it that takes publishes.

use super::SetMachine;
use crate::set::machine::parts::QueueView;
use crate::set::model::{
    Effect, Effects, Enqueue, Forwarding, KeyChange, MessageKey, OldRule, PublishIdentity,
    PublishOptions, Refusal, Reply, Source, WhenFull,
};
use leveret_base::{Position, QueueId, SourceSequence};

impl QueueView<'_> {
    /// Returns whether the size of a message in this queue includes its properties and routing. As in RabbitMQ, that is so for a stream,
    /// whose limit must bound its disk space.
    #[must_use]
    pub fn counts_whole_messages(self, queue: QueueId) -> bool {
        self.queues
            .get(&queue)
            .is_some_and(|queue| queue.as_stream().is_some())
            && !self.context.rules.include(OldRule::StreamsCountOnlyBodies)
    }

    /// Returns the run for `count` messages from `first` on, each with this size of its body and this whole size.
    pub(super) fn run_for(
        self,
        queue: QueueId,
        (first, count): (Position, u32),
        (body_size, whole_size): (u32, u32),
        options: &PublishOptions,
    ) -> Enqueue {
        let size = match self.counts_whole_messages(queue) {
            true => whole_size,
            false => body_size,
        };
        Enqueue {
            queue,
            first,
            count,
            size,
            overhead: whole_size.saturating_sub(size).saturating_mul(count),
            ttl: options.ttl,
            priority: options.priority,
            delay: options.delay,
            group: options.group,
            fair: options.fair,
        }
    }
}

impl SetMachine {
    /// Returns whether a publish to this queue is dropped without a refusal, because the queue has been deleted.
    #[must_use]
    pub fn drops_publishes_to(&self, queue: QueueId) -> bool {
        !self.has_queue(queue) && self.deleted.contains(&queue) && !self.moved.contains(&queue)
    }

    pub(super) fn enqueue(
        &mut self,
        source: Source,
        skip: u32,
        (run, key): (Enqueue, Option<MessageKey>),
        effects: &mut Effects,
    ) {
        let slots = Position::SLOTS_MAX;
        if run.count <= skip
            || u64::from(run.first.slot()) + u64::from(run.count) > u64::from(slots)
        {
            return;
        }
        let queue = self.queues.get_mut(&run.queue);
        let exists = queue.is_some();
        let Some(queue) = queue.filter(|queue| queue.takes_publishes()) else {
            if exists || !self.drops_publishes_to(run.queue) {
                // The queue has moved or is still being created, so the publish must not be confirmed.
                let seqs = (skip..run.count).map(|slot| source.seq + u64::from(slot));
                let sources = seqs.map(|seq| Source { seq, ..source });
                effects.extend(sources.map(|source| Effect::Refused(source, Refusal::Misrouted)));
            }
            return;
        };
        queue.enqueue(source, skip, (run, key), &mut self.context, effects);
    }
}

impl SetMachine {
    pub(super) fn change_by_key(
        &mut self,
        source: Source,
        id: QueueId,
        (key, from): (MessageKey, Option<Position>),
        change: KeyChange,
        effects: &mut Effects,
    ) -> Reply {
        let reply = match self.queues.get_mut(&id).map(|queue| queue.as_work_mut()) {
            Some(Some(queue)) => {
                queue.change_by_key((key, from), change, &mut self.context, effects)
            }
            Some(None) => Reply::Count(0),
            None => Reply::NoQueue,
        };
        if !matches!(reply, Reply::Count(1..) | Reply::PartlyChanged { .. }) {
            // An AMQP client publishes its request, and gets a nack if every partition reports this.
            effects.push(Effect::Refused(source, Refusal::Deleted));
        }
        reply
    }
}

impl SetMachine {
    /// Enqueues one message, unless its queue has already stored it.
    pub(super) fn enqueue_once(
        &mut self,
        source: Source,
        run: Enqueue,
        mut identity: PublishIdentity,
        effects: &mut Effects,
    ) {
        let Some(Forwarding {
            floor,
            is_committed,
        }) = identity.forwarding
        else {
            return self.enqueue_unless_duplicate(source, run, identity, effects);
        };
        let sequence = identity.sequence.take();
        if sequence.is_some_and(|sequence| self.view().has_taken(run.queue, sequence)) {
            return;
        }
        let when_full = match is_committed {
            true => WhenFull::Store,
            false => WhenFull::Wait,
        };
        if self.take_forwarded(source, (run, identity), when_full, effects)
            && let Some((queue, sequence)) = self.queues.get_mut(&run.queue).zip(sequence)
        {
            let when = (self.context.now, self.context.rules);
            queue
                .header_mut()
                .sources_mut()
                .insert(sequence, floor, when);
        }
    }

    pub(super) fn enqueue_unless_duplicate(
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
            .is_some_and(|(queue, key)| queue.header_mut().count_cached(key, &mut self.context))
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
            queue.header_mut().cache(key, &mut self.context);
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
        let Some(header) = self.queues.get(&queue).map(|queue| queue.header()) else {
            return Reply::NoQueue;
        };
        let mut entries = self.forwarded.export(queue);
        entries.extend(
            header
                .sources()
                .into_iter()
                .flat_map(|sources| sources.export(self.context.now)),
        );
        Reply::Window(entries)
    }
}
