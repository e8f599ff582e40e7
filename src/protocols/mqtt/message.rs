//! Converts between a PUBLISH and the stored form of a message.
//!
//! AMQP properties hold what RabbitMQ maps to them. Anything else is in the native section: a byte of flags, and then the fields that the
//! flags announce. A message at QoS 0 or 1 without properties needs none.

use bytes::{BufMut, Bytes};

use leveret_amqp::native::{self, NativeFormat};
use leveret_amqp::value::{as_int, long_string, table};
use leveret_amqp::{AMQPValue, PERSISTENT, Properties, RawProperties};
use leveret_base::Timestamp;
use leveret_base::coding::{Reader, Truncated, Writer};

use crate::codec::encode::put_text;
use crate::codec::{PacketProperties, PublishPacket, property};
use crate::topic::{TopicMapping, is_valid_name};

const QOS_2: u8 = 1;
const RETAIN: u8 = 2;
const HAS_TOPIC: u8 = native::MQTT_HAS_TOPIC;
const HAS_PUBLISHER: u8 = 8;
const HAS_EXPIRY: u8 = 16;
const HAS_PROPERTIES: u8 = 32;

const REPLY_TO_TOPIC: &str = "x-reply-to-topic";
const CORRELATION_ID: &str = "x-correlation-id";
const CLIENT_ID: &str = "x-opt-mqtt-client-id";
/// The longest expiration that a queue accepts: ten years.
const EXPIRATION_MAX_S: u32 = 315_360_000;
const SHORT_BYTES_MAX: usize = 255;

/// The content of a native section.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NativeSection<'a> {
    pub is_qos_2: bool,
    pub retain: bool,
    /// The topic, if the routing key does not lead back to it.
    pub topic: Option<&'a str>,
    /// The publisher's client ID, if it has a subscription with No Local.
    pub publisher: Option<&'a str>,
    /// The end of the Message Expiry Interval, by the wall clock.
    pub expires_at: Option<Timestamp>,
    /// The properties that subscribers receive unchanged, if the publisher sent any.
    pub properties: Option<&'a [u8]>,
}

impl<'a> NativeSection<'a> {
    pub fn of(properties: &'a [u8]) -> Self {
        native::section(properties, NativeFormat::Mqtt)
            .and_then(|bytes| Self::decode(bytes).ok())
            .unwrap_or_default()
    }

    fn decode(bytes: &'a [u8]) -> Result<Self, Truncated> {
        let mut reader = Reader::new(bytes);
        let flags = reader.u8()?;
        let mut text = |flag: u8| {
            (flags & flag != 0)
                .then(|| std::str::from_utf8(reader.blob()?).map_err(|_| Truncated))
                .transpose()
        };
        let (topic, publisher) = (text(HAS_TOPIC)?, text(HAS_PUBLISHER)?);
        let expires_at = (flags & HAS_EXPIRY != 0)
            .then(|| reader.varint().map(Timestamp))
            .transpose()?;
        let properties = (flags & HAS_PROPERTIES != 0).then(|| reader.rest());
        Ok(Self {
            is_qos_2: flags & QOS_2 != 0,
            retain: flags & RETAIN != 0,
            topic,
            publisher,
            expires_at,
            properties,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let (topic, publisher) = (self.topic.is_some(), self.publisher.is_some());
        let flags = [
            self.is_qos_2,
            self.retain,
            topic,
            publisher,
            self.expires_at.is_some(),
            self.properties.is_some(),
        ];
        let mut out = vec![
            flags
                .iter()
                .rev()
                .fold(0, |byte, flag| byte << 1 | u8::from(*flag)),
        ];
        self.topic
            .into_iter()
            .chain(self.publisher)
            .for_each(|text| out.put_blob(text.as_bytes()));
        self.expires_at
            .into_iter()
            .for_each(|at| out.put_varint(at.0));
        out.put_slice(self.properties.unwrap_or_default());
        out
    }
}

/// The facts about a publisher that its messages may carry.
#[derive(Clone, Copy)]
pub struct PublisherFacts<'a> {
    pub client_id: &'a str,
    pub has_no_local: bool,
    pub adds_client_id: bool,
    pub mapping: TopicMapping,
}

fn add_amqp_view(
    amqp: &mut Properties,
    headers: &mut Vec<(String, AMQPValue)>,
    properties: &PacketProperties,
    mapping: TopicMapping,
) {
    let is_short = |bytes: &[u8]| bytes.len() <= SHORT_BYTES_MAX;
    amqp.content_type = properties
        .content_type
        .clone()
        .filter(|text| text.is_ascii() && is_short(text.as_bytes()))
        .map(Bytes::from);
    match properties.correlation_data.clone() {
        Some(data)
            if is_short(&data)
                && std::str::from_utf8(&data).is_ok_and(|text| !text.contains('\0')) =>
        {
            amqp.correlation_id = Some(data)
        }
        Some(data) => headers.push((
            CORRELATION_ID.to_owned(),
            AMQPValue::LongString(data.to_vec().into()),
        )),
        None => {}
    }
    headers.extend(
        properties
            .response_topic
            .as_ref()
            .map(|topic| (REPLY_TO_TOPIC.to_owned(), long_string(&mapping.key(topic)))),
    );
    amqp.expiration = properties.message_expiry_s.map(|seconds| {
        (u64::from(seconds.min(EXPIRATION_MAX_S)) * 1000)
            .to_string()
            .into()
    });
    // These two names would route the message.
    let visible = properties
        .user_properties
        .iter()
        .filter(|(name, _)| is_short(name.as_bytes()) && name != "CC" && name != "BCC");
    headers.extend(visible.map(|(name, value)| (name.clone(), long_string(value))));
}

/// Returns the properties to store. `now` is the wall clock, or `None` for a will, which is published later.
pub fn stored_properties(
    publish: &PublishPacket,
    publisher: PublisherFacts<'_>,
    now: impl FnOnce() -> Option<Timestamp>,
) -> RawProperties {
    let is_lossy = !publisher.mapping.escapes && publish.topic.contains('.');
    let mut section = NativeSection {
        is_qos_2: publish.qos == 2,
        retain: publish.retain,
        topic: is_lossy.then_some(&publish.topic),
        publisher: publisher.has_no_local.then_some(publisher.client_id),
        ..NativeSection::default()
    };
    if section == NativeSection::default()
        && publish.properties.is_none()
        && !publisher.adds_client_id
    {
        return RawProperties(Bytes::from_static(if publish.qos == 0 {
            b"\x10\x00\x01"
        } else {
            b"\x10\x00\x02"
        }));
    }
    let mut amqp = Properties {
        delivery_mode: Some(if publish.qos == 0 { 1 } else { PERSISTENT }),
        ..Properties::default()
    };
    let mut headers = Vec::from_iter(
        publisher
            .adds_client_id
            .then(|| (CLIENT_ID.to_owned(), long_string(publisher.client_id))),
    );
    if let Some(properties) = &publish.properties {
        add_amqp_view(&mut amqp, &mut headers, properties, publisher.mapping);
        // Only a message with a native section passes its expiry on to MQTT subscribers.
        let has_expiry = properties.message_expiry_s.is_some();
        section.properties =
            Some(&properties.forwarded[..]).filter(|forwarded| has_expiry || !forwarded.is_empty());
        if let Some((seconds, now)) = properties
            .message_expiry_s
            .and_then(|seconds| Some((seconds, now()?)))
        {
            (amqp.timestamp, section.expires_at) = (
                Some(now.0 / 1000),
                Some(Timestamp(now.0 + u64::from(seconds) * 1000)),
            );
        }
    }
    // The first of equal names is inserted last, and so wins.
    amqp.headers = (!headers.is_empty()).then(|| {
        table(
            headers
                .iter()
                .rev()
                .map(|(name, value)| (name.as_str(), value.clone())),
        )
    });
    match section == NativeSection::default() {
        true => amqp.encode(),
        false => native::with_section(&amqp.encode(), NativeFormat::Mqtt, &section.encode()),
    }
}

/// Returns the QoS at which a message was published.
pub fn qos_of(properties: &[u8], section: &NativeSection<'_>) -> u8 {
    if section.is_qos_2 {
        2
    } else {
        u8::from(leveret_amqp::delivery_mode(properties) == Some(PERSISTENT))
    }
}

/// Returns the rest of the Message Expiry Interval, rounded up, if the message has one. Dead-lettering removes it.
pub fn remaining_expiry_s(
    properties: &[u8],
    section: &NativeSection<'_>,
    now: impl FnOnce() -> Timestamp,
) -> Option<u32> {
    native::section(properties, NativeFormat::Mqtt)?;
    let expiration = RawProperties(Bytes::copy_from_slice(properties)).expiration()?;
    let whole = || std::str::from_utf8(&expiration).ok()?.parse().ok();
    let remaining_ms: u64 = section
        .expires_at
        .map(|at| at.since(now()).0)
        .or_else(whole)?;
    u32::try_from(remaining_ms.div_ceil(1000)).ok()
}

pub fn expires_at_once(properties: &[u8]) -> bool {
    RawProperties(Bytes::copy_from_slice(properties))
        .expiration()
        .is_some_and(|ms| ms == "0")
}

fn header_text(value: AMQPValue) -> Option<Vec<u8>> {
    Some(
        match value {
            AMQPValue::LongString(text) => return Some(text.as_bytes().to_vec()),
            AMQPValue::ByteArray(bytes) => return Some(bytes.as_slice().to_vec()),
            AMQPValue::Boolean(flag) => flag.to_string(),
            AMQPValue::Float(number) => number.to_string(),
            AMQPValue::Double(number) => number.to_string(),
            AMQPValue::Timestamp(seconds) => seconds.to_string(),
            AMQPValue::Void => String::new(),
            other => as_int(&other)?.to_string(),
        }
        .into_bytes(),
    )
}

fn is_mqtt_text(bytes: &[u8]) -> bool {
    bytes.len() <= u16::MAX.into()
        && std::str::from_utf8(bytes).is_ok_and(|text| !text.contains('\0'))
}

/// Appends the properties for a subscriber: those of an MQTT publisher, or else the equivalents of the AMQP properties.
pub fn put_mqtt_properties(
    out: &mut Vec<u8>,
    properties: &[u8],
    section: &NativeSection<'_>,
    mapping: TopicMapping,
) {
    // Three bytes hold the flags and the delivery mode, and nothing else.
    if section.properties.is_some() || properties.len() <= 3 {
        return out.put_slice(section.properties.unwrap_or_default());
    }
    let raw = RawProperties(Bytes::copy_from_slice(properties));
    let (amqp, header) = (raw.decode_without_headers(), |name: &str| {
        raw.header(name.as_bytes()).and_then(header_text)
    });
    let mut put = |id: u8, texts: &[&[u8]]| {
        out.put_u8(id);
        texts.iter().for_each(|text| put_text(out, text));
    };
    if let Some(text) = amqp.content_type.filter(|text| is_mqtt_text(text)) {
        put(property::CONTENT_TYPE, &[&text]);
    }
    let topic = header(REPLY_TO_TOPIC).map(|key| mapping.topic(&key));
    if let Some(topic) =
        topic.filter(|topic| is_valid_name(topic) && is_mqtt_text(topic.as_bytes()))
    {
        put(property::RESPONSE_TOPIC, &[topic.as_bytes()]);
    }
    let data = amqp
        .correlation_id
        .map(|id| id.to_vec())
        .or_else(|| header(CORRELATION_ID));
    if let Some(data) = data.filter(|data| data.len() <= u16::MAX.into()) {
        put(property::CORRELATION_DATA, &[&data]);
    }
    for (name, value) in raw
        .iter_headers()
        .filter(|(name, _)| !name.starts_with(b"x-") && is_mqtt_text(name))
    {
        if let Some(text) = value
            .decode()
            .and_then(header_text)
            .filter(|text| is_mqtt_text(text))
        {
            put(property::USER_PROPERTY, &[name, &text]);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn message_has_an_amqp_view_and_loses_nothing_for_mqtt() {
        let user_properties = [("k", "first"), ("CC", "q"), ("k", "second")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        let properties = PacketProperties {
            forwarded: vec![1, 1],
            message_expiry_s: Some(10),
            user_properties,
            ..PacketProperties::default()
        };
        let publish = PublishPacket {
            topic: "a.b/c".into(),
            qos: 2,
            retain: true,
            properties: Some(Box::new(properties)),
            ..Default::default()
        };
        let facts = PublisherFacts {
            client_id: "me",
            has_no_local: true,
            adds_client_id: false,
            mapping: TopicMapping::default(),
        };
        let stored = stored_properties(&publish, facts, || Some(Timestamp(5_000)));
        let amqp = stored.decode();
        assert_eq!(
            (amqp.headers, amqp.expiration, amqp.timestamp),
            (
                Some(table([("k", long_string("first"))])),
                Some("10000".into()),
                Some(5)
            )
        );
        let section = NativeSection::of(&stored.0);
        assert_eq!(
            (
                section.topic,
                section.publisher,
                section.retain,
                section.properties
            ),
            (Some("a.b/c"), Some("me"), true, Some(&[1, 1][..]))
        );
        assert_eq!(
            (
                qos_of(&stored.0, &section),
                remaining_expiry_s(&stored.0, &section, || Timestamp(12_500))
            ),
            (2, Some(3))
        );
    }
}
