//! A message that the broker has accepted, and holds in memory until it can append it to an outbox.

use bytes::Bytes;
use smallvec::SmallVec;

use leveret_amqp::RawProperties;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{QueueId, SetId, fields};
use leveret_queue::batch::{MessageFlags, MessageParts, MessageView, PublishOptions};

/// The stored form of a message.
#[derive(Clone, Debug)]
pub(crate) struct OwnedMessage {
    pub flags: MessageFlags,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    pub bcc_keys: Vec<Bytes>,
    pub properties: RawProperties,
    pub body: SmallVec<Bytes, 1>,
}

impl OwnedMessage {
    pub fn parts(&self) -> MessageParts<'_> {
        MessageParts {
            flags: self.flags,
            exchange: &self.exchange,
            routing_key: &self.routing_key,
            bcc_keys: &self.bcc_keys,
            properties: &self.properties.0,
            body: &self.body,
        }
    }

    pub fn body_size(&self) -> usize {
        self.body.iter().map(Bytes::len).sum()
    }
}

impl From<leveret_queue::batch::Message> for OwnedMessage {
    fn from(message: leveret_queue::batch::Message) -> Self {
        Self {
            flags: message.flags,
            exchange: message.exchange,
            routing_key: message.routing_key,
            bcc_keys: message.bcc_keys,
            properties: RawProperties(message.properties),
            body: [message.body].into(),
        }
    }
}

/// Copies a message, so that it does not keep its whole entry in memory.
pub(crate) fn copy_message(view: &MessageView<'_>) -> leveret_queue::batch::Message {
    let mut all =
        Bytes::from([view.exchange, view.routing_key, view.properties, view.body].concat());
    let bcc_keys = view
        .to_message()
        .bcc_keys
        .iter()
        .map(|key| Bytes::copy_from_slice(key))
        .collect();
    leveret_queue::batch::Message {
        flags: view.flags,
        exchange: all.split_to(view.exchange.len()),
        routing_key: all.split_to(view.routing_key.len()),
        properties: all.split_to(view.properties.len()),
        body: all,
        bcc_keys,
    }
}

/// The queues of a transaction's publish in one broker set, and its options.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub set: SetId,
    pub queues: Vec<QueueId>,
    /// A migration's holding queues among them, each with the queue that gets the message if the hold has ended.
    pub held: Vec<(QueueId, QueueId)>,
    pub options: PublishOptions,
}

fields!(Envelope {
    set,
    queues,
    held,
    options
});

/// A transaction's publish to the queues of one broker set.
#[derive(Clone, Debug)]
pub(crate) struct TransactionPublish {
    pub envelope: Envelope,
    pub message: OwnedMessage,
}

impl TransactionPublish {
    /// Returns the `BCC` keys with which the deciding set stores it for another set. The last one is the envelope.
    pub fn stored_keys(&self) -> Vec<Bytes> {
        let keys = self.message.bcc_keys.iter().cloned();
        keys.chain([self.envelope.to_bytes().into()]).collect()
    }

    /// The reverse of [`Self::stored_keys`].
    pub fn from_stored(mut message: OwnedMessage) -> Result<Self, CodecError> {
        let envelope = message.bcc_keys.pop().ok_or(CodecError::Inconsistent)?;
        let envelope = Envelope::get(&mut Reader::new(&envelope))?;
        Ok(Self { envelope, message })
    }
}
