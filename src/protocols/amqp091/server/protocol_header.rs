//! Reads a connection's protocol header, because AMQP 1.0 shares the port.

use std::io::ErrorKind;
use std::sync::Arc;

use tokio::io::Interest;

use leveret_runtime::BoxedTask;
use leveret_transport::{ConnectionHandler, IncomingConnection};

use crate::AmqpServer;

const HEADER_BYTES: usize = 8;

/// Reads until the header is complete, or the socket ends or fails.
async fn read_header(incoming: &mut IncomingConnection) {
    while incoming.received.len() < HEADER_BYTES {
        match incoming.wire.read(&mut incoming.received, HEADER_BYTES) {
            Ok(1..) => {}
            Err(error)
                if error.kind() == ErrorKind::WouldBlock
                    && incoming.wire.ready(Some(Interest::READABLE)).await.is_ok() => {}
            _ => return,
        }
    }
}

/// Anything but the other protocol's header goes to AMQP 0-9-1, which also handles a timeout and a closed socket.
async fn choose(
    server: Arc<AmqpServer>,
    mut incoming: IncomingConnection,
    (is_other, other): (fn(&[u8]) -> bool, ConnectionHandler),
) -> BoxedTask {
    let (started, limit) = (tokio::time::Instant::now(), server.handshake_timeout());
    tokio::select! {
        _ = tokio::time::timeout(limit, read_header(&mut incoming)) => {}
        () = server.broker.supervisor.stopping() => {}
    }
    if is_other(&incoming.received) {
        other(incoming)
    } else {
        server.run(incoming, started.elapsed())
    }
}

pub(crate) fn serve(
    server: Arc<AmqpServer>,
    incoming: IncomingConnection,
    other: (fn(&[u8]) -> bool, ConnectionHandler),
) -> impl Future<Output = ()> {
    // Boxed, so that an open connection does not keep this step's space.
    let choice = Box::pin(choose(server, incoming, other));
    async { choice.await.await }
}
