//! The annotations that consumers add to messages with AMQP 1.0's `modified` outcome (feature level 6).
//!
//! A stored message is immutable and may be shared by several queues, so its annotations are kept beside it. Nodes apply them when they
//! redeliver or dead-letter the message.

use std::collections::BTreeMap;

use crate::set::model::Annotations;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, QueueId};

/// The most bytes of one message's annotations. A change that would exceed it is ignored.
const MESSAGE_ANNOTATION_BYTES_MAX: usize = 64 * 1024;
/// The most bytes of a broker set's annotations. Beyond it, the oldest messages lose theirs.
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// The bytes that each annotation counts in addition to its name and value.
const OVERHEAD_BYTES: usize = 96;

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

    pub(crate) fn move_queue(&mut self, queue: QueueId, to: &mut Self) {
        self.messages.retain(|&(position, of), annotations| {
            if of == queue {
                self.bytes -= size_of(annotations);
                to.merge(queue, position, std::mem::take(annotations));
            }
            of != queue
        });
    }

    pub(crate) fn remove_oldest_if(&mut self, is_removed: impl Fn(Position) -> bool) -> bool {
        let oldest = self
            .messages
            .first_entry()
            .filter(|entry| is_removed(entry.key().0));
        oldest
            .map(|entry| self.bytes -= size_of(&entry.remove()))
            .is_some()
    }

    /// Forgets the annotations of acknowledged messages.
    pub(crate) fn remove(&mut self, queue: QueueId, first: Position, count: u32) {
        if !self.messages.is_empty() {
            for (position, annotations) in self.of(queue, first, count) {
                self.messages.remove(&(position, queue));
                self.bytes -= size_of(&annotations);
            }
        }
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
