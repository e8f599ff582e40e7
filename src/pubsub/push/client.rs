//! The HTTP client of pushes: one POST, no redirects, an answer within [`TIMEOUT`].
//!
//! Invariant: a connection is made to no address that the [`Guard`] refuses, whatever a name led to; connections that are kept
//! were made so. Limits: of an answer's body [`ANSWER_BYTES_MAX`] are read, so that its connection can be used again.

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

use super::guard::Guard;
use super::trust::{Secure, Trust};
use leveret_runtime::Supervisor;

/// For looking the name up, connecting, and the whole answer.
pub const TIMEOUT: Duration = Duration::from_secs(15);
const ANSWER_BYTES_MAX: usize = 64 << 10;
const IDLE: Duration = Duration::from_secs(30);
const IDLE_PER_HOST: usize = 8;

type Future<T> = Pin<Box<dyn std::future::Future<Output = T> + Send>>;

/// An open connection, plain or under TLS.
struct Wire(TokioIo<Either<TcpStream, TlsStream<TcpStream>>>);

impl Connection for Wire {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl Write for Wire {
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

/// Makes connections.
#[derive(Clone)]
struct Connector {
    guard: Arc<Guard>,
    secure: Secure,
}

fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

impl Connector {
    async fn connect(self, to: Uri) -> io::Result<Wire> {
        let secure = to.scheme_str() == Some("https");
        let host = to.host().unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        self.guard.check_name(host).map_err(refused)?;
        let port = to.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let found = lookup_host((host, port)).await?;
        let stream = self.reach(host, found).await?;
        stream.set_nodelay(true)?;
        if !secure {
            return Ok(Wire(TokioIo::new(Either::Left(stream))));
        }
        let stream = self.secure.connect(host, stream).await?;
        Ok(Wire(TokioIo::new(Either::Right(stream))))
    }

    /// The first of these addresses that may be reached and answers.
    async fn reach(
        &self,
        host: &str,
        found: impl Iterator<Item = SocketAddr>,
    ) -> io::Result<TcpStream> {
        let mut last = io::Error::other("the name has no address");
        let found: Vec<SocketAddr> = found.collect();
        // One that does not answer leaves time for the others.
        let share = TIMEOUT / u32::try_from(found.len() + 1).unwrap_or(u32::MAX);
        for address in found {
            if let Err(why) = self.guard.check(host, address.ip()) {
                last = refused(why);
                continue;
            }
            match tokio::time::timeout(share, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last = error,
                Err(_) => last = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(last)
    }
}

impl Service<Uri> for Connector {
    type Response = Wire;
    type Error = io::Error;
    type Future = Future<io::Result<Wire>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        Box::pin(self.clone().connect(to))
    }
}

/// Runs what connections need as tasks of the node.
#[derive(Clone)]
struct Tasks(Supervisor);

impl<F> Executor<F> for Tasks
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

/// See the module's head.
pub struct Client(Pool<Connector, Full<Bytes>>);

/// What an error says, and what it comes from.
fn reasons(error: &dyn std::error::Error) -> String {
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

/// A URL without a login, and that login as a header.
fn without_login(url: &Uri) -> Result<(Uri, Option<HeaderValue>), String> {
    let authority = url.authority().map(|authority| authority.as_str());
    let Some((login, host)) = authority.and_then(|authority| authority.rsplit_once('@')) else {
        return Ok((url.clone(), None));
    };
    let wrong = |_| "the URL is none".to_owned();
    let mut parts = url.clone().into_parts();
    parts.authority = Some(host.parse().map_err(wrong)?);
    let plain = Uri::from_parts(parts).map_err(|_| "the URL is none".to_owned())?;
    let login = percent_encoding::percent_decode_str(login).collect::<Vec<u8>>();
    let login = format!("Basic {}", STANDARD.encode(login));
    Ok((plain, HeaderValue::from_str(&login).ok()))
}

impl Client {
    /// One whose connections end with the node.
    #[must_use]
    pub fn new(guard: Guard, trust: Trust, supervisor: &Supervisor) -> Self {
        let connector = Connector {
            guard: Arc::new(guard),
            secure: Secure::new(trust),
        };
        let mut builder = Pool::builder(Tasks(supervisor.clone()));
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE)
            .pool_max_idle_per_host(IDLE_PER_HOST);
        Self(builder.build(connector))
    }

    /// Sends one request and reads its answer; the status.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn post(
        &self,
        url: &str,
        headers: Vec<(HeaderName, HeaderValue)>,
        body: Bytes,
    ) -> Result<StatusCode, String> {
        let url: Uri = url.parse().map_err(|_| "the URL is none".to_owned())?;
        let (url, login) = without_login(&url)?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url;
        request.headers_mut().extend(headers);
        if let Some(login) = login {
            request.headers_mut().insert(header::AUTHORIZATION, login);
        }
        let exchange = async {
            let answer = self
                .0
                .request(request)
                .await
                .map_err(|error| reasons(&error))?;
            let (parts, body) = answer.into_parts();
            // What it says does not matter, nor that it says too much.
            drop(Limited::new(body, ANSWER_BYTES_MAX).collect().await);
            Ok(parts.status)
        };
        let answered = tokio::time::timeout(TIMEOUT, exchange).await;
        answered.unwrap_or_else(|_| Err(format!("no answer within {} s", TIMEOUT.as_secs())))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_login_in_a_url_becomes_a_header() {
        let url = "http://a:b%40c@127.0.0.1:8080/x?y".parse().unwrap();
        let (plain, login) = without_login(&url).unwrap();
        assert_eq!(plain, "http://127.0.0.1:8080/x?y");
        assert_eq!(login.unwrap(), "Basic YTpiQGM=");
    }
}
