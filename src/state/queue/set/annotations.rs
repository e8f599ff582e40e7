//! The annotations that consumers add to messages with AMQP 1.0's `modified` outcome (feature level 6).
//!
//! A stored message is immutable and may be shared by several queues, so its annotations are kept beside it. Nodes apply them when they
//! redeliver or dead-letter the message.

use std::collections::BTreeMap;

use super::effect::Delivery;
use super::machine::SetMachine;
use leveret_base::coding::Map;
use leveret_base::coding::{CodecError, Plain, Raw, Reader, Stored};
use leveret_base::{ConsumerId, Position, QueueId};

/// The most bytes of one message's annotations. A change that would exceed it is ignored.
const MESSAGE_ANNOTATION_BYTES_MAX: usize = 64 * 1024;
/// The most bytes of a broker set's annotations. Beyond it, the oldest messages lose theirs.
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// The bytes that each annotation counts in addition to its name and value.
const OVERHEAD_BYTES: usize = 96;

/// One message's annotations by name. The state machine does not interpret the values.
pub type Annotations = BTreeMap<String, Vec<u8>>;

fn size_of(annotations: &Annotations) -> usize {
    let sizes = annotations
        .iter()
        .map(|(name, value)| name.len() + value.len() + OVERHEAD_BYTES);
    sizes.sum()
}

/// The annotations of a broker set's messages.
#[derive(Debug, Default)]
pub struct AnnotatedMessages {
    messages: BTreeMap<(Position, QueueId), Annotations>,
    bytes: usize,
}

impl AnnotatedMessages {
    /// Adds annotations to a message, and replaces those with the same names.
    pub fn merge(&mut self, queue: QueueId, position: Position, added: Annotations) {
        let mut merged = self
            .messages
            .get(&(position, queue))
            .cloned()
            .unwrap_or_default();
        let before = size_of(&merged);
        merged.extend(added);
        if (1..=MESSAGE_ANNOTATION_BYTES_MAX).contains(&size_of(&merged)) {
            self.bytes = self.bytes + size_of(&merged) - before;
            self.messages.insert((position, queue), merged);
        }
        while self.bytes > BYTES_MAX && self.remove_oldest_if(|_| true) {}
    }

    /// Returns the annotated messages among `count` consecutive ones.
    #[must_use]
    pub fn of(
        &self,
        queue: QueueId,
        first: Position,
        count: u32,
    ) -> BTreeMap<Position, Annotations> {
        let run = self
            .messages
            .range((first, queue)..=(first.plus(count.saturating_sub(1)), queue));
        run.filter(|((_, of), _)| *of == queue)
            .map(|((position, _), annotations)| (*position, annotations.clone()))
            .collect()
    }

    pub(super) fn move_queue(&mut self, queue: QueueId, to: &mut Self) {
        self.messages.retain(|&(position, of), annotations| {
            if of == queue {
                self.bytes -= size_of(annotations);
                to.merge(queue, position, std::mem::take(annotations));
            }
            of != queue
        });
    }

    fn remove_oldest_if(&mut self, is_removed: impl Fn(Position) -> bool) -> bool {
        let oldest = self
            .messages
            .first_entry()
            .filter(|entry| is_removed(entry.key().0));
        oldest
            .map(|entry| self.bytes -= size_of(&entry.remove()))
            .is_some()
    }

    /// Forgets the annotations of acknowledged messages.
    pub(super) fn remove(&mut self, queue: QueueId, first: Position, count: u32) {
        if !self.messages.is_empty() {
            for (position, annotations) in self.of(queue, first, count) {
                self.messages.remove(&(position, queue));
                self.bytes -= size_of(&annotations);
            }
        }
    }
}

impl SetMachine {
    pub(super) fn annotate(&mut self, id: ConsumerId, no: u64, added: Annotations) {
        let context = &mut self.context;
        // Messages also leave by expiry, purges and dead-lettering. Their annotations are removed here.
        while context
            .annotations
            .remove_oldest_if(|position| !context.live.any(position.index(), position.index()))
        {
        }
        let consumer = context
            .consumers
            .get(&id)
            .filter(|consumer| !consumer.read_only);
        if let Some((queue, position)) =
            consumer.and_then(|consumer| Some((consumer.queue, consumer.leases.position(no)?)))
        {
            context.annotations.merge(queue, position, added);
        }
    }

    pub(super) fn delay_requeue(&mut self, id: ConsumerId, no: u64, delay: leveret_base::Millis) {
        if let Some(consumer) = self
            .context
            .consumers
            .get(&id)
            .filter(|consumer| !(consumer.read_only || consumer.is_get_holder))
            && let Some(position) = consumer.leases.position(no)
            && let Some(queue) = self
                .queues
                .get_mut(&consumer.queue)
                .filter(|queue| !queue.is_stream())
        {
            queue.delay_requeue(position, self.context.now.plus(delay));
        }
    }

    /// Returns the annotations of this broker set's messages.
    #[must_use]
    pub fn annotations(&self) -> &AnnotatedMessages {
        &self.context.annotations
    }

    /// Returns a delivery's queue, and the annotations of its messages.
    #[must_use]
    pub fn annotations_of(
        &self,
        delivery: &Delivery,
    ) -> Option<(QueueId, BTreeMap<Position, Annotations>)> {
        let queue = self.context.consumers.get(&delivery.consumer)?.queue;
        Some((
            queue,
            self.context
                .annotations
                .of(queue, delivery.first, delivery.count),
        ))
    }
}

impl Stored for AnnotatedMessages {
    fn put(&self, out: &mut Vec<u8>) {
        self.messages.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let messages: BTreeMap<_, Annotations> = Stored::get(from)?;
        Ok(Self {
            bytes: messages.values().map(size_of).sum(),
            messages,
        })
    }
}

/// The encoding of a message's annotations, in a command and between nodes.
pub type AnnotationsFormat = Map<Plain, Raw>;
