//! The listener that every HTTP service uses, with or without TLS.
//!
//! It closes a new connection if the node is short of file descriptors, and an open one that exceeds its
//! [time limits](super::time_limits). At most [`HANDSHAKES_MAX`] TLS handshakes run at a time, each within its timeout.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::Request;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, DropGuard};
use tower_service::Service;

use super::time_limits::{Activity, TimeLimits};
use leveret_core::{Broker, ConnectionSlot, ListenerKind};
use leveret_net::socket::canonical;
use leveret_net::tls::{self, CertificateRefused, ServerStream, TlsServer};
use leveret_runtime::Supervisor;

const HANDSHAKES_MAX: usize = 256;
/// Pause after an accept that failed because file descriptors or memory ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type Handshake = BoxFuture<'static, Option<(WebStream, ClientAddress)>>;

/// An HTTP listener, with or without TLS, that enforces the node's connection budget and time limits.
pub struct WebListener {
    socket: TcpListener,
    tls: Option<(Arc<TlsServer>, Duration)>,
    handshakes: FuturesUnordered<Handshake>,
    node: Arc<Broker>,
    kind: ListenerKind,
    limits: TimeLimits,
}

/// A client's address. An IPv4-mapped IPv6 address is converted to IPv4.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddress(pub SocketAddr);

/// A client's socket. It reports its reads and writes to the connection's [`Activity`].
pub struct WebStream {
    transport: Transport,
    activity: Arc<Activity>,
    _slot: ConnectionSlot,
}

type Transport = Either<TcpStream, Box<ServerStream<TcpStream>>>;

impl WebStream {
    fn new(transport: Transport, slot: ConnectionSlot, limits: TimeLimits) -> Self {
        Self {
            transport,
            activity: Activity::new(limits),
            _slot: slot,
        }
    }

    pub fn activity(&self) -> Arc<Activity> {
        Arc::clone(&self.activity)
    }
}

/// Returns a guard for the future that waits for a response, and a future that completes when the guard is dropped. Hyper drops
/// the first when the client disconnects, so a handler in another task can learn of that.
pub fn client_presence() -> (DropGuard, impl Future<Output = ()> + Send) {
    let token = CancellationToken::new();
    (token.clone().drop_guard(), token.cancelled_owned())
}

impl WebListener {
    /// Wraps a bound socket. `tls` has the certificates and the time limit for a handshake.
    #[must_use]
    pub fn new(
        socket: TcpListener,
        tls: Option<(Arc<TlsServer>, Duration)>,
        node: Arc<Broker>,
        kind: ListenerKind,
        limits: TimeLimits,
    ) -> Self {
        Self {
            socket,
            tls,
            handshakes: FuturesUnordered::new(),
            node,
            kind,
            limits,
        }
    }

    /// Accepts connections until the node stops. Each runs `serve` in a task called `name`, until it exceeds a time limit.
    pub async fn run<F>(mut self, name: &'static str, serve: impl Fn(WebStream, ClientAddress) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let supervisor = self.node.supervisor.clone();
        loop {
            let (stream, client) = tokio::select! {
                accepted = self.accept() => accepted,
                () = supervisor.stopping() => return,
            };
            let activity = stream.activity();
            // Boxed, or the task would reserve space for the connection twice.
            let connection = Box::pin(serve(stream, client));
            supervisor.spawn_inline(name, async move {
                tokio::select! {
                    biased;
                    () = connection => {}
                    () = activity.expired() => tracing::debug!(peer = %client.0, "closing an idle or slow HTTP connection"),
                }
            });
        }
    }

    /// Serves a router until the node stops. Handlers get the [`ClientAddress`] as `ConnectInfo`.
    pub async fn serve(self, name: &'static str, router: Router) {
        let supervisor = self.node.supervisor.clone();
        let serve =
            |stream, client| serve_router(router.clone(), stream, client, supervisor.clone());
        self.run(name, serve).await;
    }
}

async fn serve_router(
    router: Router,
    stream: WebStream,
    client: ClientAddress,
    supervisor: Supervisor,
) {
    let activity = stream.activity();
    let service = service_fn(move |mut request: Request<Incoming>| {
        let active = activity.begin_request();
        request.extensions_mut().insert(ConnectInfo(client));
        let response = router.clone().call(request);
        async move {
            let response = response.await;
            response.map(|response| response.map(|body| active.until_sent(body)))
        }
    });
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = supervisor.stopped() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::trace!(peer = %client.0, %error, "an HTTP connection ended with an error");
    }
}

async fn tls_handshake(
    server: Arc<TlsServer>,
    stream: TcpStream,
    peer: ClientAddress,
    limit: Duration,
) -> Option<Transport> {
    match tokio::time::timeout(limit, tls::accept(server.current(), stream)).await {
        Ok(Ok(stream)) => Some(Either::Right(Box::new(stream))),
        Ok(Err(error)) if CertificateRefused::find(&error).is_some() => {
            tracing::warn!(peer = %peer.0, %error, "TLS handshake of an HTTP client failed");
            None
        }
        Ok(Err(error)) => {
            tracing::debug!(peer = %peer.0, %error, "TLS handshake of an HTTP client failed");
            None
        }
        Err(_) => None,
    }
}

impl WebListener {
    /// Returns the next connection that is within the descriptor budget and has completed its TLS handshake, if any.
    async fn accept(&mut self) -> (WebStream, ClientAddress) {
        loop {
            let may_accept = self.handshakes.len() < HANDSHAKES_MAX;
            let accepted = tokio::select! {
                Some(done) = self.handshakes.next() => match done {
                    Some(ready) => return ready,
                    None => continue,
                },
                accepted = self.socket.accept(), if may_accept => accepted,
            };
            let (stream, peer) = match accepted {
                Ok((stream, peer)) => (stream, ClientAddress(canonical(peer))),
                Err(error) => {
                    tracing::debug!(%error, "could not accept an HTTP connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(slot) = self.node.admit_connection(self.kind) else {
                continue;
            };
            let limits = self.limits;
            let Some((tls, limit)) = &self.tls else {
                return (WebStream::new(Either::Left(stream), slot, limits), peer);
            };
            let handshake = tls_handshake(Arc::clone(tls), stream, peer, *limit);
            self.handshakes.push(Box::pin(async move {
                Some((WebStream::new(handshake.await?, slot, limits), peer))
            }));
        }
    }
}

impl AsyncRead for WebStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let filled = into.filled().len();
        let result = Pin::new(&mut this.transport).poll_read(context, into);
        if into.filled().len() > filled {
            this.activity.note_read();
        }
        result
    }
}

impl AsyncWrite for WebStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.transport).poll_write(context, from);
        this.activity.note_write(result.is_pending());
        result
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.transport).poll_write_vectored(context, from);
        this.activity.note_write(result.is_pending());
        result
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.transport).poll_flush(context);
        this.activity.note_flush(result.is_pending());
        result
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().transport).poll_shutdown(context)
    }
}
