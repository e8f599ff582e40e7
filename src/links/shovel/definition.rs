//! The definition of a shovel, as stored in its runtime parameter (`rabbit_shovel_parameters` in RabbitMQ).
//!
//! Parsing and validation are in `parse`. The HTTP API decides who may define a shovel.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldTable, Properties};
use leveret_amqp10_codec::message::MessageOverrides;
use leveret_client::ChannelRequest;
use leveret_core::MessageFilter;
pub use leveret_endpoint::AckMode;
use leveret_endpoint::BrokerUri;

/// The condition for a shovel to finish and delete itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteAfter {
    /// It runs until it is deleted.
    Never,
    /// After as many messages as were ready when it started.
    QueueLength,
    /// After this many messages.
    Messages(u64),
}

/// The source of a shovel's messages.
#[derive(Clone, Debug, PartialEq)]
pub enum ShovelSource {
    /// A queue, which is declared if it is missing.
    Queue {
        /// Its name.
        name: String,
        /// The arguments to declare it with.
        arguments: FieldTable,
    },
    /// An exchange, to which the shovel binds its own exclusive queue.
    Exchange {
        /// Its name.
        name: String,
        /// The binding key.
        key: String,
    },
    /// An AMQP 1.0 address.
    Address(String),
}

/// The destination of a shovel's messages.
#[derive(Clone, Debug, PartialEq)]
pub enum ShovelDestination {
    /// A queue, which is declared if it is missing.
    Queue {
        /// Its name.
        name: String,
        /// The arguments to declare it with.
        arguments: FieldTable,
    },
    /// Each message's original exchange and routing key, unless they are overridden here.
    Exchange {
        /// The exchange to use instead.
        name: Option<String>,
        /// The routing key to use instead.
        key: Option<String>,
    },
    /// The queue that last dead-lettered each message (`dest-original-queue`).
    OriginalQueue,
    /// An AMQP 1.0 address.
    Address(String),
}

/// The problems in a shovel definition. The message has one line for each.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct InvalidDefinition(pub Vec<String>);

/// A parsed shovel definition.
#[derive(Clone, Debug)]
pub struct ShovelDefinition {
    /// The source's URIs. Each attempt picks one at random.
    pub source_uris: Vec<BrokerUri>,
    /// The destination's URIs.
    pub destination_uris: Vec<BrokerUri>,
    /// The source.
    pub source: ShovelSource,
    /// The destination.
    pub destination: ShovelDestination,
    /// Whether a missing source queue is an error (true) or is declared (false).
    pub source_predeclared: Option<bool>,
    /// The same for the destination queue.
    pub destination_predeclared: Option<bool>,
    /// The arguments of the source consumer.
    pub consumer_arguments: FieldTable,
    /// The time from which to read the queue's retained messages, as seconds ago or as milliseconds since the Unix epoch.
    pub rewind_to: Option<i64>,
    /// Whether the shovel reads retained messages or a stream, and so removes nothing from its source.
    pub read_only: bool,
    /// Only matching messages are forwarded. The others stay in the source.
    pub filter: Option<Arc<MessageFilter>>,
    /// The maximum number of messages in flight.
    pub prefetch: u16,
    /// See [`AckMode`].
    pub ack_mode: AckMode,
    /// See [`DeleteAfter`].
    pub delete_after: DeleteAfter,
    /// The delay before a restart after a failure. `None` disables restarts.
    pub reconnect_delay: Option<Duration>,
    /// The maximum number of messages per second.
    pub rate: Option<u32>,
    /// Properties set in every message.
    pub properties: FieldTable,
    /// The same for an AMQP 1.0 destination.
    pub overrides: MessageOverrides,
    /// The declarations of a static shovel, at its source and at its destination.
    pub declarations: [Vec<ChannelRequest>; 2],
    /// Whether to add the `x-shovelled` header.
    pub forward_headers: bool,
    /// Whether to increment the `x-moved-count` header.
    pub count_header: bool,
    /// Whether to add the `x-shovelled-timestamp` header.
    pub timestamp_header: bool,
}
impl ShovelDefinition {
    /// Returns the protocols of the source and the destination.
    #[must_use]
    pub fn protocols(&self) -> [&'static str; 2] {
        [
            matches!(self.source, ShovelSource::Address(_)),
            matches!(self.destination, ShovelDestination::Address(_)),
        ]
        .map(|has_address| if has_address { "amqp10" } else { "amqp091" })
    }

    /// Returns the shovel's queues, exchanges and routing keys, each with its key in the definition.
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = match &self.source {
            ShovelSource::Queue { name, .. } => vec![("src-queue", name.clone())],
            ShovelSource::Exchange { name, key } => vec![
                ("src-exchange", name.clone()),
                ("src-exchange-key", key.clone()),
            ],
            ShovelSource::Address(address) => vec![("src-address", address.clone())],
        };
        match &self.destination {
            ShovelDestination::Queue { name, .. } => fields.push(("dest-queue", name.clone())),
            ShovelDestination::Exchange { name, key } => {
                let named = [("dest-exchange", name), ("dest-exchange-key", key)];
                let named = named.into_iter();
                fields.extend(named.filter_map(|(key, value)| Some((key, value.clone()?))));
            }
            ShovelDestination::OriginalQueue => {
                fields.push(("dest-original-queue", "true".to_owned()))
            }
            ShovelDestination::Address(address) => fields.push(("dest-address", address.clone())),
        }
        fields
    }

    /// Returns the properties with the definition's overrides applied.
    #[must_use]
    pub fn apply_publish_properties(&self, mut properties: Properties) -> Properties {
        let short_string = |value: &AMQPValue| match value {
            AMQPValue::LongString(text) if text.as_bytes().len() <= usize::from(u8::MAX) => {
                Bytes::copy_from_slice(text.as_bytes())
            }
            _ => Bytes::new(),
        };
        for (key, value) in self.properties.inner() {
            let number = as_int(value).and_then(|number| u64::try_from(number).ok());
            let (number, text) = (number.unwrap_or_default(), short_string(value));
            let small = u8::try_from(number).unwrap_or(u8::MAX);
            match key.as_str() {
                "app_id" => properties.app_id = Some(text),
                "cluster_id" => properties.cluster_id = Some(text),
                "content_encoding" => properties.content_encoding = Some(text),
                "content_type" => properties.content_type = Some(text),
                "correlation_id" => properties.correlation_id = Some(text),
                "delivery_mode" => properties.delivery_mode = Some(small),
                "expiration" => properties.expiration = Some(text),
                "headers" => properties.headers = value.as_field_table().cloned(),
                "message_id" => properties.message_id = Some(text),
                "priority" => properties.priority = Some(small),
                "reply_to" => properties.reply_to = Some(text),
                "timestamp" => properties.timestamp = Some(number),
                "type" => properties.kind = Some(text),
                "user_id" => properties.user_id = Some(text),
                _ => {}
            }
        }
        properties
    }
}
