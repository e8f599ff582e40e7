//! Accepts AMQP connections and spawns a task for each. That task first reads the PROXY header and performs the TLS handshake.
//!
//! Both steps have a timeout, and a handshake in progress holds no more memory than rustls's buffers. A slow client cannot delay another
//! one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use leveret_core::{AcceptedConnection, Broker, ConnectionSlot, Endpoints, ListenerKind};
use leveret_net::proxy;
use leveret_net::socket::{SocketOptions, bind, canonical};
use leveret_net::tls::{self, TlsServer};
use leveret_net::wire::Wire;

use crate::{AmqpServer, connection};

/// The pause after `accept` fails for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The transport settings of one AMQP listener.
#[derive(Clone, Debug, Default)]
pub struct AmqpListenerOptions {
    /// The TLS configuration, if the listener uses TLS.
    pub tls: Option<Arc<TlsServer>>,
    /// Whether each connection starts with a PROXY protocol header from a load balancer.
    pub proxy: bool,
    /// The timeout for the TLS handshake.
    pub tls_timeout: Duration,
    /// The timeout for the PROXY header.
    pub proxy_timeout: Duration,
    /// The socket options.
    pub socket: SocketOptions,
}

/// Accepts connections until the node stops. While the node is suspended the socket is closed, so that clients are refused and try another
/// node.
///
/// The future is boxed, so that this crate compiles it with full optimisation. Otherwise the calling crate would compile it.
pub fn accept(
    server: Arc<AmqpServer>,
    listener: TcpListener,
    options: AmqpListenerOptions,
) -> BoxFuture<'static, ()> {
    Box::pin(accept_connections(server, listener, options))
}

async fn accept_connections(
    server: Arc<AmqpServer>,
    mut listener: TcpListener,
    options: AmqpListenerOptions,
) {
    let node = &server.broker;
    let Ok(address) = listener.local_addr() else {
        return;
    };
    let options = Arc::new(options);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = node.suspended(true) => {
                drop(listener);
                let Some(reopened) = rebind_when_resumed(node, address, &options.socket).await else {
                    return;
                };
                listener = reopened;
                continue;
            }
            () = node.supervisor.stopping() => return,
        };
        match accepted {
            Ok((stream, peer)) => {
                let Some(slot) = node.admit_connection(ListenerKind::Amqp) else {
                    continue;
                };
                if let Err(error) = stream.set_nodelay(options.socket.nodelay) {
                    tracing::debug!(%peer, %error, "client disconnected while its connection was being accepted");
                    continue;
                }
                let accepted = node.accept_connection();
                let serve = serve(
                    Arc::clone(&server),
                    accepted,
                    stream,
                    peer,
                    Arc::clone(&options),
                    slot,
                );
                node.supervisor.spawn_inline("connection", serve);
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept an AMQP connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Waits until the node accepts clients again, and rebinds the address. Returns `None` if the node stops first.
async fn rebind_when_resumed(
    node: &Broker,
    address: SocketAddr,
    options: &SocketOptions,
) -> Option<TcpListener> {
    loop {
        tokio::select! {
            () = node.suspended(false) => {}
            () = node.supervisor.stopping() => return None,
        }
        match bind(address, options) {
            Ok(listener) => return Some(listener),
            Err(error) => {
                tracing::error!(%address, %error, "cannot reopen the AMQP listener; retrying");
                tokio::select! {
                    () = tokio::time::sleep(ACCEPT_PAUSE) => {}
                    () = node.supervisor.stopping() => return None,
                }
            }
        }
    }
}

async fn serve(
    server: Arc<AmqpServer>,
    accepted: AcceptedConnection,
    stream: TcpStream,
    peer: SocketAddr,
    options: Arc<AmqpListenerOptions>,
    _slot: ConnectionSlot,
) {
    let local = stream.local_addr().unwrap_or(peer);
    let mut ends = Endpoints {
        peer: canonical(peer),
        local: canonical(local),
    };
    let transport = tokio::select! {
        // Boxed, because the TLS handshake's future is larger than all the rest of a connection.
        transport = Box::pin(accept_transport(stream, &options, &mut ends)) => transport,
        () = server.broker.supervisor.stopping() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    let (peer, local) = (ends.peer, ends.local);
    match transport {
        Ok(wire) => {
            tracing::debug!("accepting AMQP connection {peer} -> {local}");
            connection::run(server, accepted, wire, ends, None).await;
        }
        Err(error) => {
            use io::ErrorKind::{ConnectionAborted, ConnectionReset, UnexpectedEof};
            // Health checks open a socket and close it without sending anything.
            match error.kind() {
                UnexpectedEof | ConnectionReset | ConnectionAborted => {
                    tracing::debug!(%peer, %error, "client disconnected before the AMQP handshake");
                }
                _ => {
                    tracing::warn!(%peer, %error, "closing a connection that failed before the AMQP handshake")
                }
            }
        }
    }
}

/// Reads the PROXY header and performs the TLS handshake, if the listener uses them.
async fn accept_transport(
    mut stream: TcpStream,
    options: &AmqpListenerOptions,
    ends: &mut Endpoints,
) -> io::Result<Wire> {
    if options.proxy {
        let header = proxy::read(&mut stream);
        let header = timeout(options.proxy_timeout, header).await;
        if let proxy::ProxyHeader::Addresses(from, to) = header
            .map_err(|_| timeout_error("timed out waiting for the PROXY protocol header"))??
        {
            ends.peer = canonical(from);
            ends.local = canonical(to);
        }
    }
    let Some(tls) = &options.tls else {
        return Ok(Wire::plain(stream));
    };
    let handshake = tls::accept(tls.current(), stream);
    let stream = timeout(options.tls_timeout, handshake).await;
    let stream = stream.map_err(|_| timeout_error("TLS handshake timeout"))?;
    let (stream, tls_session) = stream
        .map_err(|error| io::Error::new(error.kind(), format!("TLS handshake: {error}")))?
        .into_inner();
    Ok(Wire::tls(stream, tls_session))
}

fn timeout_error(text: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, text)
}
