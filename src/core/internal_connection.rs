//! Internal connections, over which the broker acts as its own AMQP client.
//!
//! An internal connection is an ordinary connection over a private socket pair. This file does not implement the client side of AMQP.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;

use super::connection::{self, Endpoints};
use super::node::Broker;
use leveret_net::wire::Wire;
use leveret_runtime::socket_pair;

/// Opens an internal connection and returns the client's end. If `trusted` is set, any login succeeds as [`OPERATOR`]. Otherwise the login
/// is checked as usual.
///
/// # Errors
/// An error from the operating system, or `ConnectionAborted` if the node is stopping.
///
/// [`OPERATOR`]: leveret_topology::OPERATOR
pub async fn connect(node: &Arc<Broker>, trusted: bool) -> io::Result<TcpStream> {
    if node.supervisor.is_stopping() {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    let (client, server) = socket_pair().await?;
    let ends = Endpoints {
        peer: client.local_addr()?,
        local: server.local_addr()?,
        trusted,
    };
    node.connection_opened();
    let serve = connection::run(Arc::clone(node), Wire::plain(server), ends);
    node.supervisor.spawn("inner connection", serve);
    Ok(client)
}
