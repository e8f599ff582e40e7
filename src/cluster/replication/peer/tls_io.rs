//! Puts connections between nodes under TLS. tonic's own TLS support cannot use the certificate rules of [`leveret_net::tls`].

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tower_service::Service;

use super::tcp::TcpConnector;
use leveret_net::tls::{self, ClientStream, InterNodeTls, ServerStream, Watched};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 22;
/// Without a buffer of this size, rustls would read the socket 4 KiB at a time.
const READ_BYTES: usize = 128 * 1024;

/// Opens TLS connections to other nodes.
pub(super) struct TlsConnector {
    tcp: TcpConnector,
    tls: Watched<InterNodeTls>,
}

impl TlsConnector {
    /// `connect_timeout` limits the TCP connection attempt. The TLS handshake has its own limit.
    pub(super) fn new(tls: Watched<InterNodeTls>, connect_timeout: Duration) -> Self {
        let tcp = TcpConnector::new(connect_timeout);
        Self { tcp, tls }
    }
}

impl Service<Uri> for TlsConnector {
    type Response = TokioIo<ClientStream<BufReader<TcpStream>>>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(context)
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let (connecting, config) = (
            self.tcp.call(to.clone()),
            Arc::clone(&self.tls.current().client),
        );
        Box::pin(async move {
            let stream = BufReader::with_capacity(READ_BYTES, connecting.await?.into_inner());
            let handshake = tls::connect(config, to.host().unwrap_or_default(), stream);
            let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
            Ok(TokioIo::new(stream.map_err(|_| "TLS handshake timeout")??))
        })
    }
}

/// A connection from another node, without or with TLS.
pub(super) type AcceptedIo<IO> = Either<BufReader<IO>, Box<ServerStream<BufReader<BufReader<IO>>>>>;

/// Performs the handshake if this node has certificates and the peer begins one. [`super::unauthenticated`] limits the number and the
/// duration of handshakes.
pub(super) async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
    io: IO,
    tls: Option<&Watched<InterNodeTls>>,
) -> io::Result<AcceptedIo<IO>> {
    // All later reads are larger, and so bypass this buffer.
    let mut io = BufReader::with_capacity(1, io);
    match tls {
        Some(tls) if io.fill_buf().await? == [HANDSHAKE_RECORD] => {
            let io = BufReader::with_capacity(READ_BYTES, io);
            let stream = tls::accept(Arc::clone(&tls.current().server), io).await?;
            Ok(Either::Right(Box::new(stream)))
        }
        _ => Ok(Either::Left(io)),
    }
}
