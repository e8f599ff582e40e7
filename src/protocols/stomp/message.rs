//! Converts between the headers of SEND and MESSAGE frames and a message's properties.

use bytes::Bytes;

use leveret_amqp::{AMQPValue, FieldTable, PERSISTENT, Properties, RawProperties, ShortString};

use crate::destination::{has_destination_prefix, number};
use crate::error::StompError;
use crate::frame::{FrameWriter, StompFrame};

const PROPERTY_BYTES_MAX: usize = 255;
/// The headers that the broker sets in a MESSAGE. A message's own header must not be mistaken for one of them.
const RESERVED: [&[u8]; 6] = [
    b"subscription",
    b"destination",
    b"message-id",
    b"redelivered",
    b"ack",
    b"content-length",
];

/// Returns the properties of a SEND.
pub(crate) fn properties_of(frame: &StompFrame) -> Result<Properties, StompError> {
    let (mut properties, mut headers) = (Properties::default(), FieldTable::default());
    for (name, value) in &frame.headers {
        let too_long = |what: &str| {
            let name: String = String::from_utf8_lossy(name).chars().take(40).collect();
            StompError::new(
                "Invalid header",
                format!("The {what} of '{name}' is longer than {PROPERTY_BYTES_MAX} bytes.\n"),
            )
        };
        let property = match &name[..] {
            b"message-id" => {
                return Err(StompError::new(
                    "Invalid header",
                    "'message-id' is not allowed on 'SEND'.\n",
                ));
            }
            b"destination" | b"persistent" | b"priority" | b"timestamp" => continue,
            b"content-type" => &mut properties.content_type,
            b"content-encoding" => &mut properties.content_encoding,
            b"correlation-id" => &mut properties.correlation_id,
            b"reply-to" => &mut properties.reply_to,
            b"expiration" => &mut properties.expiration,
            b"amqp-message-id" => &mut properties.message_id,
            b"type" => &mut properties.kind,
            b"user-id" => &mut properties.user_id,
            b"app-id" => &mut properties.app_id,
            _ => {
                let name = ShortString::try_new(String::from_utf8_lossy(name))
                    .map_err(|_| too_long("name"))?;
                headers.insert(name, AMQPValue::LongString(value.to_vec().into()));
                continue;
            }
        };
        *property = Some(
            (value.len() <= PROPERTY_BYTES_MAX)
                .then(|| value.clone())
                .ok_or_else(|| too_long("value"))?,
        );
    }
    properties.delivery_mode = (frame.flag("persistent") == Some(true)).then_some(PERSISTENT);
    (properties.priority, properties.timestamp) =
        (number(frame, "priority")?, number(frame, "timestamp")?);
    properties.headers = Some(headers);
    Ok(properties)
}

/// Writes the headers of a MESSAGE that come from the message's properties.
pub(crate) fn write_properties(frame: &mut FrameWriter<'_>, properties: &[u8]) {
    let raw = RawProperties(Bytes::copy_from_slice(properties));
    for (name, value) in raw
        .iter_headers()
        .filter(|(name, _)| !RESERVED.contains(name))
    {
        match value.decode() {
            Some(AMQPValue::LongString(text)) => frame.header(name, text.as_bytes()),
            Some(AMQPValue::LongInt(number)) => frame.header(name, number.to_string()),
            Some(AMQPValue::LongLongInt(number)) => frame.header(name, number.to_string()),
            _ => frame,
        };
    }
    let decoded = raw.decode_without_headers();
    let text = |number: Option<u64>| number.map(|number| Bytes::from(number.to_string()));
    let reply_to = |name: Bytes| {
        if has_destination_prefix(&name) {
            name
        } else {
            [b"/reply-queue/", &name[..]].concat().into()
        }
    };
    let persistent = if decoded.delivery_mode == Some(PERSISTENT) {
        Some("true".into())
    } else {
        text(decoded.delivery_mode.map(u64::from))
    };
    for (name, value) in [
        ("content-type", decoded.content_type),
        ("content-encoding", decoded.content_encoding),
        ("persistent", persistent),
        ("priority", text(decoded.priority.map(u64::from))),
        ("correlation-id", decoded.correlation_id),
        ("reply-to", decoded.reply_to.map(reply_to)),
        ("expiration", decoded.expiration),
        ("amqp-message-id", decoded.message_id),
        ("timestamp", text(decoded.timestamp)),
        ("type", decoded.kind),
        ("user-id", decoded.user_id),
        ("app-id", decoded.app_id),
    ] {
        if let Some(value) = value {
            frame.header(name, value);
        }
    }
}
