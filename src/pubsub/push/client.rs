//! The HTTP client for push deliveries. It sends one POST, follows no redirects, and waits at most [`TIMEOUT`].
//!
//! It never connects to an address that the [`AddressGuard`] refuses, whatever a host name resolves to. Pooled connections passed the same
//! check. It reads up to [`RESPONSE_BYTES_MAX`] of a response body, so that the connection can be reused.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::rt::{Executor, Read, ReadBufCursor, Write};
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower_service::Service;

use super::guard::AddressGuard;
use super::trust::{PushTlsConnector, TrustedRoots};
use leveret_runtime::Supervisor;

/// The total time allowed for name resolution, connecting and the whole response.
pub const TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_PER_HOST: usize = 8;

type Future<T> = Pin<Box<dyn std::future::Future<Output = T> + Send>>;

/// An open connection, plain or under TLS.
struct PushConnection(TokioIo<Either<TcpStream, TlsStream<TcpStream>>>);

impl Connection for PushConnection {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for PushConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl Write for PushConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Opens connections for the pool, to permitted addresses only.
#[derive(Clone)]
struct Connector {
    guard: Arc<AddressGuard>,
    secure: PushTlsConnector,
}

fn permission_denied(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

impl Connector {
    async fn connect(self, to: Uri) -> io::Result<PushConnection> {
        let secure = to.scheme_str() == Some("https");
        let host = to.host().unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        self.guard.check_name(host).map_err(permission_denied)?;
        let port = to.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let found = lookup_host((host, port)).await?;
        let stream = self.connect_to_any(host, found).await?;
        stream.set_nodelay(true)?;
        if !secure {
            return Ok(PushConnection(TokioIo::new(Either::Left(stream))));
        }
        let stream = self.secure.connect(host, stream).await?;
        Ok(PushConnection(TokioIo::new(Either::Right(stream))))
    }

    /// Connects to the first address that is permitted and reachable.
    async fn connect_to_any(
        &self,
        host: &str,
        found: impl Iterator<Item = SocketAddr>,
    ) -> io::Result<TcpStream> {
        let mut last_error = io::Error::other("the name has no address");
        let found: Vec<SocketAddr> = found.collect();
        // Split the timeout, so that an unresponsive address leaves time for the others.
        let timeout_per_address = TIMEOUT / u32::try_from(found.len() + 1).unwrap_or(u32::MAX);
        for address in found {
            if let Err(reason) = self.guard.check(host, address.ip()) {
                last_error = permission_denied(reason);
                continue;
            }
            match tokio::time::timeout(timeout_per_address, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(last_error)
    }
}

impl Service<Uri> for Connector {
    type Response = PushConnection;
    type Error = io::Error;
    type Future = Future<io::Result<PushConnection>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        Box::pin(self.clone().connect(to))
    }
}

/// Runs hyper's connection tasks under the node's supervisor.
#[derive(Clone)]
struct SupervisedExecutor(Supervisor);

impl<F> Executor<F> for SupervisedExecutor
where
    F: std::future::Future<Output = ()> + Send + 'static,
{
    fn execute(&self, task: F) {
        let stopping = self.0.stopped();
        self.0.spawn("push connection", async move {
            tokio::select! {
                () = task => {}
                () = stopping => {}
            }
        });
    }
}

/// An HTTP client with a connection pool.
pub struct PushClient(Pool<Connector, Full<Bytes>>);

/// Formats an error together with its sources.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut all = error.to_string();
    let mut next = error.source();
    while let Some(source) = next {
        let text = source.to_string();
        if !all.contains(&text) {
            all = format!("{all}: {text}");
        }
        next = source.source();
    }
    all
}

/// Removes the credentials from a URL, and returns them as an `Authorization` header value.
fn split_credentials(url: &Uri) -> Result<(Uri, Option<HeaderValue>), String> {
    let authority = url.authority().map(|authority| authority.as_str());
    let Some((login, host)) = authority.and_then(|authority| authority.rsplit_once('@')) else {
        return Ok((url.clone(), None));
    };
    let invalid = |_| "the URL is invalid".to_owned();
    let mut parts = url.clone().into_parts();
    parts.authority = Some(host.parse().map_err(invalid)?);
    let plain = Uri::from_parts(parts).map_err(|_| "the URL is invalid".to_owned())?;
    let login = percent_encoding::percent_decode_str(login).collect::<Vec<u8>>();
    let login = format!("Basic {}", STANDARD.encode(login));
    Ok((plain, HeaderValue::from_str(&login).ok()))
}

impl PushClient {
    /// Creates a client whose connections close when the node stops.
    #[must_use]
    pub fn new(guard: AddressGuard, trust: TrustedRoots, supervisor: &Supervisor) -> Self {
        let connector = Connector {
            guard: Arc::new(guard),
            secure: PushTlsConnector::new(trust),
        };
        let mut builder = Pool::builder(SupervisedExecutor(supervisor.clone()));
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_PER_HOST);
        Self(builder.build(connector))
    }

    /// Sends one request and returns the response's status.
    ///
    /// # Errors
    /// The reason why no response was received.
    pub async fn post(
        &self,
        url: &str,
        headers: Vec<(HeaderName, HeaderValue)>,
        body: Bytes,
    ) -> Result<StatusCode, String> {
        let url: Uri = url.parse().map_err(|_| "the URL is invalid".to_owned())?;
        let (url, login) = split_credentials(&url)?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url;
        request.headers_mut().extend(headers);
        if let Some(login) = login {
            request.headers_mut().insert(header::AUTHORIZATION, login);
        }
        let exchange = async {
            let response = self
                .0
                .request(request)
                .await
                .map_err(|error| error_chain(&error))?;
            let (parts, body) = response.into_parts();
            // The response body is ignored, even if it is too large.
            drop(Limited::new(body, RESPONSE_BYTES_MAX).collect().await);
            Ok(parts.status)
        };
        let result = tokio::time::timeout(TIMEOUT, exchange).await;
        result.unwrap_or_else(|_| Err(format!("no answer within {} s", TIMEOUT.as_secs())))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn url_credentials_become_an_authorization_header() {
        let url = "http://a:b%40c@127.0.0.1:8080/x?y".parse().unwrap();
        let (plain, login) = split_credentials(&url).unwrap();
        assert_eq!(plain, "http://127.0.0.1:8080/x?y");
        assert_eq!(login.unwrap(), "Basic YTpiQGM=");
    }
}
