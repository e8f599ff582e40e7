//! Serves the in-memory connections of the simulation.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

pub use leveret_net::pipe::{PipeEnd, pair};
use leveret_net::wire::Wire;

use super::connection::{self, Endpoints};
use super::node::Broker;

/// Serves a trusted client that has all permissions. `number` distinguishes it from the node's other clients.
pub fn serve(node: &Arc<Broker>, end: PipeEnd, number: u16) {
    let ends = Endpoints {
        peer: SocketAddr::from((Ipv4Addr::LOCALHOST, number)),
        local: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        trusted: true,
    };
    node.connection_opened();
    let served = connection::run(Arc::clone(node), Wire::plain(end), ends);
    node.supervisor.spawn("simulated connection", served);
}
