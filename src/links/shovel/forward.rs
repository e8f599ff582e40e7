//! Turns a message from a shovel's source into the message that it publishes. Properties stay encoded unless the definition sets some.

use bytes::Bytes;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldArray, RawProperties};
use leveret_base::{Clock, WallClock};
use leveret_core::Publication;

use super::definition::{AckMode, ShovelDefinition, ShovelDestination, ShovelSource};
use super::header;

/// The changes that a shovel makes to each message.
pub(super) struct Forwarding<'a> {
    definition: &'a ShovelDefinition,
    /// The exchange that replaces each message's own.
    exchange: Option<Bytes>,
    /// The routing key that replaces each message's own.
    routing_key: Option<Bytes>,
    /// The `x-shovelled` entry that is added to each message.
    shovelled_entry: Option<AMQPValue>,
}

impl<'a> Forwarding<'a> {
    pub(super) fn new(
        definition: &'a ShovelDefinition,
        shovelled_entry: Option<AMQPValue>,
    ) -> Self {
        let (exchange, key) = match &definition.destination {
            ShovelDestination::Queue { name, .. } => (Some(String::new()), Some(name.clone())),
            ShovelDestination::Exchange { name, key } => (name.clone(), key.clone()),
            ShovelDestination::Address(_) => (None, None),
            ShovelDestination::OriginalQueue => (Some(String::new()), None),
        };
        Self {
            definition,
            exchange: exchange.map(Bytes::from),
            routing_key: key.map(Bytes::from),
            shovelled_entry,
        }
    }

    /// Returns whether to publish with `mandatory`. A queue that was deleted meanwhile must not swallow messages that are then
    /// acknowledged at the source.
    pub(super) fn is_mandatory(&self) -> bool {
        self.definition.ack_mode == AckMode::OnConfirm
            && match self.definition.destination {
                ShovelDestination::OriginalQueue | ShovelDestination::Queue { .. } => true,
                // A message from an AMQP 1.0 source may name no exchange at all.
                ShovelDestination::Exchange { name: None, .. } => {
                    matches!(self.definition.source, ShovelSource::Address(_))
                }
                _ => false,
            }
    }

    /// Returns the message to publish for this one.
    pub(super) fn apply(&self, message: Publication) -> Publication {
        let routing_key = if self.definition.destination == ShovelDestination::OriginalQueue {
            // Without an original queue the message is returned, as it is for a missing queue.
            origin_queue(&message.properties).unwrap_or_default()
        } else {
            self.routing_key.clone().unwrap_or(message.routing_key)
        };
        Publication {
            exchange: self.exchange.clone().unwrap_or(message.exchange),
            routing_key,
            properties: self.properties(message.properties),
            body: message.body,
        }
    }

    fn properties(&self, mut properties: RawProperties) -> RawProperties {
        let definition = self.definition;
        if !definition.properties.inner().is_empty() {
            properties = definition
                .apply_publish_properties(properties.decode())
                .encode();
        }
        if definition.rewind_to.is_some() {
            // The broker added this header for the shovel's consumer, so remove it.
            properties = properties.without_header(header::PUBLISHED.as_bytes());
        }
        let mut headers = Vec::new();
        if let Some(entry) = &self.shovelled_entry {
            let mut entries = vec![entry.clone()];
            if let Some(AMQPValue::FieldArray(before)) =
                properties.header(header::SHOVELLED.as_bytes())
            {
                entries.extend_from_slice(before.as_slice());
            }
            headers.push((
                header::SHOVELLED,
                AMQPValue::FieldArray(FieldArray::from(entries)),
            ));
        }
        // The count keeps a replayed message from replacing a newer one with its key.
        if definition.count_header
            || (definition.rewind_to.is_some() && leveret_core::message_key(&properties).is_some())
        {
            let before = properties.header(header::COUNT.as_bytes());
            let count = before
                .as_ref()
                .and_then(as_int)
                .unwrap_or(0)
                .saturating_add(1);
            headers.push((header::COUNT, AMQPValue::LongLongInt(count)));
        }
        if definition.timestamp_header {
            let now_ms = i64::try_from(WallClock.now().0).unwrap_or(0);
            headers.push(match definition.destination {
                ShovelDestination::Address(_) => {
                    (header::TIMESTAMP_MS, AMQPValue::LongLongInt(now_ms))
                }
                _ => (header::TIMESTAMP, AMQPValue::LongLongInt(now_ms / 1000)),
            });
        }
        if headers.is_empty() {
            return properties;
        }
        properties.with_headers_set(&headers)
    }
}

/// Returns the queue that last dead-lettered the message.
fn origin_queue(properties: &RawProperties) -> Option<Bytes> {
    let deaths = properties.header(b"x-death")?;
    let last = deaths.as_array()?.as_slice().first()?.as_field_table()?;
    let queue = last.inner().get("queue")?.as_long_string()?.as_bytes();
    (queue.len() <= usize::from(u8::MAX)).then(|| Bytes::copy_from_slice(queue))
}
