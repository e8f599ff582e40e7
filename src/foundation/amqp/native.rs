//! The native section: the part of a message from another protocol that AMQP 0-9-1 properties cannot hold (feature level 6).
//!
//! It follows the property list as a format tag and the protocol's own bytes, and bit 1 of the property flags announces it. AMQP does not
//! use that bit, and a client cannot send bytes after the list, so only the broker writes a section. The editors of [`RawProperties`] keep
//! it, so it survives dead-lettering and moves. It is left out of every AMQP frame.

use std::borrow::Cow;

use super::RawProperties;
use super::properties::after_list;

const HAS_SECTION: u8 = 0b10;
/// Also covers the bit that announces more flags, after which a client may send unknown properties.
const FLAG_MASK: u8 = 0b11;

/// The protocol that a native section belongs to. A reader ignores the sections of other protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NativeFormat {
    /// The QoS, flags, topic and properties of a PUBLISH.
    Mqtt = 1,
    /// The encoded sections of an AMQP 1.0 message, other than its body.
    Amqp10 = 2,
}

/// Returns the tag and the section, or nothing.
#[inline]
fn tagged_section(properties: &[u8]) -> &[u8] {
    match properties.get(1) {
        Some(flags) if flags & FLAG_MASK == HAS_SECTION => {
            after_list(properties).unwrap_or_default()
        }
        _ => &[],
    }
}

/// Returns the native section of encoded properties, if it has this format.
#[must_use]
#[inline]
pub fn section(properties: &[u8], format: NativeFormat) -> Option<&[u8]> {
    tagged_section(properties).strip_prefix(&[format as u8])
}

/// The flag in the first byte of an MQTT section which announces that the topic follows.
pub const MQTT_HAS_TOPIC: u8 = 4;

/// Returns the topic of an MQTT message whose routing key does not show the topic's levels, because one of them has a dot.
#[must_use]
#[inline]
pub fn mqtt_topic(properties: &[u8]) -> Option<&[u8]> {
    let (_, rest) = section(properties, NativeFormat::Mqtt)?
        .split_first()
        .filter(|(flags, _)| *flags & MQTT_HAS_TOPIC != 0)?;
    leveret_base::coding::Reader::new(rest).blob().ok()
}

/// Returns the properties that an AMQP client sees.
#[must_use]
#[inline]
pub fn without_section(properties: &[u8]) -> Cow<'_, [u8]> {
    match tagged_section(properties).len() {
        0 => properties.into(),
        length => {
            let mut visible = properties[..properties.len() - length].to_vec();
            visible[1] &= !HAS_SECTION;
            visible.into()
        }
    }
}

/// Appends a native section to properties that [`crate::Properties::encode`] returned.
#[must_use]
pub fn with_section(
    properties: &RawProperties,
    format: NativeFormat,
    section: &[u8],
) -> RawProperties {
    let mut bytes = [&properties.0[..], &[format as u8], section].concat();
    bytes[1] |= HAS_SECTION;
    RawProperties(bytes.into())
}

/// Appends the native section of `original`, if it has one, to properties that [`crate::Properties::encode`] returned.
#[must_use]
pub fn with_section_of(properties: RawProperties, original: &[u8]) -> RawProperties {
    match tagged_section(original) {
        [] => properties,
        tagged => {
            let mut bytes = [&properties.0[..], tagged].concat();
            bytes[1] |= HAS_SECTION;
            RawProperties(bytes.into())
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::{AMQPValue, Properties};

    #[test]
    fn section_survives_edits_and_never_reaches_an_amqp_client() {
        let plain = Properties {
            delivery_mode: Some(2),
            app_id: Some("a".into()),
            ..Properties::default()
        }
        .encode();
        let edit = |properties: &RawProperties| {
            properties
                .with_headers_set(&[("x-death", AMQPValue::Boolean(true))])
                .with_timestamp(7)
        };
        let stored = edit(&with_section(&plain, NativeFormat::Mqtt, b"native"));
        assert_eq!(section(&stored.0, NativeFormat::Mqtt), Some(&b"native"[..]));
        assert_eq!(section(&stored.0, NativeFormat::Amqp10), None);
        assert_eq!(without_section(&stored.0), &edit(&plain).0[..]);
        assert!(
            !crate::properties::check(&stored.0),
            "a client cannot send one"
        );
        for from_client in [&[0, HAS_SECTION][..], &[0, FLAG_MASK, 0x80, 0, 1, 1]] {
            assert_eq!(
                (
                    section(from_client, NativeFormat::Mqtt),
                    &*without_section(from_client)
                ),
                (None, from_client)
            );
        }
    }
}
