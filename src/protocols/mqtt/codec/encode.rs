//! Encodes a server's packets.

use bytes::BufMut;

use super::{AckKind, MqttVersion, property, reason};

pub fn put_variable_integer(out: &mut impl BufMut, mut value: usize) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

fn variable_integer_bytes(value: usize) -> usize {
    1 + [1 << 7, 1 << 14, 1 << 21]
        .iter()
        .filter(|bound| value >= **bound)
        .count()
}

/// Writes a string or binary data of at most 65,535 bytes.
pub fn put_text(out: &mut impl BufMut, text: &[u8]) {
    out.put_u16(text.len() as u16);
    out.put_slice(text);
}

/// Writes a packet that has properties, in MQTT 5.0, between `head` and `tail`.
fn put_packet(
    out: &mut impl BufMut,
    version: MqttVersion,
    first: u8,
    head: &[u8],
    properties: &[u8],
    tail: &[u8],
) {
    let property_bytes = if version == MqttVersion::V5 {
        variable_integer_bytes(properties.len()) + properties.len()
    } else {
        0
    };
    out.put_u8(first);
    put_variable_integer(out, head.len() + property_bytes + tail.len());
    out.put_slice(head);
    if version == MqttVersion::V5 {
        put_variable_integer(out, properties.len());
        out.put_slice(properties);
    }
    out.put_slice(tail);
}

/// Writes CONNACK. `code` is that of MQTT 5.0, and is translated for earlier versions.
pub fn connack(
    out: &mut impl BufMut,
    version: MqttVersion,
    session_present: bool,
    code: u8,
    properties: &[u8],
) {
    let code = match code {
        _ if version == MqttVersion::V5 || code == reason::SUCCESS => code,
        reason::UNSUPPORTED_VERSION => 1,
        reason::CLIENT_ID_NOT_VALID => 2,
        reason::BAD_CREDENTIALS => 4,
        reason::NOT_AUTHORIZED | reason::QUOTA_EXCEEDED => 5,
        _ => 3,
    };
    put_packet(
        out,
        version,
        0x20,
        &[
            u8::from(session_present && version != MqttVersion::V310),
            code,
        ],
        properties,
        &[],
    );
}

pub fn ack(out: &mut impl BufMut, version: MqttVersion, kind: AckKind, id: u16, code: u8) {
    let has_code = version == MqttVersion::V5 && code != reason::SUCCESS;
    let [high, low] = id.to_be_bytes();
    out.put_slice(
        &[kind as u8, 2 + u8::from(has_code), high, low, code][..4 + usize::from(has_code)],
    );
}

pub fn suback(out: &mut impl BufMut, version: MqttVersion, id: u16, codes: &[u8]) {
    let limit = if version == MqttVersion::V5 {
        u8::MAX
    } else {
        reason::UNSPECIFIED_ERROR
    };
    put_packet(
        out,
        version,
        0x90,
        &id.to_be_bytes(),
        &[],
        &codes
            .iter()
            .map(|code| limit.min(*code))
            .collect::<Vec<_>>(),
    );
}

pub fn unsuback(out: &mut impl BufMut, version: MqttVersion, id: u16, codes: &[u8]) {
    put_packet(
        out,
        version,
        0xb0,
        &id.to_be_bytes(),
        &[],
        if version == MqttVersion::V5 {
            codes
        } else {
            &[]
        },
    );
}

pub fn pingresp(out: &mut impl BufMut) {
    out.put_slice(&[0xd0, 0]);
}

/// Returns the Reason String property, unless the packet would then exceed the client's limit.
pub fn reason_string(text: &str, packet_bytes_max: usize) -> Vec<u8> {
    let mut properties = vec![property::REASON_STRING];
    put_text(
        &mut properties,
        text.chars()
            .filter(|c| !c.is_control())
            .take(300)
            .collect::<String>()
            .as_bytes(),
    );
    if properties.len() + 8 <= packet_bytes_max {
        properties
    } else {
        Vec::new()
    }
}

/// Writes the DISCONNECT of MQTT 5.0.
pub fn disconnect(out: &mut impl BufMut, code: u8, properties: &[u8]) {
    put_packet(out, MqttVersion::V5, 0xe0, &[code], properties, &[]);
}

/// A PUBLISH for a subscriber.
pub struct OutgoingPublish<'a> {
    pub topic: &'a str,
    pub qos: u8,
    pub retain: bool,
    pub is_duplicate: bool,
    /// The encoded properties, or `None` before MQTT 5.0.
    pub properties: Option<&'a [u8]>,
    pub payload: &'a [u8],
}

impl OutgoingPublish<'_> {
    fn remaining_length(&self) -> usize {
        let properties = self.properties.map_or(0, |properties| {
            variable_integer_bytes(properties.len()) + properties.len()
        });
        2 + self.topic.len() + if self.qos > 0 { 2 } else { 0 } + properties + self.payload.len()
    }

    pub fn size(&self) -> usize {
        1 + variable_integer_bytes(self.remaining_length()) + self.remaining_length()
    }

    /// Returns the offset of the packet identifier in the encoded packet.
    pub fn id_offset(&self) -> usize {
        self.size() - self.remaining_length() + 2 + self.topic.len()
    }

    pub fn encode(&self, out: &mut impl BufMut, id: u16) {
        out.put_u8(
            0x30 | u8::from(self.is_duplicate && self.qos > 0) << 3
                | self.qos << 1
                | u8::from(self.retain),
        );
        put_variable_integer(out, self.remaining_length());
        put_text(out, self.topic.as_bytes());
        if self.qos > 0 {
            out.put_u16(id);
        }
        if let Some(properties) = self.properties {
            put_variable_integer(out, properties.len());
            out.put_slice(properties);
        }
        out.put_slice(self.payload);
    }
}
