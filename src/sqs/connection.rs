//! One client's connection, which costs little while its client waits for messages.
//!
//! Need: ten thousand long polls at once. Shape: hyper reads requests and writes answers, with 16 KiB of buffers for each connection,
//! and is there only while something is read or written. Whoever waits for messages is taken out of it: the request is in hand,
//! nothing is left to write, and the socket is kept. When the answer is there, hyper begins anew with a short request in the place
//! of the one it had read, and is given that answer for it; then it goes until the client asks again.
//! Invariants: what the client sends meanwhile is read afterwards, in order. A client that leaves is noticed, and its wait dropped.
//! Limits: hyper stays with a client that asks for other things, or has its messages within [`STAY`].

use std::convert::Infallible;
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

use super::listener::answer;
use super::wire::QueueRequest;
use super::{BODY_BYTES_MAX, Queues, error};
use leveret_http::time_limits::{ActiveRequest, read_body};
use leveret_http::web::WebStream;

/// What a client that waits may send ahead; more stays in its socket.
const AHEAD_BYTES_MAX: usize = 4096;

/// So many requests for messages stay in hyper at a time, each for so long: where messages are there, beginning anew would cost more
/// than the answer.
pub const STAYING_MAX: usize = 64;
const STAY: Duration = Duration::from_millis(20);

/// The socket, behind what was read of it before.
struct Line<S> {
    before: Bytes,
    stream: S,
    desk: Arc<Desk>,
}

/// What passes between a connection and its requests.
#[derive(Default)]
struct Desk {
    /// Who waits, to be taken out of hyper.
    waiting: Mutex<Option<Waiting>>,
    /// What hyper is to answer to the request that stands for the one that waited.
    answer: Mutex<Option<Response<Body>>>,
    /// Nothing was asked since the last answer to one who waited.
    idle: AtomicBool,
    /// Something was written that is not known to have gone out: TLS keeps a part to itself when the client is slow.
    unsent: AtomicBool,
}

/// Why hyper is not needed for a while.
enum Pause {
    /// Until there is an answer.
    Waiting(Waiting),
    /// Until there is a request.
    Idle,
}

impl Desk {
    fn pause(&self) -> Option<Pause> {
        // Else the poll that goes on sending comes here again.
        if self.unsent.load(Ordering::Relaxed) {
            return None;
        }
        let waiting = self.waiting.lock().take().map(Pause::Waiting);
        waiting.or_else(|| {
            self.idle
                .swap(false, Ordering::Relaxed)
                .then_some(Pause::Idle)
        })
    }
}

/// A request under way, and what hyper must know of it.
struct Waiting {
    answer: BoxFuture<'static, Response<Body>>,
    version: Version,
    connection: Option<HeaderValue>,
    /// Keeps the idle limit from ending a long poll.
    _active: ActiveRequest,
}

impl Waiting {
    /// Stands for the request when hyper begins anew.
    fn head(&self, last: bool) -> BytesMut {
        let version: &[u8] = match self.version {
            Version::HTTP_10 => b"GET / HTTP/1.0\r\n",
            _ => b"GET / HTTP/1.1\r\n",
        };
        let mut head = BytesMut::from(version);
        let close = HeaderValue::from_static("close");
        if let Some(value) = last.then_some(&close).or(self.connection.as_ref()) {
            head.extend_from_slice(b"Connection: ");
            head.extend_from_slice(value.as_bytes());
            head.extend_from_slice(b"\r\n");
        }
        head.extend_from_slice(b"\r\n");
        head
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Line<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let line = self.get_mut();
        let some = line.before.len().min(into.remaining());
        into.put_slice(&line.before[..some]);
        line.before.advance(some);
        // All that there is at once: hyper takes a larger buffer when it has read a part of a request.
        match Pin::new(&mut line.stream).poll_read(context, into) {
            Poll::Pending | Poll::Ready(Err(_)) if some > 0 => Poll::Ready(Ok(())),
            read => read,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Line<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let line = self.get_mut();
        line.desk.unsent.store(true, Ordering::Relaxed);
        Pin::new(&mut line.stream).poll_write(context, from)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let line = self.get_mut();
        line.desk.unsent.store(true, Ordering::Relaxed);
        Pin::new(&mut line.stream).poll_write_vectored(context, from)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let line = self.get_mut();
        let flushed = Pin::new(&mut line.stream).poll_flush(context);
        let unsent = flushed.is_pending();
        line.desk.unsent.store(unsent, Ordering::Relaxed);
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

impl<S: AsyncRead + Unpin> Line<S> {
    /// Reads a little; whether the client is still there.
    async fn more(&mut self, ahead: &mut BytesMut) -> bool {
        let mut some = [0; 64];
        let count = self.stream.read(&mut some).await.unwrap_or_default();
        ahead.extend_from_slice(&some[..count]);
        count > 0
    }

    /// Completes when the client has left. What it sends is kept.
    async fn left(&mut self, ahead: &mut BytesMut) {
        while ahead.len() < AHEAD_BYTES_MAX {
            if !self.more(ahead).await {
                return;
            }
        }
        pending().await
    }
}

/// Who a connection is with.
struct Caller {
    queues: Arc<Queues>,
    scheme: &'static str,
    peer: SocketAddr,
    desk: Arc<Desk>,
}

impl Caller {
    /// Lets hyper read and write until it is not needed for a while, or the connection is over.
    async fn converse(&self, line: Line<WebStream>) -> Option<(Line<WebStream>, Pause)> {
        let (queues, desk) = (Arc::clone(&self.queues), Arc::clone(&self.desk));
        let (scheme, peer, activity) = (self.scheme, self.peer, line.stream.activity());
        let service = service_fn(move |request| {
            desk.idle.store(false, Ordering::Relaxed);
            handle(
                Arc::clone(&queues),
                Arc::clone(&desk),
                scheme,
                peer,
                request,
                activity.begin_request(),
            )
        });
        let connection = http1::Builder::new().serve_connection(TokioIo::new(line), service);
        let mut connection = Box::new(connection);
        let (mut stopping, mut last) = (pin!(self.queues.node.supervisor.stopped()), false);
        let pause = poll_fn(|context| {
            // A client that breaks off is nobody's fault.
            let mut ended = Pin::new(&mut *connection).poll(context).is_ready();
            // Not before the first poll: hyper would end what has not read anything yet.
            if !last && stopping.as_mut().poll(context).is_ready() {
                last = true;
                Pin::new(&mut *connection).graceful_shutdown();
                ended = ended || Pin::new(&mut *connection).poll(context).is_ready();
            }
            match self.desk.pause() {
                _ if ended => Poll::Ready(None),
                None => Poll::Pending,
                pause => Poll::Ready(pause),
            }
        });
        let pause = pause.await?;
        let http1::Parts { io, read_buf, .. } = connection.into_parts();
        let mut line = io.into_inner();
        line.before = [&*read_buf, &*line.before].concat().into();
        Some((line, pause))
    }
}

/// Serves a client until it leaves, or the node stops.
pub async fn serve(queues: Arc<Queues>, stream: WebStream, scheme: &'static str, peer: SocketAddr) {
    let supervisor = queues.node.supervisor.clone();
    let desk = Arc::new(Desk::default());
    let mut line = Line {
        before: Bytes::new(),
        stream,
        desk: Arc::clone(&desk),
    };
    let client = Caller {
        queues,
        scheme,
        peer,
        desk,
    };
    loop {
        let mut ahead = BytesMut::from(&*std::mem::take(&mut line.before));
        if ahead.is_empty() {
            tokio::select! {
                there = line.more(&mut ahead) => if !there { return },
                () = supervisor.stopping() => return,
            }
        }
        line.before = ahead.freeze();
        let Some((same, pause)) = client.converse(line).await else {
            return;
        };
        line = same;
        if let Pause::Waiting(mut waiting) = pause {
            let mut ahead = BytesMut::from(&*std::mem::take(&mut line.before));
            let answer = tokio::select! {
                answer = &mut waiting.answer => answer,
                () = line.left(&mut ahead) => return,
            };
            *client.desk.answer.lock() = Some(answer);
            let mut before = waiting.head(supervisor.is_stopping());
            before.unsplit(ahead);
            line.before = before.freeze();
        }
    }
}

async fn handle(
    queues: Arc<Queues>,
    desk: Arc<Desk>,
    scheme: &'static str,
    peer: SocketAddr,
    request: Request<Incoming>,
    active: ActiveRequest,
) -> Result<Response<Body>, Infallible> {
    if let Some(answer) = desk.answer.lock().take() {
        desk.idle.store(true, Ordering::Relaxed);
        return Ok(answer);
    }
    let (parts, body) = request.into_parts();
    let limit = queues.api.time_limits().read;
    let body = match read_body(Body::new(body), BODY_BYTES_MAX, limit).await {
        Ok(body) => body,
        Err(error) => {
            let asked = QueueRequest::new(parts, Default::default(), scheme, peer);
            return Ok(error::unreadable(&asked, error));
        }
    };
    let (version, connection) = (parts.version, parts.headers.get(CONNECTION).cloned());
    let asked = QueueRequest::new(parts, body, scheme, peer);
    let waits = asked.may_wait();
    let mut answer = answer(Arc::clone(&queues), asked);
    if !waits {
        return Ok(answer.await);
    }
    if let Ok(_place) = queues.staying.try_acquire()
        && let Ok(answer) = tokio::time::timeout(STAY, &mut answer).await
    {
        return Ok(answer);
    }
    *desk.waiting.lock() = Some(Waiting {
        answer,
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
    async fn hyper_stays_until_all_has_gone_out() {
        let (near, mut far) = duplex(10);
        let desk = Arc::new(Desk::default());
        let mut line = Line {
            before: Bytes::new(),
            // Takes all at once, and sends it bit by bit.
            stream: BufStream::new(near),
            desk: Arc::clone(&desk),
        };
        line.write_all(&[1; 20]).await.unwrap();
        desk.idle.store(true, Ordering::Relaxed);
        assert!(desk.pause().is_none());
        assert!(line.flush().now_or_never().is_none());
        assert!(desk.pause().is_none());
        let mut got = [0; 20];
        let (flushed, read) = tokio::join!(line.flush(), far.read_exact(&mut got));
        assert!(flushed.is_ok() && read.is_ok() && got == [1; 20]);
        assert!(matches!(desk.pause(), Some(Pause::Idle)));
    }
}
