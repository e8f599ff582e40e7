//! Derives the AMQP 0-9-1 properties of a 1.0 message, as RabbitMQ does.

use bytes::Bytes;

use crate::fields::{HeaderField, PropertiesField};
use leveret_amqp::headers::GROUP;
use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable, PERSISTENT, Properties};

use super::{ENCODED_BODY, MessageHead, MessageSource};
use crate::address::percent_decode;
use crate::types::Value;

const SHORT_BYTES_MAX: usize = 255;
/// Deeper values are left out, because a field table may not be nested much further.
const DEPTH_MAX: u32 = 8;

fn short(bytes: &[u8]) -> Option<Bytes> {
    (bytes.len() <= SHORT_BYTES_MAX && !bytes.contains(&0) && std::str::from_utf8(bytes).is_ok())
        .then(|| Bytes::copy_from_slice(bytes))
}

fn short_text(value: &Value) -> Option<Bytes> {
    short(value.text()?.as_bytes())
}

fn uuid_text(uuid: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(uuid));
    format!(
        "{}-{}-{}-{}-{}",
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..]
    )
}

fn to_field(value: &Value, depth: u32) -> Option<AMQPValue> {
    Some(match value {
        Value::Null => AMQPValue::Void,
        Value::Boolean(flag) | Value::WideBoolean(flag) => AMQPValue::Boolean(*flag),
        Value::UByte(number) => AMQPValue::ShortShortUInt(*number),
        Value::UShort(number) => AMQPValue::ShortUInt(*number),
        Value::UInt(number) => AMQPValue::LongUInt(*number),
        Value::ULong(number) => AMQPValue::LongLongInt(number.cast_signed()),
        Value::Byte(number) => AMQPValue::ShortShortInt(*number),
        Value::Short(number) => AMQPValue::ShortInt(*number),
        Value::Int(number) => AMQPValue::LongInt(*number),
        Value::Long(number) => AMQPValue::LongLongInt(*number),
        Value::Float(number) => AMQPValue::Float(*number),
        Value::Double(number) => AMQPValue::Double(*number),
        Value::Char(character) => long_string(&character.to_string()),
        Value::Timestamp(ms) => AMQPValue::Timestamp(u64::try_from(*ms).ok()? / 1000),
        Value::Uuid(uuid) => long_string(&uuid_text(*uuid)),
        Value::Binary(bytes) => AMQPValue::LongString(bytes.to_vec().into()),
        Value::String(text) | Value::Symbol(text) => long_string(text),
        Value::Decimal(..) | Value::Described(_) => return None,
        _ if depth >= DEPTH_MAX => return None,
        Value::List(items) | Value::Array(items) => AMQPValue::FieldArray(
            items
                .iter()
                .filter_map(|item| to_field(item, depth + 1))
                .collect::<Vec<_>>()
                .into(),
        ),
        Value::Map(_) => AMQPValue::FieldTable(table(fields(value, depth + 1))),
    })
}

fn fields(map: &Value, depth: u32) -> impl Iterator<Item = (&str, AMQPValue)> {
    map.entries().iter().filter_map(move |(key, value)| {
        Some((
            key.text().filter(|key| key.len() <= SHORT_BYTES_MAX)?,
            to_field(value, depth)?,
        ))
    })
}

/// Converts a map of arguments.
pub fn to_table(map: &Value) -> FieldTable {
    table(fields(map, 0))
}

/// Returns whether the other protocols see an annotation as a header of the same name.
fn is_header(name: &str) -> bool {
    name.starts_with("x-")
        && !name.starts_with("x-basic-")
        && !matches!(name, "x-cc" | "x-exchange" | "x-routing-key" | "x-death")
}

/// Converts annotations to headers.
pub fn annotation_headers(annotations: &Value) -> FieldTable {
    table(fields(annotations, 0).filter(|(name, _)| is_header(name)))
}

pub(super) fn has_valid_cc(head: &MessageHead) -> bool {
    match head.annotations.get("x-cc") {
        Value::List(keys) | Value::Array(keys) => keys
            .iter()
            .all(|key| matches!(key, Value::String(key) if key.len() <= SHORT_BYTES_MAX)),
        other => other.is_null(),
    }
}

/// Returns the property for a message ID or a correlation ID. One that does not fit goes to the header `name`.
fn identifier<'a>(
    id: &Value,
    name: &'a str,
    headers: &mut Vec<(&'a str, AMQPValue)>,
) -> Option<Bytes> {
    match id {
        Value::Uuid(uuid) => return Some(format!("urn:uuid:{}", uuid_text(*uuid)).into()),
        Value::ULong(number) => return Some(number.to_string().into()),
        Value::Binary(bytes) => headers.push((name, AMQPValue::ByteArray(bytes.to_vec().into()))),
        Value::String(text) => match short(text.as_bytes()) {
            None => headers.push((name, long_string(text))),
            fitting => return fitting,
        },
        _ => {}
    }
    None
}

pub(super) fn properties(
    head: &MessageHead,
    source: MessageSource,
    is_encoded: bool,
    filter: Option<&[u8]>,
) -> Properties {
    let (field, is_checked) = (
        |field: PropertiesField| head.properties.field(field),
        source == MessageSource::Amqp,
    );
    // As application properties, these two names do not route the message.
    let mut headers: Vec<_> = fields(&head.application, 0)
        .filter(|(name, _)| !["CC", "BCC"].contains(name))
        .collect();
    headers.extend(
        fields(&head.annotations, 0).filter_map(|(name, value)| match name {
            "x-cc" => is_checked.then_some(("CC", value)),
            _ => is_header(name).then_some((name, value)),
        }),
    );
    headers.extend(filter.map(|value| {
        (
            "x-stream-filter-value",
            AMQPValue::LongString(value.to_vec().into()),
        )
    }));
    // RabbitMQ has no message groups, and converts this property only to `app-id`.
    if let Some(group) = field(PropertiesField::GroupId)
        .text()
        .filter(|_| is_checked && headers.iter().all(|(name, _)| *name != GROUP))
    {
        headers.push((GROUP, long_string(group)));
    }
    // A confirmed entry of the stream protocol is in its stream, in order, so it is never delayed.
    headers.retain(|(name, _)| is_checked || !matches!(*name, "x-delay" | "x-deliver-at"));
    let reply_to = field(PropertiesField::ReplyTo).text().and_then(|address| {
        match address.strip_prefix("/queues/") {
            Some(queue) => short(percent_decode(queue)?.as_bytes()),
            None => short(address.as_bytes()),
        }
    });
    Properties {
        content_type: short_text(field(PropertiesField::ContentType)),
        content_encoding: short_text(field(PropertiesField::ContentEncoding)),
        delivery_mode: (!head.header.is_null()).then(|| {
            if head.header.field(HeaderField::Durable).is_true() {
                PERSISTENT
            } else {
                1
            }
        }),
        priority: head.header.field(HeaderField::Priority).number(),
        expiration: head
            .header
            .field(HeaderField::Ttl)
            .number::<u32>()
            .map(|ms| ms.to_string().into()),
        message_id: identifier(
            field(PropertiesField::MessageId),
            "x-message-id",
            &mut headers,
        ),
        correlation_id: identifier(
            field(PropertiesField::CorrelationId),
            "x-correlation-id",
            &mut headers,
        ),
        reply_to,
        timestamp: if let Value::Timestamp(ms) = field(PropertiesField::CreationTime) {
            u64::try_from(ms / 1000).ok()
        } else {
            None
        },
        kind: if is_encoded {
            Some(Bytes::from_static(ENCODED_BODY))
        } else {
            short_text(head.annotations.get("x-basic-type"))
        },

        user_id: field(PropertiesField::UserId)
            .binary()
            .filter(|user| !user.is_empty())
            .map(|user| user.slice(..user.len().min(SHORT_BYTES_MAX))),
        app_id: short_text(field(PropertiesField::GroupId)),
        cluster_id: None,
        headers: (!headers.is_empty()).then(|| table(headers)),
    }
}
