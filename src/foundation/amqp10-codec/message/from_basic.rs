//! Derives the AMQP 1.0 sections of a message from another protocol, as RabbitMQ does.

use bytes::Bytes;

use leveret_amqp::{AMQPValue, FieldTable, RawProperties};

use crate::address::queue_address;
use crate::types::Value;

/// A longer header value is binary, so that it need not be checked.
const STRING_BYTES_MAX: usize = 4096;

fn text_or_binary(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.len() <= STRING_BYTES_MAX && !text.contains('\0') => Value::string(text),
        _ => Value::Binary(Bytes::copy_from_slice(bytes)),
    }
}

fn timestamp(seconds: u64) -> Value {
    Value::Timestamp(i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX))
}

/// Converts a table to a map whose keys are made by `key`.
pub fn from_table(table: &FieldTable, key: fn(String) -> Value) -> Value {
    Value::map(
        key,
        table
            .inner()
            .iter()
            .filter_map(|(name, value)| Some((name.as_str(), from_field(value)?))),
    )
}

/// Converts the value of a header. A decimal has no equivalent.
pub fn from_field(value: &AMQPValue) -> Option<Value> {
    Some(match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(flag) => Value::Boolean(*flag),
        AMQPValue::ShortShortInt(number) => Value::Byte(*number),
        AMQPValue::ShortShortUInt(number) => Value::UByte(*number),
        AMQPValue::ShortInt(number) => Value::Short(*number),
        AMQPValue::ShortUInt(number) => Value::UShort(*number),
        AMQPValue::LongInt(number) => Value::Int(*number),
        AMQPValue::LongUInt(number) => Value::UInt(*number),
        AMQPValue::LongLongInt(number) => Value::Long(*number),
        AMQPValue::Float(number) => Value::Float(*number),
        AMQPValue::Double(number) => Value::Double(*number),
        AMQPValue::ShortString(text) => Value::string(text.as_str()),
        AMQPValue::LongString(text) => text_or_binary(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => Value::Binary(Bytes::copy_from_slice(bytes.as_slice())),
        AMQPValue::Timestamp(seconds) => timestamp(*seconds),
        AMQPValue::FieldArray(items) => {
            Value::List(items.as_slice().iter().filter_map(from_field).collect())
        }
        AMQPValue::FieldTable(table) => from_table(table, Value::Symbol),
        AMQPValue::DecimalValue(_) => return None,
    })
}

fn identifier(id: Option<Bytes>, header: Option<AMQPValue>) -> Value {
    let Some(id) = id else {
        return header
            .as_ref()
            .and_then(from_field)
            .filter(|id| matches!(id, Value::String(_) | Value::Binary(_)))
            .unwrap_or_default();
    };
    let uuid = std::str::from_utf8(&id)
        .ok()
        .and_then(|id| id.strip_prefix("urn:uuid:"))
        .filter(|uuid| uuid.len() == 36);
    let uuid = uuid
        .map(|uuid| uuid.replace('-', ""))
        .filter(|hex| hex.len() == 32)
        .and_then(|hex| u128::from_str_radix(&hex, 16).ok());
    uuid.map_or_else(
        || text_or_binary(&id),
        |uuid| Value::Uuid(uuid.to_be_bytes()),
    )
}

/// Returns the fields of the properties section, and the application properties.
pub(super) fn bare_sections(raw: &RawProperties) -> (Vec<Value>, Vec<(Value, Value)>) {
    let basic = raw.decode_without_headers();
    let text = |bytes: Option<Bytes>, make: fn(String) -> Value| {
        bytes.map_or(Value::Null, |bytes| {
            make(String::from_utf8_lossy(&bytes).into_owned())
        })
    };
    let fields = vec![
        identifier(basic.message_id, raw.header(b"x-message-id")),
        basic.user_id.map_or(Value::Null, Value::Binary),
        Value::Null,
        Value::Null,
        text(basic.reply_to, |queue| Value::String(queue_address(&queue))),
        identifier(basic.correlation_id, raw.header(b"x-correlation-id")),
        text(basic.content_type, Value::Symbol),
        text(basic.content_encoding, Value::Symbol),
        Value::Null,
        basic.timestamp.map_or(Value::Null, timestamp),
        text(basic.app_id, Value::String),
    ];
    let application = raw
        .iter_headers()
        .filter(|(name, _)| !name.starts_with(b"x-"))
        .filter_map(|(name, value)| {
            let value = from_field(&value.decode()?)
                .filter(|value| !matches!(value, Value::List(_) | Value::Map(_)))?;
            Some((Value::string(String::from_utf8_lossy(name)), value))
        });
    (fields, application.collect())
}

/// Converts `x-death` to the value of `x-opt-deaths`. A publisher can set the header, so items that name no queue are left out.
pub(super) fn deaths(x_death: &AMQPValue) -> Value {
    let death = |one: &Value| {
        let ttl = one
            .get("original-expiration")
            .text()
            .and_then(|ms| ms.parse().ok())
            .map(|ms| ("ttl", Value::UInt(ms)));
        let fields = [
            ("queue", one.get("queue").clone()),
            (
                "reason",
                Value::symbol(one.get("reason").text().unwrap_or_default()),
            ),
            (
                "count",
                Value::ULong(one.get("count").number().unwrap_or(1)),
            ),
            ("first-time", one.get("time").clone()),
            ("last-time", one.get("time").clone()),
            ("exchange", one.get("exchange").clone()),
            (
                "routing-keys",
                Value::Array(
                    one.get("routing-keys")
                        .items()
                        .iter()
                        .filter_map(Value::text)
                        .map(Value::string)
                        .collect(),
                ),
            ),
        ];
        Value::map(Value::Symbol, fields.into_iter().chain(ttl))
    };
    Value::Array(
        from_field(x_death)
            .unwrap_or_default()
            .items()
            .iter()
            .filter(|one| one.get("queue").text().is_some())
            .map(death)
            .collect(),
    )
}
