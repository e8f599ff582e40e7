//! Passes a publish to its queue, unless this broker set has no partition of it that takes publishes.

use super::SetMachine;
use crate::set::model::{
    Effect, Effects, Enqueue, Forwarding, KeyChange, MessageKey, OldRule, PublishIdentity, Refusal,
    Reply, Source,
};
use leveret_base::{Position, QueueId, SourceSequence};

impl SetMachine {
    /// Returns whether the size of a message in this queue includes its properties and routing. As in RabbitMQ, that is so for a stream,
    /// whose limit must bound its disk space.
    #[must_use]
    pub fn counts_whole_messages(&self, queue: QueueId) -> bool {
        self.queues
            .get(&queue)
            .is_some_and(|queue| queue.as_stream().is_some())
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
        let (sequence, before) = (identity.sequence.take(), effects.len());
        let sources = self
            .queues
            .get(&run.queue)
            .and_then(|queue| queue.header().sources());
        if sources
            .zip(sequence)
            .is_some_and(|(sources, sequence)| sources.contains(sequence))
        {
            return;
        }
        self.context.is_committing = is_committed;
        self.enqueue_unless_duplicate(source, run, identity, effects);
        self.context.is_committing = false;
        let Some((queue, sequence)) = self.queues.get_mut(&run.queue).zip(sequence) else {
            return;
        };
        let may_return = |effect: &Effect| match effect {
            Effect::Refused(_, Refusal::Full(_)) => !queue.config().dead_letters_refused(),
            Effect::Refused(_, why) => *why != Refusal::Duplicate,
            _ => false,
        };
        if !effects[before..].iter().any(may_return) {
            queue
                .header_mut()
                .sources_mut()
                .insert(sequence, floor, self.context.now);
        }
    }

    fn enqueue_unless_duplicate(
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
