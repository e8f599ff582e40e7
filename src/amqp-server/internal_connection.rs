//! Internal connections, over which the broker acts as its own AMQP client.
//!
//! An internal connection is an ordinary connection over a private socket pair. This file does not implement the client side of AMQP.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;

use crate::{AmqpServer, AmqpSettings, connection};
use leveret_core::{Broker, Endpoints, Principal};
use leveret_net::wire::Wire;
use leveret_runtime::socket_pair;
use leveret_session::SessionConfig;

/// Opens an internal connection and returns the client's end. If `trusted` is set, any login succeeds as the operator. Otherwise the login
/// is checked as usual.
///
/// # Errors
/// An error from the operating system, or `ConnectionAborted` if the node is stopping.
pub async fn connect(node: &Arc<Broker>, trusted: bool) -> io::Result<TcpStream> {
    if node.supervisor.is_stopping() {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    let (client, server) = socket_pair().await?;
    let ends = Endpoints {
        peer: client.local_addr()?,
        local: server.local_addr()?,
    };
    let plain = Arc::new(SessionConfig {
        max_message_size: node.access.load().max_message_size,
        ..SessionConfig::default()
    });
    let amqp = AmqpServer::new(
        Arc::clone(node),
        AmqpSettings {
            plain,
            ..AmqpSettings::default()
        },
    );
    let (accepted, user) = (node.accept_connection(), trusted.then(Principal::operator));
    let serve = connection::run(amqp, accepted, Wire::plain(server), ends, user);
    node.supervisor.spawn("inner connection", serve);
    Ok(client)
}
