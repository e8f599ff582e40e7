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

use super::PeerSecurity;
use super::links::HTTP_FRAME_BYTES;
use super::tcp;
use leveret_net::tls::{self, ClientStream, InterNodeTls, ServerStream, TlsMismatch};

/// As long as a ping takes to find a dead connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 22;
/// Without a buffer of this size, rustls would read the socket 4 KiB at a time.
const READ_BYTES: usize = 128 * 1024;
/// With this much room, an HTTP/2 frame needs only one write.
const WRITE_BYTES: Option<usize> = Some(HTTP_FRAME_BYTES as usize + 4096);

type ConnectError = Box<dyn std::error::Error + Send + Sync>;
type OpenedIo = Either<TcpStream, Box<ClientStream<BufReader<TcpStream>>>>;

/// Opens connections to other nodes.
pub(super) struct PeerConnector(pub Arc<PeerSecurity>);

impl Service<Uri> for PeerConnector {
    type Response = TokioIo<OpenedIo>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let security = Arc::clone(&self.0);
        Box::pin(async move { connect(&security, to).await.map(TokioIo::new) })
    }
}

/// Tries each kind of connection that this node allows, for as long as the peer says that it lacks that kind.
async fn connect(security: &PeerSecurity, to: Uri) -> Result<OpenedIo, ConnectError> {
    let mut failure = TlsMismatch::WrongSecret;
    for config in security.tls.clients() {
        let stream = BufReader::with_capacity(READ_BYTES, tcp::connect(to.clone()).await?);
        let handshake = tls::connect(config, to.host().unwrap_or_default(), stream);
        let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
        failure = match result.map_err(|_| "TLS handshake timeout")? {
            Ok(mut stream) => {
                stream.get_mut().1.set_buffer_limit(WRITE_BYTES);
                return Ok(Either::Right(Box::new(stream)));
            }
            Err(error) => match tls::mismatch_of_nodes(&error) {
                Some(lack @ (TlsMismatch::WithoutTls | TlsMismatch::OtherKind)) => lack,
                _ => return Err(error.into()),
            },
        };
    }
    match security.allows_plaintext() {
        true => Ok(Either::Left(tcp::connect(to).await?)),
        false => Err(failure.into()),
    }
}

/// A connection from another node, without or with TLS.
pub(super) type AcceptedIo<IO> = Either<BufReader<IO>, Box<ServerStream<BufReader<BufReader<IO>>>>>;

/// Performs the handshake if the peer begins one. [`super::unauthenticated`] limits the number and the
/// duration of handshakes.
pub(super) async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
    io: IO,
    tls: &InterNodeTls,
) -> io::Result<AcceptedIo<IO>> {
    // All later reads are larger, and so bypass this buffer.
    let mut io = BufReader::with_capacity(1, io);
    if io.fill_buf().await? != [HANDSHAKE_RECORD] {
        return Ok(Either::Left(io));
    }
    let mut stream = tls.accept(BufReader::with_capacity(READ_BYTES, io)).await?;
    stream.get_mut().1.set_buffer_limit(WRITE_BYTES);
    Ok(Either::Right(Box::new(stream)))
}
