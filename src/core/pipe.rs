//! Serves the in-memory connections of the simulation.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

pub use leveret_net::pipe::{PipeEnd, pair};
use leveret_net::wire::Wire;

use super::connection::{self, Ends};
use super::node::Node;

/// Serves a client that may do everything. `number` tells it from others of the node.
pub fn serve(node: &Arc<Node>, end: PipeEnd, number: u16) {
    let ends = Ends {
        peer: SocketAddr::from((Ipv4Addr::LOCALHOST, number)),
        local: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        trusted: true,
    };
    node.connection_opened();
    let served = connection::run(Arc::clone(node), Wire::plain(end), ends);
    node.supervisor.spawn("simulated connection", served);
}
