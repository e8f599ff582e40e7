//! Which messages are meant, where somebody looks for some: by key, id, header or text.

use bytes::Bytes;

use leveret_amqp::value::reads;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_queue::batch::Message;
use leveret_topology::route::KeyPattern;

/// All that is set must fit.
#[derive(Debug, Default)]
pub struct Filter {
    /// A pattern as a topic exchange's.
    pub routing_key: Option<KeyPattern>,
    /// Their message id.
    pub message_id: Option<String>,
    /// Their correlation id.
    pub correlation_id: Option<String>,
    /// A header's name, and its value as text.
    pub header: Option<(String, String)>,
    /// Part of the body.
    pub text: Option<String>,
}

/// What a filter looks at of a message.
pub trait Filtered {
    /// As it was published with.
    fn routing_key(&self) -> &[u8];
    /// Message id.
    fn message_id(&self) -> Option<Bytes>;
    /// Correlation id.
    fn correlation_id(&self) -> Option<Bytes>;
    /// The header of this name.
    fn header(&self, name: &str) -> Option<AMQPValue>;
    /// Body.
    fn body(&self) -> &[u8];
}

impl Filtered for Message {
    fn routing_key(&self) -> &[u8] {
        &self.routing_key
    }

    fn message_id(&self) -> Option<Bytes> {
        RawProperties(self.properties.clone()).message_id()
    }

    fn correlation_id(&self) -> Option<Bytes> {
        RawProperties(self.properties.clone()).correlation_id()
    }

    fn header(&self, name: &str) -> Option<AMQPValue> {
        RawProperties(self.properties.clone()).header(name.as_bytes())
    }

    fn body(&self) -> &[u8] {
        &self.body
    }
}

impl Filter {
    /// A header and its value, as people write them: `NAME=VALUE`, or with a colon.
    #[must_use]
    pub fn pair(text: &str) -> Option<(String, String)> {
        let (name, value) = text.split_once('=').or_else(|| text.split_once(':'))?;
        Some((name.trim().to_owned(), value.trim().to_owned()))
    }

    /// Whether the message is one of them.
    #[must_use]
    pub fn takes(&self, message: &impl Filtered) -> bool {
        let key = self.routing_key.as_ref();
        let is = |wanted: &Option<String>, value: &dyn Fn() -> Option<Bytes>| {
            let wanted = wanted.as_ref();
            wanted.is_none_or(|text| value().is_some_and(|id| id == text.as_bytes()))
        };
        let header = self.header.as_ref();
        key.is_none_or(|pattern| pattern.matches(message.routing_key()))
            && is(&self.message_id, &|| message.message_id())
            && is(&self.correlation_id, &|| message.correlation_id())
            && header.is_none_or(|(name, text)| {
                let value = message.header(name);
                value.is_some_and(|value| reads(&value, text))
            })
            && self.text.as_ref().is_none_or(|text| {
                let body = std::str::from_utf8(message.body());
                body.is_ok_and(|body| body.contains(text.as_str()))
            })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::{FieldTable, Properties};
    use leveret_queue::batch::MessageFlags;

    fn message() -> Message {
        let mut headers = FieldTable::default();
        headers.insert("order".into(), AMQPValue::LongInt(4711));
        headers.insert("paid".into(), AMQPValue::Boolean(true));
        headers.insert("by".into(), AMQPValue::LongString("Ada".into()));
        let properties = Properties {
            message_id: Some(Bytes::from_static(b"m1")),
            headers: Some(headers),
            ..Properties::default()
        };
        Message {
            flags: MessageFlags::default(),
            exchange: Bytes::new(),
            routing_key: Bytes::from_static(b"orders.eu.new"),
            blind_keys: Vec::new(),
            properties: properties.encode().0,
            body: Bytes::from_static("{\"name\": \"Zoë\"}".as_bytes()),
        }
    }

    #[test]
    fn all_that_is_asked_for_must_fit() {
        let text = |text: &str| Some(text.to_owned());
        let key = |pattern: &str| Filter {
            routing_key: Some(KeyPattern::new(pattern.as_bytes())),
            ..Filter::default()
        };
        let header = |name: &str, value: &str| Filter {
            header: Some((name.to_owned(), value.to_owned())),
            ..Filter::default()
        };
        let id = |id: &str, body: &str| Filter {
            message_id: text(id),
            text: text(body),
            ..Filter::default()
        };
        for (filter, fits) in [
            (Filter::default(), true),
            (key("orders.*.new"), true),
            (key("orders.#"), true),
            (key("orders.*"), false),
            (header("order", "4711"), true),
            (header("order", "4712"), false),
            (header("paid", "true"), true),
            (header("by", "Ada"), true),
            (header("to", "Ada"), false),
            (id("m1", "Zoë"), true),
            (id("m2", "Zoë"), false),
            (id("m1", "Zoe"), false),
        ] {
            assert_eq!(filter.takes(&message()), fits, "{filter:?}");
        }
    }
}
