//! The conversions of a shovel, which takes messages from another broker and can change their sections.

use bytes::{Bytes, BytesMut};

use crate::fields::PropertiesField;
use leveret_amqp::FieldTable;

use super::{IncomingMessage, MessageConverter, from_field, from_table, scan};
use crate::filter::PROPERTY_NAMES;
use crate::types::{Value, descriptor};

const EMPTY_BODY: &[u8] = &[0, 0x53, descriptor::DATA as u8, 0xa0, 0];

impl MessageConverter {
    /// Converts a message that another broker has accepted, and that therefore cannot be refused. One without a body gets an empty body.
    /// The bytes of any other invalid message become the body of a new one.
    pub fn convert_forwarded(&mut self, message: &Bytes) -> IncomingMessage {
        let converted = self
            .convert(message)
            .or_else(|_| self.convert(&[message, EMPTY_BODY].concat().into()));
        converted.unwrap_or_else(|_| self.convert_stream_entry(message, None))
    }
}

/// Returns the exchange and the routing key that RabbitMQ has noted in a message. Without that, the subject is the routing key.
#[must_use]
pub fn original_route(message: &[u8]) -> [Bytes; 2] {
    let head = scan(message)
        .map(|scanned| scanned.head)
        .unwrap_or_default();
    let key = head
        .annotations
        .get("x-routing-key")
        .text()
        .or(head.properties.field(PropertiesField::Subject).text());
    [head.annotations.get("x-exchange").text(), key].map(|name| {
        Bytes::copy_from_slice(
            name.filter(|name| name.len() <= usize::from(u8::MAX))
                .unwrap_or_default()
                .as_bytes(),
        )
    })
}

/// The values that replace those of each message.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MessageOverrides {
    annotations: Vec<(Value, Value)>,
    /// Each with its index in the properties section.
    properties: Vec<(usize, Value)>,
    application: Vec<(Value, Value)>,
}

fn property(name: &str, value: &Value) -> Option<(usize, Value)> {
    let index = PROPERTY_NAMES
        .iter()
        .position(|known| *known == name.replace('_', "-"))?;
    let value = match PROPERTY_NAMES[index] {
        "user-id" => Value::Binary(value.text()?.to_owned().into()),
        "content-type" | "content-encoding" => Value::symbol(value.text()?),
        "absolute-expiry-time" | "creation-time" => Value::Timestamp(value.number()?),
        "group-sequence" => Value::UInt(value.number()?),
        _ => Value::string(value.text()?),
    };
    Some((index, value))
}

fn merged(code: u64, map: &Value, overrides: &[(Value, Value)]) -> Value {
    let kept = map
        .entries()
        .iter()
        .filter(|(key, _)| overrides.iter().all(|(other, _)| other != key));
    Value::described(code, Value::Map(kept.chain(overrides).cloned().collect()))
}

impl MessageOverrides {
    /// Converts the three tables of a shovel's definition.
    ///
    /// # Errors
    /// The name of a property that does not exist, or whose value has the wrong type.
    pub fn new(
        annotations: &FieldTable,
        properties: &FieldTable,
        application: &FieldTable,
    ) -> Result<Self, String> {
        let properties = properties.inner().iter().map(|(name, value)| {
            from_field(value)
                .and_then(|value| property(name.as_str(), &value))
                .ok_or_else(|| name.to_string())
        });
        let application = from_table(application, Value::String).entries().to_vec();
        if let Some((name, _)) = application
            .iter()
            .find(|(_, value)| matches!(value, Value::List(_) | Value::Map(_)))
        {
            return Err(name.text().unwrap_or_default().to_owned());
        }
        Ok(Self {
            annotations: from_table(annotations, Value::Symbol).entries().to_vec(),
            properties: properties.collect::<Result<_, _>>()?,
            application,
        })
    }

    /// Adds a message annotation.
    pub fn annotate(&mut self, name: &str, value: &str) {
        self.annotations
            .retain(|(known, _)| known.text() != Some(name));
        self.annotations
            .push((Value::symbol(name), Value::string(value)));
    }

    /// Returns an encoded message with these values.
    #[must_use]
    pub fn apply(&self, message: Bytes) -> Bytes {
        let Some(Ok(scanned)) = (*self != Self::default()).then(|| scan(&message)) else {
            return message;
        };
        let (head, mut out) = (scanned.head, BytesMut::with_capacity(message.len()));
        let mut fields = head.properties.items().to_vec();
        fields.resize(fields.len().max(PROPERTY_NAMES.len()), Value::Null);
        for (index, value) in &self.properties {
            fields[*index] = value.clone();
        }
        Value::composite(descriptor::HEADER, head.header.items()).encode(&mut out);
        merged(
            descriptor::MESSAGE_ANNOTATIONS,
            &head.annotations,
            &self.annotations,
        )
        .encode(&mut out);
        Value::composite(descriptor::PROPERTIES, fields).encode(&mut out);
        merged(
            descriptor::APPLICATION_PROPERTIES,
            &head.application,
            &self.application,
        )
        .encode(&mut out);
        out.extend_from_slice(&message[scanned.body_start..]);
        out.freeze()
    }
}
