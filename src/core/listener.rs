//! Accepts connections and gives each a task of its own; what comes before AMQP is done there: the PROXY header, the
//! TLS handshake.
//!
//! Bounds: both within their timeouts, and a handshake under way holds no more than rustls's buffers. Nothing a client
//! does here delays another one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::connection::{self, Ends};
use super::descriptors::{ConnectionSlot, ListenerKind};
use super::node::Node;
use leveret_net::proxy;
use leveret_net::socket::{SocketOptions, bind, canonical};
use leveret_net::tls::TlsServer;
use leveret_net::wire::Wire;

/// After an accept that failed for want of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How clients come in at one listener.
#[derive(Clone, Debug, Default)]
pub struct Entrance {
    /// Under TLS.
    pub tls: Option<Arc<TlsServer>>,
    /// Behind a balancer that says whom each is from.
    pub proxy: bool,
    /// Longest TLS handshake; 0: the default.
    pub tls_timeout: Duration,
    /// Longest wait for the PROXY header.
    pub proxy_timeout: Duration,
    /// The sockets.
    pub socket: SocketOptions,
}

/// Accepts until the node stops. While it takes no clients, nothing listens there: they are refused, and go elsewhere.
pub async fn accept(node: Arc<Node>, mut listener: TcpListener, entry: Entrance) {
    let Ok(address) = listener.local_addr() else {
        return;
    };
    let entry = Arc::new(entry);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = node.suspended(true) => {
                drop(listener);
                let Some(again) = resumed(&node, address, &entry.socket).await else {
                    return;
                };
                listener = again;
                continue;
            }
            () = node.supervisor.stopping() => return,
        };
        match accepted {
            Ok((stream, peer)) => {
                let Some(slot) = node.admit_connection(ListenerKind::Amqp) else {
                    continue;
                };
                if let Err(error) = stream.set_nodelay(entry.socket.nodelay) {
                    tracing::debug!(%peer, %error, "client disconnected while its connection was being accepted");
                    continue;
                }
                node.connection_opened();
                let serve = serve(Arc::clone(&node), stream, peer, Arc::clone(&entry), slot);
                node.supervisor.spawn("connection", serve);
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept an AMQP connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// The listener of an address once clients are taken again; `None` if the node stops before.
async fn resumed(node: &Node, address: SocketAddr, options: &SocketOptions) -> Option<TcpListener> {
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
    node: Arc<Node>,
    stream: TcpStream,
    peer: SocketAddr,
    entry: Arc<Entrance>,
    _slot: ConnectionSlot,
) {
    let local = stream.local_addr().unwrap_or(peer);
    let mut ends = Ends {
        peer: canonical(peer),
        local: canonical(local),
        trusted: false,
    };
    let entered = tokio::select! {
        // In a box: a handshake of TLS needs more room than all the rest of a connection.
        entered = Box::pin(enter(stream, &entry, &mut ends)) => entered,
        () = node.supervisor.stopping() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    let (peer, local) = (ends.peer, ends.local);
    match entered {
        Ok(wire) => {
            tracing::debug!("accepting AMQP connection {peer} -> {local}");
            connection::run(node, wire, ends).await;
        }
        Err(error) => {
            use io::ErrorKind::{ConnectionAborted, ConnectionReset, UnexpectedEof};
            // Health checks open a socket and leave.
            match error.kind() {
                UnexpectedEof | ConnectionReset | ConnectionAborted => {
                    tracing::debug!(%peer, %error, "client disconnected before the AMQP handshake");
                }
                _ => {
                    tracing::warn!(%peer, %error, "closing a connection that failed before the AMQP handshake")
                }
            }
            node.connection_closed();
        }
    }
}

/// What comes before AMQP.
async fn enter(mut stream: TcpStream, entry: &Entrance, ends: &mut Ends) -> io::Result<Wire> {
    if entry.proxy {
        let said = proxy::read(&mut stream);
        let said = timeout(entry.proxy_timeout, said).await;
        if let proxy::Proxied::Ends(from, to) =
            said.map_err(|_| late("timed out waiting for the PROXY protocol header"))??
        {
            ends.peer = canonical(from);
            ends.local = canonical(to);
        }
    }
    let Some(tls) = &entry.tls else {
        return Ok(Wire::plain(stream));
    };
    let handshake = TlsAcceptor::from(tls.current()).accept(stream);
    let stream = timeout(entry.tls_timeout, handshake).await;
    let stream = stream.map_err(|_| late("TLS handshake timeout"))?;
    let (stream, machine) = stream
        .map_err(|error| io::Error::new(error.kind(), format!("TLS handshake: {error}")))?
        .into_inner();
    Ok(Wire::tls(stream, machine))
}

fn late(text: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, text)
}
