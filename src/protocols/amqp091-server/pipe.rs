//! Serves the in-memory connections of the simulation.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use leveret_base::{Clock, SystemClock};
use leveret_core::{Endpoints, Principal};
pub use leveret_net::pipe::{PipeEnd, pair};
use leveret_net::wire::Wire;
use leveret_transport::IncomingConnection;

use crate::{AmqpServer, connection};

/// Serves a trusted client that has all permissions. `number` distinguishes it from the node's other clients.
pub fn serve(server: &Arc<AmqpServer>, end: PipeEnd, number: u16) {
    let ends = Endpoints {
        peer: SocketAddr::from((Ipv4Addr::LOCALHOST, number)),
        local: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
    };
    let (accepted, user) = (
        server.broker.accept_connection(),
        Some(Principal::operator()),
    );
    let incoming = IncomingConnection {
        accepted,
        wire: Wire::plain(end),
        endpoints: ends,
        received: bytes::BytesMut::new(),
    };
    let served = connection::run(Arc::clone(server), incoming, SystemClock.now(), user);
    server
        .broker
        .supervisor
        .spawn("simulated connection", served);
}
