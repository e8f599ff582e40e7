//! The server's capabilities and limits for AMQP connections.

use super::MessageInterceptors;
use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{Millis, limits};

/// Settings shared by all connections of a listener.
#[derive(Clone, Debug, PartialEq)]
pub struct SessionConfig {
    /// connection.start's server-properties, capabilities included.
    pub server_properties: FieldTable,
    /// SASL mechanisms offered, separated by spaces. A login by any other is refused.
    pub mechanisms: String,
    /// Maximum channels per connection, offered in connection.tune; 0 = no limit.
    pub channel_max: u16,
    /// Maximum frame size in bytes, offered in connection.tune; 0 = no limit.
    pub frame_max: u32,
    /// Maximum frame size in bytes before tune-ok. start-ok must fit in it.
    pub frame_max_initial: u32,
    /// Heartbeat offered, seconds; 0 = none.
    pub heartbeat_s: u16,
    /// Maximum body size in bytes. A larger body is read and then refused with 406.
    pub max_message_size: u64,
    /// Maximum consumers per channel. Any more are refused with 530.
    pub consumer_max_per_channel: Option<u32>,
    /// Message interceptors: timestamps and headers that the broker adds to messages.
    pub stamps: MessageInterceptors,
    /// The node's name, which an interceptor can add to messages.
    pub node_name: String,
    /// Time limit from accepting the socket to connection.open-ok.
    pub handshake_timeout: Millis,
    /// Maximum bytes that a connection holds in channel backlogs, or in unpolled requests, before it stops taking input.
    pub backlog_bytes_max: usize,
}

impl Default for SessionConfig {
    fn default() -> Self {
        Self {
            server_properties: server_properties(),
            mechanisms: "PLAIN AMQPLAIN".to_owned(),
            channel_max: 2047,
            frame_max: 131_072,
            frame_max_initial: 8192,
            heartbeat_s: 60,
            max_message_size: limits::MESSAGE_SIZE_MAX_BYTES_DEFAULT,
            consumer_max_per_channel: None,
            stamps: MessageInterceptors::default(),
            node_name: "rabbit@localhost".to_owned(),
            handshake_timeout: Millis(10_000),
            backlog_bytes_max: 1024 * 1024,
        }
    }
}

const CAPABILITIES: [&str; 9] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
];

/// Returns the server properties. Clients choose workarounds by product and version, so both name the emulated RabbitMQ release.
fn server_properties() -> FieldTable {
    let capabilities = table(CAPABILITIES.map(|name| (name, AMQPValue::Boolean(true))));
    table([
        ("product", long_string("RabbitMQ")),
        ("version", long_string("4.2.1")),
        ("platform", long_string("Erlang/OTP 27")),
        ("copyright", long_string("Leveret contributors")),
        ("information", long_string("Licensed under Apache-2.0")),
        ("capabilities", AMQPValue::FieldTable(capabilities)),
    ])
}
