//! What a shovel's parameter says, and whether it may (RabbitMQ's `rabbit_shovel_parameters`).
//!
//! Not here: how it is read (terms.rs), who may define one.

use std::sync::Arc;
use std::time::Duration;

use lapin::BasicProperties as AMQPProperties;

use super::terms;
use super::uri::Uri;
use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldTable, ShortString};
use leveret_core::Filter;

/// When the message is taken from the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckMode {
    /// When it has come: at most once.
    NoAck,
    /// When it is on its way to the destination: at most once.
    OnPublish,
    /// When the destination has confirmed it: at least once.
    OnConfirm,
}

/// When a shovel has done its work and goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteAfter {
    /// It stays.
    Never,
    /// After as many messages as are ready at its start.
    QueueLength,
    /// After this many.
    Messages(u64),
}

/// Where messages come from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// A queue, and what it is declared with if it is not there.
    Queue {
        /// Its name.
        name: String,
        /// Its arguments.
        arguments: FieldTable,
    },
    /// An exchange: a queue of the shovel's own is bound to it.
    Exchange {
        /// Its name.
        name: String,
        /// Of the binding.
        key: String,
    },
    /// An address of AMQP 1.0, which is not spoken.
    Address(String),
}

/// Where messages go.
#[derive(Clone, Debug, PartialEq)]
pub enum Destination {
    /// A queue, and what it is declared with if it is not there.
    Queue {
        /// Its name.
        name: String,
        /// Its arguments.
        arguments: FieldTable,
    },
    /// Where they were published before, but for what is said here.
    Exchange {
        /// Another exchange.
        name: Option<String>,
        /// Another key.
        key: Option<String>,
    },
    /// The queue each message died in last.
    Home,
    /// An address of AMQP 1.0.
    Address(String),
}

/// A shovel as it is defined.
#[derive(Clone, Debug)]
pub struct Definition {
    /// Addresses of the source; one is taken at each attempt.
    pub source_uris: Vec<Uri>,
    /// Addresses of the destination.
    pub destination_uris: Vec<Uri>,
    /// From where.
    pub source: Source,
    /// To where.
    pub destination: Destination,
    /// A missing source queue is an error (true), or made (false).
    pub source_predeclared: Option<bool>,
    /// The same of the destination's.
    pub destination_predeclared: Option<bool>,
    /// Arguments of its consumer.
    pub consumer_arguments: FieldTable,
    /// It reads what the queue keeps of the past from here on: seconds back, or milliseconds since 1970.
    pub rewind_to: Option<i64>,
    /// It takes nothing from its source, be that the past of a queue or a stream.
    pub reads: bool,
    /// Only these go; the others stay where they are.
    pub filter: Option<Arc<Filter>>,
    /// Messages under way.
    pub prefetch: u16,
    /// See [`AckMode`].
    pub ack_mode: AckMode,
    /// See [`DeleteAfter`].
    pub delete_after: DeleteAfter,
    /// `None`: it is not tried again.
    pub reconnect_delay: Option<Duration>,
    /// At most so many messages a second.
    pub rate: Option<u32>,
    /// Properties set in every message.
    pub properties: FieldTable,
    /// `x-shovelled` is added to the headers.
    pub forward_headers: bool,
    /// `x-moved-count` is, one more each time.
    pub count_header: bool,
    /// `x-shovelled-timestamp` is.
    pub timestamp_header: bool,
}
impl Definition {
    /// Reads a parameter's value; `name` is the shovel's.
    ///
    /// # Errors
    /// A line for each thing that is wrong, in RabbitMQ's words as far as they are English.
    pub fn read(name: &str, value: &AMQPValue) -> Result<Self, String> {
        terms::read(name, value)
    }

    /// Queues, exchanges and keys it is about, by the names of their keys.
    pub fn places(&self) -> Vec<(&'static str, String)> {
        let mut places = match &self.source {
            Source::Queue { name, .. } => vec![("src-queue", name.clone())],
            Source::Exchange { name, key } => vec![
                ("src-exchange", name.clone()),
                ("src-exchange-key", key.clone()),
            ],
            Source::Address(address) => vec![("src-address", address.clone())],
        };
        match &self.destination {
            Destination::Queue { name, .. } => places.push(("dest-queue", name.clone())),
            Destination::Exchange { name, key } => {
                let named = [("dest-exchange", name), ("dest-exchange-key", key)];
                let named = named.into_iter();
                places.extend(named.filter_map(|(key, value)| Some((key, value.clone()?))));
            }
            Destination::Home => places.push(("dest-home", "true".to_owned())),
            Destination::Address(address) => places.push(("dest-address", address.clone())),
        }
        places
    }

    /// Properties with those it sets.
    #[must_use]
    pub fn overwrite(&self, mut properties: AMQPProperties) -> AMQPProperties {
        let texts = |value: &AMQPValue| match value {
            AMQPValue::LongString(text) => {
                let text = String::from_utf8_lossy(text.as_bytes()).into_owned();
                ShortString::try_new(text).unwrap_or_default()
            }
            _ => ShortString::default(),
        };
        for (key, value) in self.properties.inner() {
            let number = as_int(value).and_then(|number| u64::try_from(number).ok());
            let (number, text) = (number.unwrap_or_default(), texts(value));
            let small = u8::try_from(number).unwrap_or(u8::MAX);
            properties = match key.as_str() {
                "app_id" => properties.with_app_id(text),
                "cluster_id" => properties.with_cluster_id(text),
                "content_encoding" => properties.with_content_encoding(text),
                "content_type" => properties.with_content_type(text),
                "correlation_id" => properties.with_correlation_id(text),
                "delivery_mode" => properties.with_delivery_mode(small),
                "expiration" => properties.with_expiration(text),
                "message_id" => properties.with_message_id(text),
                "priority" => properties.with_priority(small),
                "reply_to" => properties.with_reply_to(text),
                "timestamp" => properties.with_timestamp(number),
                "type" => properties.with_type(text),
                "user_id" => properties.with_user_id(text),
                _ => properties,
            };
        }
        properties
    }

    /// Vhosts of this cluster it works in without naming a user: who defines it must have access to them.
    pub fn own_vhosts(&self) -> impl Iterator<Item = &str> {
        let uris = self.source_uris.iter().chain(&self.destination_uris);
        let own = uris.filter(|uri| uri.host.is_none() && uri.login.is_none());
        own.map(|uri| &*uri.vhost)
    }
}
