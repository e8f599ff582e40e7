//! The AMQP 1.0 front end, as RabbitMQ 4 speaks it.
//!
//! A session is one channel of the client API, and a link to a consumer is one consumer with link credit.
//! `connection` does no I/O. `tasks` has the lookups in the topology.

mod connection;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp::FieldTable;
use leveret_amqp10_codec::{address, filter, frame, message, transfer, types};
use leveret_transport::{
    AcceptedUpgrade, ConnectionHandler, IncomingConnection, WebSocketOptions, run_session,
    websocket_handler,
};

pub use connection::Amqp10Connection;
pub use filter::SqlFilter;
pub use message::{IncomingMessage, MessageConverter, MessageEncoder, MessageError, MessageSource};
pub use types::{Value as Amqp10Value, ValueDecoder};

const SUBPROTOCOLS: (&[&str], bool) = (&["amqp", "AMQPWSB10"], true);

/// The settings of AMQP 1.0 connections. Most are shared with AMQP 0-9-1.
#[derive(Clone, Debug, PartialEq)]
pub struct Amqp10Settings {
    /// The product, version and similar texts for `open`.
    pub server_properties: FieldTable,
    /// `default_vhost`
    pub default_vhost: String,
    /// `frame_max`
    pub frame_bytes_max: u32,
    /// `heartbeat`: the longest silence of a client, or zero.
    pub idle_timeout: Duration,
    /// `handshake_timeout`
    pub handshake_timeout: Duration,
    /// `session_max_per_connection`, at least 1.
    pub sessions_max: u16,
    /// `link_max_per_session`, at least 1.
    pub links_max: u32,
}

impl Default for Amqp10Settings {
    fn default() -> Self {
        Self {
            server_properties: FieldTable::default(),
            default_vhost: "/".to_owned(),
            frame_bytes_max: 131_072,
            idle_timeout: Duration::from_secs(60),
            handshake_timeout: Duration::from_secs(10),
            sessions_max: 64,
            links_max: 256,
        }
    }
}

/// The facts about a connection and its node that are known before its first frame.
#[derive(Debug, Default)]
pub struct Amqp10Peer {
    /// Whether it uses WebSocket.
    pub is_web: bool,
    /// The SASL mechanisms to offer.
    pub mechanisms: Vec<String>,
    /// The name of the node.
    pub node: String,
    /// The name of the cluster.
    pub cluster: String,
    /// `max_message_size`
    pub message_bytes_max: u64,
}

/// Returns whether these first bytes of a connection are a protocol header of AMQP 1.0.
#[must_use]
pub fn is_protocol_header(bytes: &[u8]) -> bool {
    matches!(bytes, [b'A', b'M', b'Q', b'P', 0 | 2 | 3, 1, 0, 0, ..])
}

/// Returns the function that serves a listener's connections, over WebSocket if it has such options.
#[must_use]
pub fn handler(
    settings: &Amqp10Settings,
    websocket: Option<&WebSocketOptions>,
) -> ConnectionHandler {
    let (timeout, settings) = (settings.handshake_timeout, Arc::new(settings.clone()));
    let serve = move |incoming: IncomingConnection, mut upgrade: Option<AcceptedUpgrade>| {
        upgrade
            .iter_mut()
            .for_each(|upgrade| upgrade.decoder.binary_only = true);
        let broker = incoming.accepted.broker();
        let peer = Amqp10Peer {
            is_web: upgrade.is_some(),
            mechanisms: incoming.sasl_mechanisms(),
            node: broker.options.name.clone(),
            cluster: broker.cluster_name(),
            message_bytes_max: broker.access.load().max_message_size,
        };
        let connection = Amqp10Connection::new(Arc::clone(&settings), peer);
        run_session(
            incoming,
            (connection, upgrade),
            timeout,
            ((), tasks::start_task),
            |(), _| None,
        )
    };
    websocket_handler(websocket, SUBPROTOCOLS, timeout, serve)
}
