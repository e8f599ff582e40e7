//! Decodes a client's packets. A packet's length is checked before it is buffered.

use bytes::{Buf, Bytes, BytesMut};

use super::properties::{self, PacketProperties};
use super::{
    AckKind, ClientPacket, ConnectPacket, MqttVersion, PacketError, PublishPacket,
    SubscriptionOptions, reason,
};

const CONNECT: u8 = 0x10;

pub(super) fn malformed(text: &'static str) -> PacketError {
    (reason::MALFORMED_PACKET, text)
}

/// Returns a Variable Byte Integer and its length, or `None` if it is incomplete.
fn variable_integer(bytes: &[u8]) -> Result<Option<(u32, usize)>, PacketError> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(4).enumerate() {
        value |= u32::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(Some((value, at + 1)));
        }
    }
    if bytes.len() < 4 {
        Ok(None)
    } else {
        Err(malformed("a length has more than four bytes"))
    }
}

/// The unread part of a packet.
pub(super) struct PacketReader(pub Bytes);

const TRUNCATED: PacketError = (
    reason::MALFORMED_PACKET,
    "a packet is shorter than its fields",
);

impl PacketReader {
    pub fn u8(&mut self) -> Result<u8, PacketError> {
        self.0.try_get_u8().map_err(|_| TRUNCATED)
    }

    pub fn u16(&mut self) -> Result<u16, PacketError> {
        self.0.try_get_u16().map_err(|_| TRUNCATED)
    }

    pub fn u32(&mut self) -> Result<u32, PacketError> {
        self.0.try_get_u32().map_err(|_| TRUNCATED)
    }

    pub fn variable_integer(&mut self) -> Result<u32, PacketError> {
        let (value, length) = variable_integer(&self.0)?.ok_or(TRUNCATED)?;
        self.0.advance(length);
        Ok(value)
    }

    pub fn take(&mut self, length: usize) -> Result<Bytes, PacketError> {
        (length <= self.0.len())
            .then(|| self.0.split_to(length))
            .ok_or(TRUNCATED)
    }

    pub fn binary(&mut self) -> Result<Bytes, PacketError> {
        let length = self.u16()?;
        self.take(length.into())
    }

    pub fn text(&mut self) -> Result<String, PacketError> {
        let length = usize::from(self.u16()?);
        let text = std::str::from_utf8(self.0.get(..length).ok_or(TRUNCATED)?)
            .ok()
            .filter(|text| !text.contains('\0'));
        let text = text
            .ok_or(malformed("a string is not UTF-8, or contains NUL"))?
            .to_owned();
        self.0.advance(length);
        Ok(text)
    }

    fn packet_id(&mut self) -> Result<u16, PacketError> {
        Some(self.u16()?)
            .filter(|id| *id != 0)
            .ok_or((reason::PROTOCOL_ERROR, "a packet identifier is 0"))
    }

    /// Reads the properties of MQTT 5.0. Returns `None` if there are none.
    fn properties(
        &mut self,
        version: MqttVersion,
        allowed: &[u8],
    ) -> Result<Option<Box<PacketProperties>>, PacketError> {
        match if version == MqttVersion::V5 {
            self.variable_integer()?
        } else {
            0
        } {
            0 => Ok(None),
            length => PacketProperties::decode(self.take(length as usize)?, allowed)
                .map(|properties| Some(Box::new(properties))),
        }
    }

    /// Reads the optional reason code and properties that end a short packet.
    fn outcome(
        &mut self,
        version: MqttVersion,
        allowed: &[u8],
    ) -> Result<(u8, Option<Box<PacketProperties>>), PacketError> {
        let code = if version == MqttVersion::V5 && !self.0.is_empty() {
            self.u8()?
        } else {
            reason::SUCCESS
        };
        Ok((
            code,
            if self.0.is_empty() {
                None
            } else {
                self.properties(version, allowed)?
            },
        ))
    }

    /// Reads at least one entry, up to the end of the packet.
    fn entries<T>(
        &mut self,
        mut entry: impl FnMut(&mut Self) -> Result<T, PacketError>,
    ) -> Result<Vec<T>, PacketError> {
        let mut entries = Vec::new();
        while !self.0.is_empty() && entries.len() < FILTERS_MAX {
            entries.push(entry(self)?);
        }
        match (entries.is_empty(), self.0.is_empty()) {
            (true, _) => Err((reason::PROTOCOL_ERROR, "a packet has no topic filter")),
            (_, false) => Err((
                reason::QUOTA_EXCEEDED,
                "a packet has more than 10,000 topic filters",
            )),
            _ => Ok(entries),
        }
    }
}

const FILTERS_MAX: usize = 10_000;

/// Takes the next packet from `input`, if it is complete. `version` is `None` before CONNECT, and `bytes_max` limits the Remaining Length.
///
/// # Errors
/// The packet violates the standard or the limit.
pub fn decode_packet(
    input: &mut BytesMut,
    version: Option<MqttVersion>,
    bytes_max: usize,
) -> Result<Option<ClientPacket>, PacketError> {
    let Some((&first, rest)) = input.split_first() else {
        return Ok(None);
    };
    if (first == CONNECT) == version.is_some() {
        return Err((
            reason::PROTOCOL_ERROR,
            "the first packet, and only that, must be CONNECT",
        ));
    }
    let Some((length, length_bytes)) = variable_integer(rest)? else {
        return Ok(None);
    };
    if length as usize > bytes_max {
        return Err((
            reason::PACKET_TOO_LARGE,
            "a packet is larger than the limit",
        ));
    }
    if rest.len() < length_bytes + length as usize {
        return Ok(None);
    }
    input.advance(1 + length_bytes);
    let reader = &mut PacketReader(input.split_to(length as usize).freeze());
    let packet = match version {
        None => ClientPacket::Connect(Box::new(connect(reader)?)),
        Some(version) => later_packet(first, reader, version)?,
    };
    if reader.0.is_empty() {
        Ok(Some(packet))
    } else {
        Err(malformed("a packet is longer than its fields"))
    }
}

/// Returns the remaining length of the packet that `input` begins with, or 0 if that has not arrived.
pub(crate) fn announced_length(input: &[u8]) -> usize {
    let length = input.get(1..).and_then(|rest| variable_integer(rest).ok()?);
    length.map_or(0, |(length, _)| length as usize)
}

fn later_packet(
    mut first: u8,
    reader: &mut PacketReader,
    version: MqttVersion,
) -> Result<ClientPacket, PacketError> {
    // MQTT 3.1 sets DUP when it sends PUBREL, SUBSCRIBE or UNSUBSCRIBE again.
    if version == MqttVersion::V310 && matches!(first, 0x6a | 0x8a | 0xaa) {
        first &= !0x08;
    }
    let mut ack = |kind| {
        Ok(ClientPacket::Ack(
            kind,
            reader.packet_id()?,
            reader.outcome(version, properties::OF_ACK)?.0,
        ))
    };
    match first {
        0x40 => ack(AckKind::PubAck),
        0x50 => ack(AckKind::PubRec),
        0x62 => ack(AckKind::PubRel),
        0x70 => ack(AckKind::PubComp),
        0x30..=0x35 | 0x3a..=0x3d => {
            let (topic, qos) = (reader.text()?, first >> 1 & 3);
            let id = if qos > 0 { reader.packet_id()? } else { 0 };
            let (properties, payload) = (
                reader.properties(version, properties::OF_PUBLISH)?,
                std::mem::take(&mut reader.0),
            );
            Ok(ClientPacket::Publish(PublishPacket {
                topic,
                qos,
                retain: first & 1 != 0,
                id,
                properties,
                payload,
            }))
        }
        0x82 => {
            let packet_id = reader.packet_id()?;
            let id = reader
                .properties(version, properties::OF_SUBSCRIBE)?
                .and_then(|properties| properties.subscription_id);
            let filters = reader.entries(|reader| {
                Ok((
                    reader.text()?,
                    subscription_options(reader.u8()?, id, version)?,
                ))
            })?;
            Ok(ClientPacket::Subscribe(packet_id, filters))
        }
        0xa2 => {
            let id = reader.packet_id()?;
            reader.properties(version, properties::OF_UNSUBSCRIBE)?;
            Ok(ClientPacket::Unsubscribe(
                id,
                reader.entries(PacketReader::text)?,
            ))
        }
        0xc0 => Ok(ClientPacket::Ping),
        0xe0 => {
            let (code, properties) = reader.outcome(version, properties::OF_DISCONNECT)?;
            Ok(ClientPacket::Disconnect(
                code,
                properties.and_then(|properties| properties.session_expiry_s),
            ))
        }
        0x20 | 0x90 | 0xb0 | 0xd0 | 0xf0 => Err((
            reason::PROTOCOL_ERROR,
            "the client sent AUTH, or a packet that only a server sends",
        )),
        _ => Err(malformed("a packet has an unknown type or invalid flags")),
    }
}

fn subscription_options(
    byte: u8,
    id: Option<u32>,
    version: MqttVersion,
) -> Result<SubscriptionOptions, PacketError> {
    let options = SubscriptionOptions::from_byte(byte, id);
    if byte
        & if version == MqttVersion::V5 {
            0xc0
        } else {
            0xfc
        }
        != 0
    {
        return Err(malformed("a subscription sets reserved bits"));
    }
    if options.qos == 3 || options.retain_handling == 3 {
        Err((reason::PROTOCOL_ERROR, "a subscription option is 3"))
    } else {
        Ok(options)
    }
}

impl SubscriptionOptions {
    pub(crate) fn from_byte(byte: u8, id: Option<u32>) -> Self {
        Self {
            qos: byte & 3,
            no_local: byte & 4 != 0,
            retain_as_published: byte & 8 != 0,
            retain_handling: byte >> 4 & 3,
            id,
        }
    }

    pub(crate) fn to_byte(self) -> u8 {
        self.qos
            | u8::from(self.no_local) << 2
            | u8::from(self.retain_as_published) << 3
            | self.retain_handling << 4
    }
}

fn connect(reader: &mut PacketReader) -> Result<ConnectPacket, PacketError> {
    let (name, level) = (reader.text()?, reader.u8()?);
    let version = match (name.as_str(), level) {
        ("MQIsdp", 3 | 0x83) => MqttVersion::V310,
        ("MQTT", 4 | 0x84) => MqttVersion::V311,
        ("MQTT", 5) => MqttVersion::V5,
        ("MQIsdp" | "MQTT", _) => {
            return Err((
                reason::UNSUPPORTED_VERSION,
                "the protocol version is not supported",
            ));
        }
        _ => return Err(malformed("the protocol is not MQTT")),
    };
    let (flags, keep_alive_s) = (reader.u8()?, reader.u16()?);
    let [
        is_reserved,
        clean_start,
        has_will,
        retain,
        has_password,
        has_user,
    ] = [0, 1, 2, 5, 6, 7].map(|bit| flags >> bit & 1 != 0);
    let qos = flags >> 3 & 3;
    if is_reserved || qos == 3 || (!has_will && (qos > 0 || retain) && version != MqttVersion::V310)
    {
        return Err(malformed("CONNECT has invalid flags"));
    }
    let properties = reader
        .properties(version, properties::OF_CONNECT)?
        .map(|properties| *properties)
        .unwrap_or_default();
    let client_id = reader.text()?;
    let will = has_will.then(|| {
        let properties = reader.properties(version, properties::OF_WILL)?;
        Ok(PublishPacket {
            topic: reader.text()?,
            qos,
            retain,
            id: 0,
            properties,
            payload: Bytes::copy_from_slice(&reader.binary()?),
        })
    });
    let (will, user) = (
        will.transpose()?,
        has_user.then(|| reader.text()).transpose()?,
    );
    let password = has_password.then(|| reader.binary()).transpose()?;
    Ok(ConnectPacket {
        version,
        is_bridge: level & 0x80 != 0,
        clean_start,
        keep_alive_s,
        properties,
        client_id,
        will,
        user,
        password,
    })
}
