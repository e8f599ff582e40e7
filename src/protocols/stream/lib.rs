//! The front end for RabbitMQ's stream protocol.
//!
//! Every node serves every stream, so Metadata names the asked node as the leader. An entry is one message, and a sub-entry batch is
//! expanded when it arrives. Chunks are built at delivery, from a cursor that writes nothing to the log. `tasks` has the operations on the
//! topology and on a stream's tracking state, and the other modules do no I/O.

mod codec;
mod definitions;
mod entries;
mod expansion;
mod session;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp::FieldTable;
use leveret_transport::{ConnectionHandler, IncomingConnection, run_session};

pub use codec::{StreamCommand, decode_command};
pub use definitions::{SUPER_STREAM_PARTITIONS_MAX, SuperStream, stream_arguments};
pub use entries::{EntryReader, EntryStep, PublishedRecord};
pub use session::{StreamPeer, StreamSession};

/// The `stream.*` settings.
#[derive(Clone, Debug, PartialEq)]
pub struct StreamSettings {
    /// The product, version and similar texts for PeerProperties.
    pub server_properties: FieldTable,
    /// `frame_max`, or 0 for the protocol's own limit.
    pub frame_bytes_max: u32,
    /// `heartbeat`
    pub heartbeat_s: u32,
    /// `advertised_host` and `advertised_tls_host`. The default is the host in the node's name.
    pub advertised_hosts: [Option<String>; 2],
    /// `advertised_port` and `advertised_tls_port`. The default is the listener's.
    pub advertised_ports: [Option<u16>; 2],
    /// `handshake_timeout`
    pub handshake_timeout: Duration,
}

impl Default for StreamSettings {
    fn default() -> Self {
        Self {
            server_properties: FieldTable::default(),
            frame_bytes_max: 1 << 20,
            heartbeat_s: 60,
            advertised_hosts: [None, None],
            advertised_ports: [None; 2],
            handshake_timeout: Duration::from_secs(10),
        }
    }
}

impl StreamSettings {
    /// Returns the host and the port at which clients reach a node's listener.
    #[must_use]
    pub fn advertised_address(&self, node: &str, port: u16, uses_tls: bool) -> (String, u16) {
        let listener = usize::from(uses_tls);
        let host = self.advertised_hosts[listener]
            .as_deref()
            .or(self.advertised_hosts[0].as_deref());
        (
            host.or(node.rsplit('@').next())
                .unwrap_or_default()
                .to_owned(),
            self.advertised_ports[listener].unwrap_or(port),
        )
    }
}

/// Returns the function that serves a listener's connections.
#[must_use]
pub fn handler(settings: &StreamSettings) -> ConnectionHandler {
    let settings = Arc::new(settings.clone());
    Arc::new(move |incoming: IncomingConnection| {
        let (broker, uses_tls) = (incoming.accepted.broker(), incoming.uses_tls());
        let (host, port) = settings.advertised_address(
            &broker.options.name,
            incoming.endpoints.local.port(),
            uses_tls,
        );
        let peer = StreamPeer {
            mechanisms: incoming.sasl_mechanisms(),
            cluster: broker.cluster_name(),
            message_bytes_max: usize::try_from(broker.access.load().max_message_size)
                .unwrap_or(usize::MAX),
            errors: broker.stats.stream_errors.clone(),
            host,
            port,
            uses_tls,
        };
        let session = StreamSession::new(Arc::clone(&settings), peer);
        run_session(
            incoming,
            (session, None),
            settings.handshake_timeout,
            ((), tasks::start_task),
            |(), _| None,
        )
    })
}
