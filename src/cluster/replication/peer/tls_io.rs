//! Puts connections between nodes under TLS. tonic's own TLS support cannot use the certificate rules of [`leveret_net::tls`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tower_service::Service;

use leveret_net::tls::{self, ClientStream, InterNodeTls, ServerStream};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens TLS connections to other nodes.
pub(super) struct TlsConnector {
    tcp: HttpConnector,
    tls: Arc<InterNodeTls>,
}

impl TlsConnector {
    /// `connect_timeout` limits the TCP connection attempt. The TLS handshake has its own limit.
    pub(super) fn new(tls: Arc<InterNodeTls>, connect_timeout: Duration) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(connect_timeout));
        Self { tcp, tls }
    }
}

impl Service<Uri> for TlsConnector {
    type Response = TokioIo<ClientStream<TcpStream>>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let (connecting, config) = (self.tcp.call(to.clone()), Arc::clone(&self.tls.client));
        Box::pin(async move {
            let stream = connecting.await?.into_inner();
            let handshake = tls::connect(config, to.host().unwrap_or_default(), stream);
            let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
            Ok(TokioIo::new(stream.map_err(|_| "TLS handshake timeout")??))
        })
    }
}

trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket for S {}

enum State<IO> {
    Plain(IO),
    Handshake(BoxFuture<'static, io::Result<ServerStream<IO>>>),
    Tls(Box<ServerStream<IO>>),
    Failed,
}

/// A connection from another node. Its first read or write performs the TLS handshake, so a slow peer does not delay the listener.
/// [`super::unauthenticated`] limits the number and the duration of handshakes.
pub(super) struct AcceptedIo<IO> {
    state: State<IO>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin + Send + 'static> AcceptedIo<IO> {
    /// Wraps a connection. If there is a handshake and it fails, `on_failure` receives the error.
    pub(super) fn new(
        io: IO,
        tls: Option<&InterNodeTls>,
        on_failure: impl FnOnce(&io::Error) + Send + 'static,
    ) -> Self {
        let state = match tls.map(|tls| Arc::clone(&tls.server)) {
            Some(config) => State::Handshake(Box::pin(async {
                tls::accept(config, io).await.inspect_err(on_failure)
            })),
            None => State::Plain(io),
        };
        Self { state }
    }

    /// Completes the handshake, if any, and then polls `operation` on the socket.
    fn poll_socket<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut dyn Socket>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let State::Handshake(handshake) = &mut self.state {
            let result = ready!(handshake.as_mut().poll(context));
            self.state = State::Failed;
            self.state = State::Tls(Box::new(result?));
        }
        match &mut self.state {
            State::Plain(io) => operation(Pin::new(io), context),
            State::Tls(io) => operation(Pin::new(io), context),
            State::Handshake(_) | State::Failed => {
                Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
            }
        }
    }
}

// No field is ever pinned.
impl<IO> Unpin for AcceptedIo<IO> {}

impl<IO: AsyncRead + AsyncWrite + Unpin + Send + 'static> AsyncRead for AcceptedIo<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_socket(context, |io, context| io.poll_read(context, into))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin + Send + 'static> AsyncWrite for AcceptedIo<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_socket(context, |io, context| io.poll_write(context, from))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_socket(context, |io, context| io.poll_write_vectored(context, from))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.state {
            State::Plain(io) => io.is_write_vectored(),
            // rustls supports vectored writes over any socket.
            _ => true,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_socket(context, |io, context| io.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_socket(context, |io, context| io.poll_shutdown(context))
    }
}
