//! Accepts connections and spawns a task for each. That task first reads the PROXY header and performs the TLS handshake.
//!
//! Both steps have a timeout, and a handshake in progress holds no more memory than rustls's buffers. A slow client cannot delay another
//! one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use leveret_core::{AcceptedConnection, Broker, ConnectionSlot, Endpoints, ListenerKind};
use leveret_net::proxy;
use leveret_net::socket::{SocketOptions, bind, canonical};
use leveret_net::tls::{self, TlsServer};
use leveret_net::wire::Wire;
use leveret_runtime::BoxedTask;

/// The pause after `accept` fails for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The number of a listener's new connections that start in one round of the scheduler.
const STARTS_PER_ROUND: usize = 16;

/// A connection whose transport is ready for the protocol's first byte.
pub struct IncomingConnection {
    /// Its share of the node's connection limit.
    pub accepted: AcceptedConnection,
    /// The socket.
    pub wire: Wire,
    /// The addresses.
    pub endpoints: Endpoints,
    /// The user of a simulated client, whose SASL credentials are not checked.
    pub trusted_user: Option<leveret_core::Principal>,
    /// The first bytes, if they have been read to choose the protocol.
    pub received: BytesMut,
}

impl IncomingConnection {
    /// Returns whether it is encrypted.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        self.wire.view(tls::NameFrom::default()).is_some()
    }

    /// Returns the SASL mechanisms to offer. A client can present a certificate only over TLS.
    #[must_use]
    pub fn sasl_mechanisms(&self) -> Vec<String> {
        let (mut mechanisms, uses_tls) = (
            self.accepted.broker().access.load().mechanisms.clone(),
            self.uses_tls(),
        );
        mechanisms.retain(|name| uses_tls || name != "EXTERNAL");
        mechanisms
    }

    /// Returns a name from the client's certificate: the one that logins use, unless `from` selects another. It is empty if the certificate
    /// has no such name, and `None` without a certificate.
    #[must_use]
    pub fn certificate_name(&self, from: Option<tls::NameFrom>) -> Option<String> {
        let view = self
            .wire
            .view(from.unwrap_or_else(|| self.accepted.broker().access.load().name_from))?;
        Some(view.peer.as_ref()?.user.clone().unwrap_or_default())
    }
}

/// Serves one connection of a listener's protocol.
pub type ConnectionHandler = Arc<dyn Fn(IncomingConnection) -> BoxedTask + Send + Sync>;

/// The transport settings of one listener.
#[derive(Clone, Debug, Default)]
pub struct ListenerOptions {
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
    /// The protocol's name for the log.
    pub protocol: &'static str,
    /// One permit for each connection that the listener's plugin may have.
    pub slots: Option<Arc<Semaphore>>,
}

/// Accepts connections until the node stops. While the node is suspended the socket is closed, so that clients are refused and try another
/// node.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
pub fn accept(
    broker: Arc<Broker>,
    listener: TcpListener,
    options: ListenerOptions,
    handler: ConnectionHandler,
) -> BoxedTask {
    Box::pin(accept_connections(broker, listener, options, handler))
}

async fn accept_connections(
    broker: Arc<Broker>,
    mut listener: TcpListener,
    options: ListenerOptions,
    handler: ConnectionHandler,
) {
    let node = &broker;
    let Ok(address) = listener.local_addr() else {
        return;
    };
    let options = Arc::new(options);
    let starts = Arc::new(Semaphore::new(STARTS_PER_ROUND));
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
                let Ok(permit) = options
                    .slots
                    .clone()
                    .map(Semaphore::try_acquire_owned)
                    .transpose()
                else {
                    tracing::warn!(%peer, "refusing a {} connection: the plugin has reached its max_connections", options.protocol);
                    continue;
                };
                if let Err(error) = stream.set_nodelay(options.socket.nodelay) {
                    tracing::debug!(%peer, %error, "client disconnected while its connection was being accepted");
                    continue;
                }
                // Boxed, so that an open connection does not keep the space of the TLS handshake.
                let incoming = Box::pin(open_transport(
                    node.accept_connection(),
                    stream,
                    peer,
                    Arc::clone(&options),
                    Arc::clone(&starts),
                ));
                node.supervisor.spawn_inline(
                    "connection",
                    serve(incoming, Arc::clone(&handler), (slot, permit)),
                );
            }
            Err(error) => {
                tracing::warn!(%error, protocol = options.protocol, "could not accept a connection");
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
                tracing::error!(%address, %error, "cannot reopen a listener; retrying");
                tokio::select! {
                    () = tokio::time::sleep(ACCEPT_PAUSE) => {}
                    () = node.supervisor.stopping() => return None,
                }
            }
        }
    }
}

async fn serve(
    incoming: BoxedTask<Option<IncomingConnection>>,
    handler: ConnectionHandler,
    _slots: (ConnectionSlot, Option<OwnedSemaphorePermit>),
) {
    let connection = incoming.await.map(&*handler);
    if let Some(connection) = connection {
        connection.await;
    }
}

/// Spreads a burst of new connections over many rounds of the scheduler, so that open connections do not wait behind all their logins.
/// Accepting more slowly would have the same effect, but the kernel would then drop connections from its full backlog.
async fn wait_for_turn(starts: &Semaphore) {
    let _permit = starts.acquire().await;
    tokio::task::yield_now().await;
}

async fn open_transport(
    accepted: AcceptedConnection,
    stream: TcpStream,
    peer: SocketAddr,
    options: Arc<ListenerOptions>,
    starts: Arc<Semaphore>,
) -> Option<IncomingConnection> {
    wait_for_turn(&starts).await;
    let local = stream.local_addr().unwrap_or(peer);
    let mut ends = Endpoints {
        peer: canonical(peer),
        local: canonical(local),
    };
    let transport = tokio::select! {
        transport = accept_transport(stream, &options, &mut ends) => transport,
        () = accepted.broker().supervisor.stopping() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    let (peer, local, protocol) = (ends.peer, ends.local, options.protocol);
    match transport {
        Ok(wire) => {
            tracing::debug!("accepting {protocol} connection {peer} -> {local}");
            Some(IncomingConnection {
                received: BytesMut::new(),
                accepted,
                wire,
                endpoints: ends,
                trusted_user: None,
            })
        }
        Err(error) => {
            use io::ErrorKind::{ConnectionAborted, ConnectionReset, UnexpectedEof};
            // Health checks open a socket and close it without sending anything.
            match error.kind() {
                UnexpectedEof | ConnectionReset | ConnectionAborted => {
                    tracing::debug!(%peer, %error, "client disconnected before the {protocol} handshake");
                }
                _ => {
                    tracing::warn!(%peer, %error, "closing a connection that failed before the {protocol} handshake")
                }
            }
            None
        }
    }
}

/// Reads the PROXY header and performs the TLS handshake, if the listener uses them.
async fn accept_transport(
    mut stream: TcpStream,
    options: &ListenerOptions,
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
