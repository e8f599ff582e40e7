//! Selects messages by routing key, ID, header or body text, for operations that search a queue.

use bytes::Bytes;

use leveret_amqp::value::matches_text;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_queue::batch::Message;
use leveret_topology::route::KeyPattern;

/// Conditions on a message. All conditions that are set must match.
#[derive(Debug, Default)]
pub struct MessageFilter {
    /// A routing key pattern, in topic exchange syntax.
    pub routing_key: Option<KeyPattern>,
    /// The `message_id` property.
    pub message_id: Option<String>,
    /// The `correlation_id` property.
    pub correlation_id: Option<String>,
    /// A header's name, and its value as text.
    pub header: Option<(String, String)>,
    /// A substring of the body.
    pub text: Option<String>,
}

/// The parts of a message that a filter inspects.
pub trait FilterableMessage {
    /// Returns the routing key that the message was published with.
    fn routing_key(&self) -> &[u8];
    /// Returns the `message_id` property.
    fn message_id(&self) -> Option<Bytes>;
    /// Returns the `correlation_id` property.
    fn correlation_id(&self) -> Option<Bytes>;
    /// Returns the header with this name.
    fn header(&self, name: &str) -> Option<AMQPValue>;
    /// Returns the body.
    fn body(&self) -> &[u8];
}

impl FilterableMessage for Message {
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

impl MessageFilter {
    /// Parses a header condition of the form `NAME=VALUE` or `NAME:VALUE`.
    #[must_use]
    pub fn parse_header(text: &str) -> Option<(String, String)> {
        let (name, value) = text.split_once('=').or_else(|| text.split_once(':'))?;
        Some((name.trim().to_owned(), value.trim().to_owned()))
    }

    /// Returns whether the message matches all conditions.
    #[must_use]
    pub fn matches(&self, message: &impl FilterableMessage) -> bool {
        let key = self.routing_key.as_ref();
        let id_matches = |expected: &Option<String>, value: &dyn Fn() -> Option<Bytes>| {
            let expected = expected.as_ref();
            expected.is_none_or(|text| value().is_some_and(|id| id == text.as_bytes()))
        };
        let header = self.header.as_ref();
        key.is_none_or(|pattern| pattern.matches(message.routing_key()))
            && id_matches(&self.message_id, &|| message.message_id())
            && id_matches(&self.correlation_id, &|| message.correlation_id())
            && header.is_none_or(|(name, text)| {
                let value = message.header(name);
                value.is_some_and(|value| matches_text(&value, text))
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
            bcc_keys: Vec::new(),
            properties: properties.encode().0,
            body: Bytes::from_static("{\"name\": \"Zoë\"}".as_bytes()),
        }
    }

    #[test]
    fn all_conditions_must_match() {
        let text = |text: &str| Some(text.to_owned());
        let key = |pattern: &str| MessageFilter {
            routing_key: Some(KeyPattern::new(pattern.as_bytes())),
            ..MessageFilter::default()
        };
        let header = |name: &str, value: &str| MessageFilter {
            header: Some((name.to_owned(), value.to_owned())),
            ..MessageFilter::default()
        };
        let id = |id: &str, body: &str| MessageFilter {
            message_id: text(id),
            text: text(body),
            ..MessageFilter::default()
        };
        for (filter, should_match) in [
            (MessageFilter::default(), true),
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
            assert_eq!(filter.matches(&message()), should_match, "{filter:?}");
        }
    }
}
