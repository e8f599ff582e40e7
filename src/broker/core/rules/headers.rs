//! The headers that the broker adds to a delivery: annotations, delivery counts, the publish time and the position for a link.

use bytes::Bytes;

use leveret_amqp::value::table_from_bytes;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{Position, SetId};
use leveret_client::SourceSequence;
use leveret_queue::batch;
use leveret_queue::batch::Message;
use leveret_queue::set::{Annotations, Delivery};

use crate::rules::stream::with_offset;

/// Returns the properties with the annotations as headers.
pub(crate) fn with_annotations(properties: Bytes, annotations: Option<&Annotations>) -> Bytes {
    let Some(annotations) = annotations else {
        return properties;
    };
    let header = |value: &[u8]| {
        table_from_bytes(value)
            .ok()?
            .inner()
            .values()
            .next()
            .cloned()
    };
    let headers: Vec<_> = annotations
        .iter()
        .filter_map(|(name, value)| Some((name.as_str(), header(value)?)))
        .collect();
    RawProperties(properties).with_headers_set(&headers).0
}

/// Returns the properties with `x-published-at` added, so that a consumer of retained messages can resume from that time.
pub(crate) fn with_publish_time(message: &Message, payload: &Bytes, slot: u32) -> Bytes {
    let published = batch::published_at(payload, slot).unwrap_or_default().0;
    let published = AMQPValue::LongLongInt(i64::try_from(published).unwrap_or(i64::MAX));
    RawProperties(message.properties.clone())
        .with_headers_set(&[("x-published-at", published)])
        .0
}

/// Returns the place that identifies a stored message. A transfer of its queue does not change it.
pub(crate) fn first_location(payload: &[u8], set: SetId, position: Position) -> (SetId, Position) {
    batch::first_place(payload, position.slot())
        .map_or((set, position), |first| (first.set, first.position))
}

/// Returns whether [`with_count_headers`] adds any header.
pub(crate) fn needs_count_headers(counts: bool, delivery: &Delivery) -> bool {
    delivery.offset.is_some() || (counts && delivery.acquired > 0)
}

/// Returns the properties with the delivery counts of a redelivered quorum queue message, or with the offset of a stream message.
pub(crate) fn with_count_headers(message: &Message, counts: bool, delivery: &Delivery) -> Bytes {
    if !needs_count_headers(counts, delivery) {
        return message.properties.clone();
    }
    if let Some(offset) = delivery.offset {
        return with_offset(message, offset);
    }
    let mut headers = vec![(
        "x-acquired-count",
        AMQPValue::LongLongInt(i64::from(delivery.acquired)),
    )];
    if delivery.failed > 0 {
        headers.push((
            "x-delivery-count",
            AMQPValue::LongLongInt(i64::from(delivery.failed)),
        ));
    }
    RawProperties(message.properties.clone())
        .with_headers_set(&headers)
        .0
}

/// The consumer argument that names a header for each delivery's [`SourceSequence`]. A link chooses a random name, so that publishers
/// cannot forge the header, and so that a broker which ignores the argument never appears to send it.
pub const SEQUENCE_HEADER_ARGUMENT: &str = "x-sequence-header";
/// The consumer argument with which a shovel or a migration asks to be exempt from its queue's delivery limits.
pub const IGNORE_LIMITS_ARGUMENT: &str = "x-ignore-limits";

/// Adds the header that identifies a message in every one of its deliveries. Its value is the source (16 bytes) and the number (8 bytes).
pub(crate) fn with_sequence(
    properties: RawProperties,
    header: &str,
    source: u128,
    position: Position,
) -> RawProperties {
    let value = [&source.to_be_bytes()[..], &position.0.to_be_bytes()].concat();
    properties.with_headers_set(&[(header, AMQPValue::ByteArray(value.into()))])
}

/// Removes the header that [`SEQUENCE_HEADER_ARGUMENT`] requested, and returns its content.
pub fn take_sequence(properties: &mut RawProperties, header: &str) -> Option<SourceSequence> {
    let sequence = read_sequence(&properties.0, header)?;
    *properties = properties
        .without_header(header.as_bytes())
        .without_empty_headers();
    Some(sequence)
}

/// Returns the content of that header in encoded properties.
#[must_use]
pub fn read_sequence(properties: &[u8], header: &str) -> Option<SourceSequence> {
    let (_, value) =
        leveret_amqp::headers_in(properties).find(|(name, _)| *name == header.as_bytes())?;
    let AMQPValue::ByteArray(value) = value.decode()? else {
        return None;
    };
    let (source, number) = value.as_slice().split_first_chunk()?;
    Some(SourceSequence {
        source: u128::from_be_bytes(*source),
        number: u64::from_be_bytes(number.try_into().ok()?),
    })
}
