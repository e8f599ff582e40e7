//! The broker's HTTP client, for push deliveries, OpenTelemetry spans and other brokers' APIs.
//!
//! The caller supplies the function that opens connections, and so decides which addresses are allowed and whether to use TLS. Connections
//! are pooled. Up to [`RESPONSE_BYTES_MAX`] of a POST's response are read, so that the connection can be reused.

mod proxy;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::rt::{Executor, Read, ReadBufCursor, Write};
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tower_service::Service;

use leveret_runtime::Supervisor;

use crate::tls::{self, describe_error};

const RESPONSE_BYTES_MAX: usize = 64 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const REDIRECTS_MAX: usize = 5;
const IDLE_PER_HOST: usize = 8;

/// The reason why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpClientError {
    /// The URL cannot be parsed.
    #[error("the URL is invalid")]
    InvalidUrl,
    /// The connection could not be opened, or it failed. The text includes all causes.
    #[error("{0}")]
    Connection(String),
    /// The client's time limit has passed.
    #[error("no answer within {} s", .0.as_secs())]
    Timeout(Duration),
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// An open connection, plain or under TLS, and whether its requests go to a proxy.
struct PooledConnection(TokioIo<Box<dyn Socket>>, bool);

impl PooledConnection {
    fn direct(socket: impl Socket + 'static) -> Self {
        Self(TokioIo::new(Box::new(socket)), false)
    }
}

impl Connection for PooledConnection {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.1)
    }
}

impl Read for PooledConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl Write for PooledConnection {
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

type Connecting = BoxFuture<'static, io::Result<PooledConnection>>;

/// Opens connections for the pool.
#[derive(Clone)]
struct Connector(Arc<dyn Fn(Uri) -> Connecting + Send + Sync>);

impl Service<Uri> for Connector {
    type Response = PooledConnection;
    type Error = io::Error;
    type Future = Connecting;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Connecting {
        (self.0)(to)
    }
}

/// Runs hyper's connection tasks under a supervisor.
#[derive(Clone)]
struct SupervisedExecutor(Supervisor);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for SupervisedExecutor {
    fn execute(&self, task: F) {
        self.0.spawn_cancellable("http client connection", task);
    }
}

/// Formats an error together with its sources.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut all = error.to_string();
    let mut next = error.source();
    while let Some(source) = next {
        let text = describe_error(source);
        if !all.contains(&text) {
            all = format!("{all}: {text}");
        }
        next = source.source();
    }
    all
}

/// Removes the credentials from a URL, and returns them as an `Authorization` header value.
fn split_credentials(url: &Uri) -> Result<(Uri, Option<HeaderValue>), HttpClientError> {
    let authority = url.authority().map(|authority| authority.as_str());
    let Some((login, host)) = authority.and_then(|authority| authority.rsplit_once('@')) else {
        return Ok((url.clone(), None));
    };
    let mut parts = url.clone().into_parts();
    parts.authority = Some(host.parse().map_err(|_| HttpClientError::InvalidUrl)?);
    let plain = Uri::from_parts(parts).map_err(|_| HttpClientError::InvalidUrl)?;
    let login = percent_encoding::percent_decode_str(login).collect::<Vec<u8>>();
    let login = format!("Basic {}", STANDARD.encode(login));
    Ok((plain, HeaderValue::from_bytes(login.as_bytes()).ok()))
}

fn port_of(url: &Uri) -> u16 {
    url.port_u16()
        .unwrap_or(if url.scheme_str() == Some("https") {
            443
        } else {
            80
        })
}

/// Opens a connection to a URL's host.
pub(crate) async fn connect_tcp(url: &Uri) -> io::Result<tokio::net::TcpStream> {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let stream = tokio::net::TcpStream::connect((host, port_of(url))).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns the target of a redirect from `url`, unless it has another scheme or host.
fn redirect_target(url: &str, location: &str) -> Option<String> {
    let from: Uri = url.parse().ok()?;
    let (scheme, authority) = (from.scheme_str()?, from.authority()?);
    let target = match location {
        _ if location.starts_with("//") => format!("{scheme}:{location}"),
        _ if location.starts_with('/') => format!("{scheme}://{authority}{location}"),
        _ if location.split(['/', '?']).next()?.contains(':') => location.to_owned(),
        _ => format!(
            "{scheme}://{authority}{}/{location}",
            from.path().rsplit_once('/')?.0
        ),
    };
    let to: Uri = target.parse().ok()?;
    (to.scheme() == from.scheme() && to.host()?.eq_ignore_ascii_case(from.host()?))
        .then_some(target)
}

/// An HTTP/1.1 client with a connection pool.
pub struct HttpClient {
    pool: Pool<Connector, Full<Bytes>>,
    timeout: Duration,
    /// The credentials for the proxy, if it needs any.
    proxy_login: Option<HeaderValue>,
}

impl HttpClient {
    /// Creates a client that opens its connections with `connect`, and closes them when `supervisor` stops. `timeout` limits each request,
    /// from name resolution to the end of the response.
    pub fn new<F, S>(
        supervisor: &Supervisor,
        timeout: Duration,
        connect: impl Fn(Uri) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let connector = Connector(Arc::new(move |to| {
            let socket = connect(to);
            Box::pin(async { Ok(PooledConnection::direct(socket.await?)) })
        }));
        Self::with_connector(supervisor, timeout, connector)
    }

    fn with_connector(supervisor: &Supervisor, timeout: Duration, connector: Connector) -> Self {
        let pool = Pool::builder(SupervisedExecutor(supervisor.clone()))
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_PER_HOST)
            .build(connector);
        Self {
            pool,
            timeout,
            proxy_login: None,
        }
    }

    /// Creates a client that connects to any address, and uses `tls` for `https` URLs.
    #[must_use]
    pub fn with_tls(supervisor: &Supervisor, timeout: Duration, tls: tls::TlsClient) -> Self {
        Self::new(supervisor, timeout, move |url: Uri| {
            let tls = tls.clone();
            async move {
                let (host, stream) = (url.host().unwrap_or_default(), connect_tcp(&url).await?);
                Ok::<Box<dyn Socket>, _>(match url.scheme_str() == Some("https") {
                    true => Box::new(tls.connect(host, stream).await?),
                    false => Box::new(stream),
                })
            }
        })
    }

    /// Sends one request and returns the response's status.
    ///
    /// # Errors
    /// No response was received.
    pub async fn post(
        &self,
        url: &str,
        headers: Vec<(HeaderName, HeaderValue)>,
        body: Bytes,
    ) -> Result<StatusCode, HttpClientError> {
        Ok(self.post_for_response(url, headers, body).await?.status())
    }

    /// Sends one request and returns the response. Its body is empty if it is too large or incomplete.
    ///
    /// # Errors
    /// No response was received.
    pub async fn post_for_response(
        &self,
        url: &str,
        headers: Vec<(HeaderName, HeaderValue)>,
        body: Bytes,
    ) -> Result<Response<Bytes>, HttpClientError> {
        let response = self
            .send(Method::POST, url, headers, body, RESPONSE_BYTES_MAX)
            .await?;
        Ok(response.map(Option::unwrap_or_default))
    }

    /// Sends a GET request, and returns the status and the body.
    ///
    /// # Errors
    /// No response was received, or its body is incomplete or larger than `bytes_max`.
    pub async fn get(&self, url: &str, bytes_max: usize) -> Result<(u16, Bytes), HttpClientError> {
        let response = self
            .send(Method::GET, url, Vec::new(), Bytes::new(), bytes_max)
            .await?;
        status_and_body(response, bytes_max)
    }

    /// Like [`Self::get`], but follows redirects that keep the scheme and the host. No other request follows redirects.
    /// The time limit applies to all the requests together.
    ///
    /// # Errors
    /// As for [`Self::get`].
    pub async fn download(
        &self,
        url: &str,
        bytes_max: usize,
    ) -> Result<(u16, Bytes), HttpClientError> {
        self.within_timeout(self.follow_redirects(url, bytes_max))
            .await
    }

    async fn follow_redirects(
        &self,
        url: &str,
        bytes_max: usize,
    ) -> Result<(u16, Bytes), HttpClientError> {
        let mut url = url.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let response = self
                .send(Method::GET, &url, Vec::new(), Bytes::new(), bytes_max)
                .await?;
            let Some(location) = response
                .headers()
                .get(header::LOCATION)
                .filter(|_| response.status().is_redirection())
            else {
                return status_and_body(response, bytes_max);
            };
            let target = location
                .to_str()
                .ok()
                .and_then(|location| redirect_target(&url, location));
            url = target.ok_or_else(|| {
                HttpClientError::Connection(format!(
                    "the redirect to {location:?} changes the host or the scheme"
                ))
            })?;
        }
        Err(HttpClientError::Connection(format!(
            "more than {REDIRECTS_MAX} redirects"
        )))
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        headers: Vec<(HeaderName, HeaderValue)>,
        body: Bytes,
        bytes_max: usize,
    ) -> Result<Response<Option<Bytes>>, HttpClientError> {
        let url: Uri = url.parse().map_err(|_| HttpClientError::InvalidUrl)?;
        let (url, login) = split_credentials(&url)?;
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = url;
        request.headers_mut().extend(headers);
        if let Some(login) = login {
            request.headers_mut().insert(header::AUTHORIZATION, login);
        }
        self.exchange(request, bytes_max).await
    }

    /// Sends any request. The response has no body if that is incomplete or larger than `bytes_max`.
    ///
    /// # Errors
    /// No response was received.
    pub async fn exchange(
        &self,
        mut request: Request<Full<Bytes>>,
        bytes_max: usize,
    ) -> Result<Response<Option<Bytes>>, HttpClientError> {
        // In a tunnel, the header would reach the server.
        if let Some(login) = &self.proxy_login
            && request.uri().scheme_str() == Some("http")
        {
            request
                .headers_mut()
                .insert(header::PROXY_AUTHORIZATION, login.clone());
        }
        let exchange = async {
            let response = self
                .pool
                .request(request)
                .await
                .map_err(|error| HttpClientError::Connection(error_chain(&error)))?;
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, bytes_max).collect().await;
            let body = body.map(|body| body.to_bytes()).ok();
            Ok(Response::from_parts(parts, body))
        };
        self.within_timeout(exchange).await
    }

    async fn within_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, HttpClientError>>,
    ) -> Result<T, HttpClientError> {
        let result = tokio::time::timeout(self.timeout, work).await;
        result.unwrap_or(Err(HttpClientError::Timeout(self.timeout)))
    }
}

fn status_and_body(
    response: Response<Option<Bytes>>,
    bytes_max: usize,
) -> Result<(u16, Bytes), HttpClientError> {
    let incomplete = || {
        HttpClientError::Connection(format!(
            "the response is incomplete or larger than {bytes_max} bytes"
        ))
    };
    Ok((
        response.status().as_u16(),
        response.into_body().ok_or_else(incomplete)?,
    ))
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

    #[tokio::test(start_paused = true)]
    async fn a_redirect_does_not_restart_the_time_limit() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        const TIMEOUT: Duration = Duration::from_secs(10);
        const REDIRECT: &[u8] = b"HTTP/1.1 302 Found\r\nlocation: /\r\ncontent-length: 0\r\n\r\n";
        let supervisor = Supervisor::default();
        let servers = supervisor.clone();
        let client = HttpClient::new(&supervisor, TIMEOUT, move |_| {
            let (socket, mut server) = tokio::io::duplex(1024);
            servers.spawn_cancellable("slow server", async move {
                while server
                    .read(&mut [0; 1024])
                    .await
                    .is_ok_and(|count| count > 0)
                {
                    tokio::time::sleep(TIMEOUT * 2 / 3).await;
                    drop(server.write_all(REDIRECT).await);
                }
            });
            async { Ok(socket) }
        });
        assert_eq!(
            client.download("http://id.test/", 1).await,
            Err(HttpClientError::Timeout(TIMEOUT))
        );
    }

    #[test]
    fn a_redirect_keeps_the_scheme_and_the_host() {
        for (location, expected) in [
            ("/keys/", Some("https://id.test/keys/")),
            ("next?to=a:b", Some("https://id.test/realm/next?to=a:b")),
            ("https://id.test:8443/k", Some("https://id.test:8443/k")),
            ("http://id.test/k", None),
            ("//other.test/k", None),
            ("https://id.test@other.test/k", None),
        ] {
            assert_eq!(
                redirect_target("https://id.test/realm/keys", location).as_deref(),
                expected,
                "{location}"
            );
        }
    }
}
