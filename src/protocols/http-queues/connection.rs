//! A client connection that uses little memory while its client is in a long poll.
//!
//! The goal is ten thousand concurrent long polls. hyper needs 16 KiB of buffers per connection, so it runs only while a request is being
//! read or a response written. When a long poll has to wait, hyper is dropped and only the socket and the pending response are kept. Once
//! the response is ready, a new hyper connection is fed a short placeholder request and returns the response for it. hyper is then dropped
//! again until the client's next request.
//!
//! Anything that the client sends in the meantime is read afterwards, in order. A disconnect is detected and cancels the long poll. hyper
//! is kept for other requests, and for polls that complete within [`INLINE_POLL_TIMEOUT`].

use std::future::{Future, pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Request, Response, Version};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::listener::dispatch_request;
use super::wire::QueueRequest;
use super::{BODY_BYTES_MAX, QueueApi, error};
use leveret_http::time_limits::{ActiveRequest, read_body};
use leveret_http::web::WebStream;

/// The maximum number of bytes read ahead from a waiting client. The rest stays in the socket.
const AHEAD_BYTES_MAX: usize = 4096;

/// Up to this many long polls at a time stay in hyper, each for [`INLINE_POLL_TIMEOUT`]. If messages are available, restarting hyper would
/// cost more than the response itself.
pub const INLINE_POLLS_MAX: usize = 64;
const INLINE_POLL_TIMEOUT: Duration = Duration::from_millis(20);

/// A socket whose reads first return bytes that were read from it earlier.
struct PrefixedStream<S> {
    prefix: Bytes,
    stream: S,
    handoff: Arc<Handoff>,
}

/// State shared between a connection and its request handlers.
#[derive(Default)]
struct Handoff {
    /// A long poll that is ready to be moved out of hyper.
    parked: Mutex<Option<Parked>>,
    /// The long poll's response, which hyper returns for the placeholder request.
    response: Mutex<Option<Response<Body>>>,
    /// No request has arrived since the last long poll's response.
    idle: AtomicBool,
    /// Some output may not have been flushed. TLS buffers data when the client is slow.
    unsent: AtomicBool,
}

/// The reason why hyper can be dropped for now.
enum Pause {
    /// A long poll is waiting for its response.
    Parked(Parked),
    /// The connection is waiting for the next request.
    Idle,
}

impl Handoff {
    fn pause(&self) -> Option<Pause> {
        // Keep hyper until the output is flushed. The poll that continues the write checks again.
        if self.unsent.load(Ordering::Relaxed) {
            return None;
        }
        let parked = self.parked.lock().take().map(Pause::Parked);
        parked.or_else(|| {
            self.idle
                .swap(false, Ordering::Relaxed)
                .then_some(Pause::Idle)
        })
    }
}

/// A pending long poll, with the request details that hyper needs to write its response.
struct Parked {
    response: BoxFuture<'static, Response<Body>>,
    version: Version,
    connection: Option<HeaderValue>,
    /// Keeps the idle limit from ending a long poll.
    _active: ActiveRequest,
}

impl Parked {
    /// Builds the request that replaces the original one when hyper is restarted.
    fn placeholder_request(&self, closing: bool) -> BytesMut {
        let version: &[u8] = match self.version {
            Version::HTTP_10 => b"GET / HTTP/1.0\r\n",
            _ => b"GET / HTTP/1.1\r\n",
        };
        let mut placeholder_request = BytesMut::from(version);
        let close = HeaderValue::from_static("close");
        if let Some(value) = closing.then_some(&close).or(self.connection.as_ref()) {
            placeholder_request.extend_from_slice(b"Connection: ");
            placeholder_request.extend_from_slice(value.as_bytes());
            placeholder_request.extend_from_slice(b"\r\n");
        }
        placeholder_request.extend_from_slice(b"\r\n");
        placeholder_request
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PrefixedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        let count = socket.prefix.len().min(into.remaining());
        into.put_slice(&socket.prefix[..count]);
        socket.prefix.advance(count);
        // Return all available bytes at once, because hyper enlarges its buffer after reading a partial request.
        match Pin::new(&mut socket.stream).poll_read(context, into) {
            Poll::Pending | Poll::Ready(Err(_)) if count > 0 => Poll::Ready(Ok(())),
            read => read,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PrefixedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let socket = self.get_mut();
        socket.handoff.unsent.store(true, Ordering::Relaxed);
        Pin::new(&mut socket.stream).poll_write(context, from)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let socket = self.get_mut();
        socket.handoff.unsent.store(true, Ordering::Relaxed);
        Pin::new(&mut socket.stream).poll_write_vectored(context, from)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        let flushed = Pin::new(&mut socket.stream).poll_flush(context);
        let unsent = flushed.is_pending();
        socket.handoff.unsent.store(unsent, Ordering::Relaxed);
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

impl<S: AsyncRead + Unpin> PrefixedStream<S> {
    /// Reads a few bytes into `ahead`. Returns whether the client is still connected.
    async fn read_ahead(&mut self, ahead: &mut BytesMut) -> bool {
        let mut buffer = [0; 64];
        let count = self.stream.read(&mut buffer).await.unwrap_or_default();
        ahead.extend_from_slice(&buffer[..count]);
        count > 0
    }

    /// Completes when the client disconnects. Anything that it sends is kept in `ahead`.
    async fn disconnected(&mut self, ahead: &mut BytesMut) {
        while ahead.len() < AHEAD_BYTES_MAX {
            if !self.read_ahead(ahead).await {
                return;
            }
        }
        pending().await
    }
}

/// The state of one client's connection.
#[derive(Clone)]
struct ClientConnection {
    queues: Arc<QueueApi>,
    scheme: &'static str,
    peer: SocketAddr,
    handoff: Arc<Handoff>,
}

impl ClientConnection {
    /// Runs hyper until it can be paused. Returns `None` if the connection has ended.
    async fn run_hyper(
        &self,
        socket: PrefixedStream<WebStream>,
    ) -> Option<(PrefixedStream<WebStream>, Pause)> {
        let (client, activity) = (self.clone(), socket.stream.activity());
        let service = service_fn(move |request| {
            client.handoff.idle.store(false, Ordering::Relaxed);
            handle(client.clone(), request, activity.begin_request())
        });
        let connection = http1::Builder::new().serve_connection(TokioIo::new(socket), service);
        let mut connection = Box::new(connection);
        let (mut stopping, mut closing) = (pin!(self.queues.node.supervisor.stopped()), false);
        let pause = poll_fn(|context| {
            // An aborted connection is not an error of the server, so the result is ignored.
            let mut ended = Pin::new(&mut *connection).poll(context).is_ready();
            // Shut down only after the first poll, because hyper closes a connection that has not read anything yet.
            if !closing && stopping.as_mut().poll(context).is_ready() {
                closing = true;
                Pin::new(&mut *connection).graceful_shutdown();
                ended = ended || Pin::new(&mut *connection).poll(context).is_ready();
            }
            match self.handoff.pause() {
                _ if ended => Poll::Ready(None),
                None => Poll::Pending,
                pause => Poll::Ready(pause),
            }
        });
        let pause = pause.await?;
        let http1::Parts { io, read_buf, .. } = connection.into_parts();
        let mut socket = io.into_inner();
        socket.prefix = [&*read_buf, &*socket.prefix].concat().into();
        Some((socket, pause))
    }
}

/// Serves a client until it disconnects or the node stops.
pub async fn serve(
    queues: Arc<QueueApi>,
    stream: WebStream,
    scheme: &'static str,
    peer: SocketAddr,
) {
    let supervisor = queues.node.supervisor.clone();
    let handoff = Arc::new(Handoff::default());
    let mut socket = PrefixedStream {
        prefix: Bytes::new(),
        stream,
        handoff: Arc::clone(&handoff),
    };
    let client = ClientConnection {
        queues,
        scheme,
        peer,
        handoff,
    };
    loop {
        let mut ahead = BytesMut::from(&*std::mem::take(&mut socket.prefix));
        if ahead.is_empty() {
            tokio::select! {
                connected = socket.read_ahead(&mut ahead) => if !connected { return },
                () = supervisor.stopping() => return,
            }
        }
        socket.prefix = ahead.freeze();
        let Some((returned, pause)) = client.run_hyper(socket).await else {
            return;
        };
        socket = returned;
        if let Pause::Parked(mut parked) = pause {
            let mut ahead = BytesMut::from(&*std::mem::take(&mut socket.prefix));
            let response = tokio::select! {
                response = &mut parked.response => response,
                () = socket.disconnected(&mut ahead) => return,
            };
            *client.handoff.response.lock() = Some(response);
            let mut prefix = parked.placeholder_request(supervisor.is_stopping());
            prefix.unsplit(ahead);
            socket.prefix = prefix.freeze();
        }
    }
}

async fn handle(
    client: ClientConnection,
    request: Request<Incoming>,
    active: ActiveRequest,
) -> Result<Response<Body>, !> {
    if let Some(response) = client.handoff.response.lock().take() {
        client.handoff.idle.store(true, Ordering::Relaxed);
        return Ok(response);
    }
    let (parts, body) = request.into_parts();
    let limit = client.queues.services.time_limits().read;
    let body = match read_body(Body::new(body), BODY_BYTES_MAX, limit).await {
        Ok(body) => body,
        Err(error) => {
            let queue_request = QueueRequest::new(parts, Bytes::new(), client.scheme, client.peer);
            return Ok(error::body_error_response(&queue_request, error));
        }
    };
    let (version, connection) = (parts.version, parts.headers.get(CONNECTION).cloned());
    let queue_request = QueueRequest::new(parts, body, client.scheme, client.peer);
    let may_wait = queue_request.may_wait();
    let mut response = dispatch_request(Arc::clone(&client.queues), queue_request);
    if !may_wait {
        return Ok(response.await);
    }
    if let Ok(_permit) = client.queues.inline_polls.try_acquire()
        && let Ok(response) = tokio::time::timeout(INLINE_POLL_TIMEOUT, &mut response).await
    {
        return Ok(response);
    }
    *client.handoff.parked.lock() = Some(Parked {
        response,
        version,
        connection,
        _active: active,
    });
    pending().await
}

#[cfg(test)]
mod test {
    use futures_util::FutureExt;
    use tokio::io::{AsyncWriteExt, BufStream, duplex};

    use super::*;

    #[tokio::test]
    async fn hyper_is_kept_until_all_output_is_flushed() {
        let (near, mut far) = duplex(10);
        let handoff = Arc::new(Handoff::default());
        let mut socket = PrefixedStream {
            prefix: Bytes::new(),
            // Accepts all bytes at once and sends them gradually, as TLS does.
            stream: BufStream::new(near),
            handoff: Arc::clone(&handoff),
        };
        socket.write_all(&[1; 20]).await.unwrap();
        handoff.idle.store(true, Ordering::Relaxed);
        assert!(handoff.pause().is_none());
        assert!(socket.flush().now_or_never().is_none());
        assert!(handoff.pause().is_none());
        let mut got = [0; 20];
        let (flushed, read) = tokio::join!(socket.flush(), far.read_exact(&mut got));
        assert!(flushed.is_ok() && read.is_ok() && got == [1; 20]);
        assert!(matches!(handoff.pause(), Some(Pause::Idle)));
    }
}
