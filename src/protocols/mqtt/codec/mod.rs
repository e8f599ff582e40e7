//! The packets of MQTT 3.1, 3.1.1 and 5.0: a strict decoder for those of a client, and encoders for those of a server.

mod decode;
pub(crate) mod encode;
mod properties;
#[cfg(test)]
mod test;

use bytes::Bytes;

pub(crate) use self::decode::announced_length;
pub use self::decode::decode_packet;
pub use self::properties::PacketProperties;
pub(crate) use self::properties::property;

/// A protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MqttVersion {
    /// 3.1
    V310,
    /// 3.1.1
    V311,
    /// 5.0
    V5,
}

/// The reason codes of MQTT 5.0 that the broker sends.
pub(crate) mod reason {
    pub const SUCCESS: u8 = 0;
    pub const NO_MATCHING_SUBSCRIBERS: u8 = 0x10;
    pub const NO_SUBSCRIPTION_EXISTED: u8 = 0x11;
    /// This and all higher codes are failures.
    pub const UNSPECIFIED_ERROR: u8 = 0x80;
    pub const MALFORMED_PACKET: u8 = 0x81;
    pub const PROTOCOL_ERROR: u8 = 0x82;
    pub const IMPLEMENTATION_ERROR: u8 = 0x83;
    pub const UNSUPPORTED_VERSION: u8 = 0x84;
    pub const CLIENT_ID_NOT_VALID: u8 = 0x85;
    pub const BAD_CREDENTIALS: u8 = 0x86;
    pub const NOT_AUTHORIZED: u8 = 0x87;
    pub const SERVER_UNAVAILABLE: u8 = 0x88;
    pub const SERVER_SHUTTING_DOWN: u8 = 0x8b;
    pub const BAD_AUTHENTICATION_METHOD: u8 = 0x8c;
    pub const KEEP_ALIVE_TIMEOUT: u8 = 0x8d;
    pub const SESSION_TAKEN_OVER: u8 = 0x8e;
    pub const TOPIC_FILTER_INVALID: u8 = 0x8f;
    pub const TOPIC_NAME_INVALID: u8 = 0x90;
    pub const PACKET_ID_NOT_FOUND: u8 = 0x92;
    pub const TOPIC_ALIAS_INVALID: u8 = 0x94;
    pub const PACKET_TOO_LARGE: u8 = 0x95;
    pub const QUOTA_EXCEEDED: u8 = 0x97;
    pub const ADMINISTRATIVE_ACTION: u8 = 0x98;
    pub const MAXIMUM_CONNECT_TIME: u8 = 0xa0;
}

/// A violation of the protocol: its reason code, and a description.
pub type PacketError = (u8, &'static str);

/// The packets that consist of a packet identifier and a reason code. The values are their first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "the names of MQTT")]
pub enum AckKind {
    PubAck = 0x40,
    PubRec = 0x50,
    PubRel = 0x62,
    PubComp = 0x70,
}

/// A PUBLISH, or the will in a CONNECT.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishPacket {
    pub topic: String,
    pub qos: u8,
    pub retain: bool,
    /// 0 at QoS 0.
    pub id: u16,
    /// `None` if it has none.
    pub properties: Option<Box<PacketProperties>>,
    pub payload: Bytes,
}

/// A CONNECT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectPacket {
    pub version: MqttVersion,
    /// Whether the protocol level has its highest bit set, as Mosquitto's bridges do. That asks for No Local and Retain As Published.
    pub is_bridge: bool,
    pub clean_start: bool,
    pub keep_alive_s: u16,
    pub properties: PacketProperties,
    pub client_id: String,
    pub will: Option<PublishPacket>,
    pub user: Option<String>,
    pub password: Option<Bytes>,
}

/// The options byte of a subscription, and its Subscription Identifier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionOptions {
    pub qos: u8,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub retain_handling: u8,
    pub id: Option<u32>,
}

/// A packet from a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientPacket {
    /// CONNECT
    Connect(Box<ConnectPacket>),
    /// PUBLISH
    Publish(PublishPacket),
    /// One of the four acknowledgements, with its packet identifier and reason code.
    Ack(AckKind, u16, u8),
    /// SUBSCRIBE, with its packet identifier and filters.
    Subscribe(u16, Vec<(String, SubscriptionOptions)>),
    /// UNSUBSCRIBE, with its packet identifier and filters.
    Unsubscribe(u16, Vec<String>),
    /// PINGREQ
    Ping,
    /// DISCONNECT, with its reason code and Session Expiry Interval.
    Disconnect(u8, Option<u32>),
}
