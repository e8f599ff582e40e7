//! Encodes the messages for one connection's consumers, without copying their bodies.

use bytes::BytesMut;

use leveret_amqp::OutgoingMessage;

use super::REUSED_PREFIX_BYTES_MAX;
use super::outgoing::{DeliveryFacts, put_delivery, put_stream_entry};

/// [`MessageEncoder::shrink`] frees a buffer that has grown beyond this.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// Encodes stored messages, each in two parts. It reuses the first part if only the content of the body differs from the last message.
#[derive(Default)]
pub struct MessageEncoder {
    prefix: BytesMut,
    /// The exchange, routing key and properties from which `prefix` was made.
    source: [Vec<u8>; 3],
    /// The body's length and the facts of an AMQP 1.0 delivery, if `prefix` can be reused.
    reusable_for: Option<(usize, Option<DeliveryFacts>)>,
}

impl MessageEncoder {
    /// Encodes a message for an AMQP 1.0 consumer.
    #[inline]
    pub fn delivery<'a>(
        &'a mut self,
        message: OutgoingMessage<'a>,
        facts: DeliveryFacts,
    ) -> [&'a [u8]; 2] {
        self.encode(message, Some(facts))
    }

    /// Encodes a message for a consumer of the stream protocol. An entry that was published over that protocol is unchanged.
    #[inline]
    pub fn stream_entry<'a>(&'a mut self, message: OutgoingMessage<'a>) -> [&'a [u8]; 2] {
        self.encode(message, None)
    }

    /// Frees the buffer after a large message.
    #[inline]
    pub fn shrink(&mut self) {
        if self.prefix.capacity() > KEPT_BYTES_MAX {
            *self = Self::default();
        }
    }

    #[inline]
    fn encode<'a>(
        &'a mut self,
        message: OutgoingMessage<'a>,
        facts: Option<DeliveryFacts>,
    ) -> [&'a [u8]; 2] {
        let (source, key) = (
            [message.exchange, message.routing_key, message.properties],
            (message.body.len(), facts),
        );
        // An empty vector has no address. With AVX-512, `memcmp` then takes as long as the rest of a delivery.
        let is_same =
            |(kept, part): (&Vec<u8>, &[u8])| (kept.is_empty() && part.is_empty()) || kept == part;
        if self.reusable_for == Some(key) && self.source.iter().zip(source).all(is_same) {
            return [&self.prefix, message.body];
        }
        self.prefix.clear();
        let rest = match facts {
            Some(facts) => put_delivery(&mut self.prefix, message, facts),
            None => put_stream_entry(&mut self.prefix, message),
        };
        let is_reusable =
            rest.len() == message.body.len() && message.properties.len() <= REUSED_PREFIX_BYTES_MAX;
        self.reusable_for = is_reusable.then(|| {
            for (part, kept) in source.into_iter().zip(&mut self.source) {
                part.clone_into(kept);
            }
            key
        });
        [&self.prefix, rest]
    }
}
