//! The properties of MQTT 5.0.

use bytes::Bytes;

use super::decode::{PacketReader, malformed};
use super::{PacketError, reason};

/// The identifiers of properties.
pub(crate) mod property {
    pub const PAYLOAD_FORMAT: u8 = 1;
    pub const MESSAGE_EXPIRY: u8 = 2;
    pub const CONTENT_TYPE: u8 = 3;
    pub const RESPONSE_TOPIC: u8 = 8;
    pub const CORRELATION_DATA: u8 = 9;
    pub const SUBSCRIPTION_ID: u8 = 11;
    pub const SESSION_EXPIRY: u8 = 17;
    pub const ASSIGNED_CLIENT_ID: u8 = 18;
    pub const AUTHENTICATION_METHOD: u8 = 21;
    pub const AUTHENTICATION_DATA: u8 = 22;
    pub const REQUEST_PROBLEM_INFORMATION: u8 = 23;
    pub const WILL_DELAY: u8 = 24;
    pub const REQUEST_RESPONSE_INFORMATION: u8 = 25;
    pub const SERVER_REFERENCE: u8 = 28;
    pub const REASON_STRING: u8 = 31;
    pub const RECEIVE_MAXIMUM: u8 = 33;
    pub const TOPIC_ALIAS_MAXIMUM: u8 = 34;
    pub const TOPIC_ALIAS: u8 = 35;
    pub const USER_PROPERTY: u8 = 38;
    pub const MAXIMUM_PACKET_SIZE: u8 = 39;
}
use property::*;

/// The properties that each packet may have, besides User Properties.
pub(super) const OF_CONNECT: &[u8] = &[
    SESSION_EXPIRY,
    AUTHENTICATION_METHOD,
    AUTHENTICATION_DATA,
    REQUEST_PROBLEM_INFORMATION,
    REQUEST_RESPONSE_INFORMATION,
    RECEIVE_MAXIMUM,
    TOPIC_ALIAS_MAXIMUM,
    MAXIMUM_PACKET_SIZE,
];
pub(super) const OF_WILL: &[u8] = &[
    PAYLOAD_FORMAT,
    MESSAGE_EXPIRY,
    CONTENT_TYPE,
    RESPONSE_TOPIC,
    CORRELATION_DATA,
    WILL_DELAY,
];
pub(super) const OF_PUBLISH: &[u8] = &[
    PAYLOAD_FORMAT,
    MESSAGE_EXPIRY,
    CONTENT_TYPE,
    RESPONSE_TOPIC,
    CORRELATION_DATA,
    TOPIC_ALIAS,
];
pub(super) const OF_ACK: &[u8] = &[REASON_STRING];
pub(super) const OF_SUBSCRIBE: &[u8] = &[SUBSCRIPTION_ID];
pub(super) const OF_UNSUBSCRIBE: &[u8] = &[];
pub(super) const OF_DISCONNECT: &[u8] = &[SESSION_EXPIRY, REASON_STRING, SERVER_REFERENCE];

/// The most bytes of properties in one packet.
const BYTES_MAX: usize = 128 * 1024;

/// The properties of a client's packet that the broker uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PacketProperties {
    /// The properties that subscribers receive unchanged, as they were encoded.
    pub forwarded: Vec<u8>,
    pub message_expiry_s: Option<u32>,
    pub content_type: Option<String>,
    pub response_topic: Option<String>,
    pub correlation_data: Option<Bytes>,
    pub user_properties: Vec<(String, String)>,
    pub subscription_id: Option<u32>,
    pub session_expiry_s: Option<u32>,
    pub has_authentication_method: bool,
    pub will_delay_s: u32,
    pub receive_maximum: Option<u16>,
    pub topic_alias: Option<u16>,
    pub maximum_packet_size: Option<u32>,
}

impl PacketProperties {
    pub(super) fn decode(bytes: Bytes, allowed: &[u8]) -> Result<Self, PacketError> {
        if bytes.len() > BYTES_MAX {
            return Err((
                reason::PACKET_TOO_LARGE,
                "the properties are larger than 128 KiB",
            ));
        }
        let (mut all, mut reader, mut seen) = (Self::default(), PacketReader(bytes.clone()), 0_u64);
        while !reader.0.is_empty() {
            let (start, id) = (bytes.len() - reader.0.len(), reader.u8()?);
            if id != USER_PROPERTY && !allowed.contains(&id) {
                return Err(malformed("a packet has a property that it may not have"));
            }
            let is_repeated = id != USER_PROPERTY && seen >> id & 1 != 0;
            if !all.read(id, &mut reader)? || is_repeated {
                return Err((
                    reason::PROTOCOL_ERROR,
                    "a property is repeated, or has a value that is not allowed",
                ));
            }
            seen |= 1 << id;
            if matches!(
                id,
                PAYLOAD_FORMAT | CONTENT_TYPE | RESPONSE_TOPIC | CORRELATION_DATA | USER_PROPERTY
            ) {
                all.forwarded
                    .extend_from_slice(&bytes[start..bytes.len() - reader.0.len()]);
            }
        }
        Ok(all)
    }

    /// Reads one property's value, and returns whether it is allowed.
    fn read(&mut self, id: u8, reader: &mut PacketReader) -> Result<bool, PacketError> {
        match id {
            PAYLOAD_FORMAT | REQUEST_PROBLEM_INFORMATION | REQUEST_RESPONSE_INFORMATION => {
                return Ok(reader.u8()? <= 1);
            }
            SUBSCRIPTION_ID => {
                return Ok(*self.subscription_id.insert(reader.variable_integer()?) != 0);
            }
            RECEIVE_MAXIMUM => return Ok(*self.receive_maximum.insert(reader.u16()?) != 0),
            MAXIMUM_PACKET_SIZE => return Ok(*self.maximum_packet_size.insert(reader.u32()?) != 0),
            RESPONSE_TOPIC => {
                return Ok(crate::topic::is_valid_name(
                    self.response_topic.insert(reader.text()?),
                ));
            }
            MESSAGE_EXPIRY => self.message_expiry_s = Some(reader.u32()?),
            CONTENT_TYPE => self.content_type = Some(reader.text()?),
            CORRELATION_DATA => self.correlation_data = Some(reader.binary()?),
            USER_PROPERTY => self.user_properties.push((reader.text()?, reader.text()?)),
            SESSION_EXPIRY => self.session_expiry_s = Some(reader.u32()?),
            WILL_DELAY => self.will_delay_s = reader.u32()?,
            TOPIC_ALIAS => self.topic_alias = Some(reader.u16()?),
            AUTHENTICATION_METHOD => {
                self.has_authentication_method = reader.text().map(|_| true)?
            }
            TOPIC_ALIAS_MAXIMUM => drop(reader.u16()?),
            AUTHENTICATION_DATA => drop(reader.binary()?),
            _ => drop(reader.text()?),
        }
        Ok(true)
    }
}
