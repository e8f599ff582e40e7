//! Keeps the broker's own unconfirmed messages while their queue switches to another broker set. They have no publisher that could wait.

use std::collections::BTreeMap;

use bytes::Bytes;

use leveret_base::QueueId;
use leveret_queue::batch::{Message, MessageParts, PublishOptions};

/// Messages that arrive after a node has kept this much are dropped.
const BYTES_MAX: usize = 64 << 20;

/// The messages for one queue, oldest first.
#[derive(Debug, Default)]
pub(crate) struct PostponedQueue {
    pub messages: Vec<(PublishOptions, Message)>,
    pub dropped: u64,
    bytes: usize,
}

/// The postponed messages of one node.
#[derive(Debug, Default)]
pub(crate) struct PostponedMessages(BTreeMap<QueueId, PostponedQueue>);

impl PostponedMessages {
    pub fn contains(&self, queue: QueueId) -> bool {
        self.0.contains_key(&queue)
    }

    pub fn push(
        &mut self,
        queue: QueueId,
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) {
        let is_full = self.0.values().map(|one| one.bytes).sum::<usize>() >= BYTES_MAX;
        let postponed = self.0.entry(queue).or_default();
        if is_full {
            postponed.dropped += 1;
            return;
        }
        let body: Vec<&[u8]> = parts.body.iter().map(AsRef::as_ref).collect();
        let message = Message {
            flags: parts.flags,
            exchange: Bytes::copy_from_slice(parts.exchange),
            routing_key: Bytes::copy_from_slice(parts.routing_key),
            bcc_keys: parts.bcc_keys.to_vec(),
            properties: Bytes::copy_from_slice(parts.properties),
            body: body.concat().into(),
        };
        postponed.bytes += size_of::<Message>()
            + message.routing_key.len()
            + message.properties.len()
            + message.body.len();
        postponed.messages.push((options, message));
    }

    pub fn take(&mut self, queue: QueueId) -> PostponedQueue {
        self.0.remove(&queue).unwrap_or_default()
    }
}
