//! Encodes a stored message for an AMQP 1.0 or stream consumer: a new header and annotations, and then the publisher's bare message.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};

use leveret_amqp::OutgoingMessage;
use leveret_amqp::value::as_int;
use leveret_amqp::{PERSISTENT, RawProperties, headers_in};

use super::{
    ENCODED_BODY, MessageHead, MessageSource, NativeParts, annotation_headers, from_basic,
    from_field, scan, sections,
};
use crate::types::{
    Value, ValueDecoder, descriptor, map_entries, put_binary_header, put_compound, put_text,
    put_uint,
};

/// The facts of one delivery that its header and annotations show.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct DeliveryFacts {
    /// Whether the message was delivered before.
    pub is_redelivered: bool,
    /// Its offset, if it comes from a stream.
    pub offset: Option<u64>,
}

/// The sections of a stored head.
#[derive(Default)]
struct StoredHead<'a> {
    annotations: &'a [u8],
    application: &'a [u8],
    /// The properties and the application properties, with their descriptors.
    bare: &'a [u8],
}

impl<'a> StoredHead<'a> {
    fn of(head: &'a [u8]) -> Self {
        let mut parts = Self::default();
        for section in sections(head).flatten() {
            match section.code {
                descriptor::MESSAGE_ANNOTATIONS => parts.annotations = section.value,
                descriptor::APPLICATION_PROPERTIES => parts.application = section.value,
                _ => {}
            }
            if section.code >= descriptor::PROPERTIES && parts.bare.is_empty() {
                parts.bare = &head[section.start..];
            }
        }
        parts
    }
}

fn raw(properties: &[u8]) -> RawProperties {
    RawProperties(Bytes::copy_from_slice(properties))
}

/// Returns whether the broker writes this annotation at each delivery, or when it dead-letters a message.
fn is_brokers(name: &[u8], is_dead_letter: bool) -> bool {
    let of_death = || {
        name == b"x-opt-deaths"
            || name.starts_with(b"x-first-death-")
            || name.starts_with(b"x-last-death-")
    };
    matches!(name, b"x-exchange" | b"x-routing-key" | b"x-stream-offset")
        || (is_dead_letter && of_death())
}

fn put_header(out: &mut BytesMut, properties: &[u8], facts: DeliveryFacts, is_dead_letter: bool) {
    // The flags of the priority and the expiration.
    let basic = (properties.first().is_some_and(|flags| flags & 0x09 != 0) || facts.is_redelivered)
        .then(|| raw(properties));
    let ttl = basic.as_ref().and_then(|basic| {
        std::str::from_utf8(&basic.expiration()?)
            .ok()?
            .parse::<u64>()
            .ok()
    });
    let failures = basic
        .as_ref()
        .filter(|_| facts.is_redelivered)
        .and_then(|basic| as_int(&basic.header(b"x-delivery-count")?));
    put_compound(out, descriptor::HEADER, false, |out| {
        Value::Boolean(leveret_amqp::delivery_mode(properties) == Some(PERSISTENT)).encode(out);
        basic
            .as_ref()
            .and_then(RawProperties::priority)
            .map_or(Value::Null, Value::UByte)
            .encode(out);
        ttl.map_or(Value::Null, |ms| {
            Value::UInt(u32::try_from(ms).unwrap_or(u32::MAX))
        })
        .encode(out);
        Value::Boolean(!facts.is_redelivered && !is_dead_letter).encode(out);
        put_uint(
            out,
            failures
                .and_then(|count| u32::try_from(count).ok())
                .unwrap_or(0),
        );
        5
    });
}

/// Returns the names of the publisher's annotations that a consumer has replaced with a `modified` outcome. Their headers are current.
fn replaced_annotations<'a>(properties: &'a [u8], head: &StoredHead<'_>) -> BTreeSet<&'a [u8]> {
    let original = annotation_headers(
        &ValueDecoder::new(head.annotations)
            .value()
            .unwrap_or_default(),
    );
    let original = |name| original.inner().get(std::str::from_utf8(name).ok()?);
    let replaced = headers_in(properties).filter(|(name, value)| {
        original(name).is_some_and(|old| value.decode().as_ref() != Some(old))
    });
    replaced.map(|(name, _)| name).collect()
}

/// Writes the annotations that come from 0-9-1 headers, and returns their number. Those that the publisher wrote as 1.0 are left out.
fn put_header_annotations(
    out: &mut BytesMut,
    properties: &[u8],
    head: Option<&StoredHead<'_>>,
    (is_dead_letter, replaced): (bool, &BTreeSet<&[u8]>),
) -> usize {
    let own = head
        .iter()
        .flat_map(|head| map_entries(head.annotations).chain(map_entries(head.application)));
    let own: BTreeSet<&[u8]> = own
        .map(|(name, _)| name)
        .filter(|name| !is_brokers(name, is_dead_letter) && !replaced.contains(name))
        .collect();
    let mut count = 0;
    for (name, value) in
        headers_in(properties).filter(|(name, _)| !own.contains(name) && !is_brokers(name, false))
    {
        let annotation = match name {
            b"x-death" => value
                .decode()
                .map(|value| ("x-opt-deaths", from_basic::deaths(&value))),
            b"x-opt-deaths" if is_dead_letter => None,
            b"x-acquired-count" | b"x-message-id" | b"x-correlation-id" => None,
            b"CC" if head.is_some() => None,
            b"CC" => value
                .decode()
                .and_then(|keys| Some(("x-cc", from_field(&keys)?))),
            b"timestamp_in_ms" => value.decode().and_then(|ms| {
                Some((
                    "x-opt-rabbitmq-received-time",
                    Value::Timestamp(as_int(&ms)?),
                ))
            }),
            [b'x', b'-', ..] => std::str::from_utf8(name)
                .ok()
                .zip(value.decode().as_ref().and_then(from_field)),
            _ => None,
        };
        if let Some((name, value)) = annotation {
            put_text(out, true, name);
            value.encode(out);
            count += 1;
        }
    }
    count
}

/// Appends the beginning of a message for an AMQP 1.0 consumer, and returns the rest, which is the end of its body. If that is the whole
/// body, the beginning does not depend on the body's content.
pub(super) fn put_delivery<'a>(
    out: &mut BytesMut,
    message: OutgoingMessage<'a>,
    facts: DeliveryFacts,
) -> &'a [u8] {
    let native = NativeParts::of(message.properties);
    let head = native.as_ref().map(|native| StoredHead::of(native.head));
    let (header_count, is_dead_letter) = headers_in(message.properties)
        .fold((0, false), |(count, is_dead), (name, _)| {
            (count + 1, is_dead || name == b"x-death")
        });
    let kind = native
        .is_none()
        .then(|| raw(message.properties).decode_without_headers().kind)
        .flatten();
    let may_be_modified = head
        .as_ref()
        .filter(|_| is_dead_letter || facts.is_redelivered);
    let replaced = may_be_modified
        .map(|head| replaced_annotations(message.properties, head))
        .unwrap_or_default();
    put_header(out, message.properties, facts, is_dead_letter);
    put_compound(out, descriptor::MESSAGE_ANNOTATIONS, true, |out| {
        let texts = [
            ("x-exchange", message.exchange),
            ("x-routing-key", message.routing_key),
        ];
        let mut count = 0;
        for (name, text) in texts.into_iter().chain(
            kind.as_deref()
                .filter(|kind| *kind != ENCODED_BODY)
                .map(|kind| ("x-basic-type", kind)),
        ) {
            put_text(out, true, name);
            put_text(out, false, &String::from_utf8_lossy(text));
            count += 1;
        }
        if let Some(offset) = facts.offset {
            put_text(out, true, "x-stream-offset");
            Value::Long(offset.cast_signed()).encode(out);
            count += 1;
        }
        for (_, entry) in head
            .iter()
            .flat_map(|head| map_entries(head.annotations))
            .filter(|(name, _)| !is_brokers(name, is_dead_letter) && !replaced.contains(name))
        {
            out.put_slice(entry);
            count += 1;
        }
        if header_count > 0
            && (is_dead_letter
                || facts.is_redelivered
                || native
                    .as_ref()
                    .is_none_or(|native| native.header_count != header_count))
        {
            count += put_header_annotations(
                out,
                message.properties,
                head.as_ref(),
                (is_dead_letter, &replaced),
            );
        }
        count * 2
    });
    if let Some((native, head)) = native
        .zip(head)
        .filter(|(native, _)| native.source != MessageSource::Opaque as u8)
    {
        out.put_slice(head.bare);
        return native.put_body(out, message.body).unwrap_or_default();
    }
    // Three bytes hold the flags and the delivery mode, and nothing else.
    if message.properties.len() > 3 {
        let (fields, application) = from_basic::bare_sections(&raw(message.properties));
        if fields.iter().any(|field| !field.is_null()) {
            Value::composite(descriptor::PROPERTIES, fields).encode(out);
        }
        if !application.is_empty() {
            Value::described(descriptor::APPLICATION_PROPERTIES, Value::Map(application))
                .encode(out);
        }
    }
    let may_be_encoded = kind.as_deref() == Some(ENCODED_BODY);
    if !may_be_encoded || !scan(message.body).is_ok_and(|scanned| scanned.body_start == 0) {
        out.put_slice(&[0, 0x53, descriptor::DATA as u8]);
        put_binary_header(out, message.body.len());
    }
    if !may_be_encoded {
        return message.body;
    }
    out.put_slice(message.body);
    &[]
}

/// Like [`put_delivery`], for a consumer of the stream protocol. An entry that was published over that protocol is unchanged.
pub(super) fn put_stream_entry<'a>(out: &mut BytesMut, message: OutgoingMessage<'a>) -> &'a [u8] {
    match NativeParts::of(message.properties)
        .filter(|native| native.source != MessageSource::Amqp as u8)
    {
        Some(native) => {
            out.put_slice(native.head);
            native.put_body(out, message.body).unwrap_or_default()
        }
        None => put_delivery(out, message, DeliveryFacts::default()),
    }
}

/// Returns the sections that filters read, as a consumer would get them.
pub fn bare_sections(properties: &[u8]) -> MessageHead {
    let mut head = MessageHead {
        stored_bytes: properties.len(),
        ..MessageHead::default()
    };
    match NativeParts::of(properties) {
        Some(native) => sections(native.head)
            .flatten()
            .for_each(|section| _ = head.add(&section)),
        None => {
            let raw = raw(properties);
            let (fields, application) = from_basic::bare_sections(&raw);
            head.header = Value::List(vec![
                Value::Null,
                raw.priority().map_or(Value::Null, Value::UByte),
            ]);
            (head.properties, head.application) = (Value::List(fields), Value::Map(application));
        }
    }
    head
}
