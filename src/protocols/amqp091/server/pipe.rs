//! Serves the in-memory connections of the simulation.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use leveret_core::{Endpoints, Principal};
pub use leveret_net::pipe::{PipeEnd, pair};
use leveret_net::wire::Wire;
use leveret_transport::IncomingConnection;

use crate::AmqpServer;

/// Serves a trusted client that has all permissions. `number` distinguishes it from the node's other clients.
pub fn serve(server: &Arc<AmqpServer>, end: PipeEnd, number: u16) {
    let ends = Endpoints {
        peer: SocketAddr::from((Ipv4Addr::LOCALHOST, number)),
        local: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
    };
    let incoming = IncomingConnection {
        accepted: server.broker.accept_connection(),
        trusted_user: Some(Principal::operator()),
        wire: Wire::plain(end),
        endpoints: ends,
        received: bytes::BytesMut::new(),
    };
    let served = server.run(incoming, std::time::Duration::ZERO);
    server
        .broker
        .supervisor
        .spawn("simulated connection", served);
}
