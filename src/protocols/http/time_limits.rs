//! Time limits that keep slow or unresponsive HTTP clients from holding sockets.
//!
//! A connection's [`Activity`] records its reads, writes and requests. The listener closes the connection when [`Activity::expired`]
//! completes. No limit applies here while a handler runs or a streamed response waits for its next chunk, so long polls and event streams
//! are not affected. The limit for handlers is in [`leveret_core::deadline`].

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep_until, timeout_at};

/// A request body gets one more second for each of these, so a large upload on a slow link completes and a trickle does not.
const BODY_BYTES_PER_SECOND_MIN: u64 = 16 * 1024;

/// The time limits of all HTTP listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeLimits {
    /// For a client to send a request's head, and again for its body.
    pub read: Duration,
    /// For a connection between two requests, and for a client that does not read its response.
    pub idle: Duration,
    /// For a request that makes no progress in the broker.
    pub request: Duration,
}

impl Default for TimeLimits {
    fn default() -> Self {
        Self {
            read: Duration::from_secs(30),
            // Longer than the 60 s after which common load balancers and SDKs close idle connections themselves.
            idle: Duration::from_secs(75),
            request: Duration::from_secs(20),
        }
    }
}

#[derive(Debug)]
struct State {
    /// Requests whose handler runs or whose response is being streamed.
    requests: u32,
    /// The time of the first byte of an incomplete request head, or of the accept.
    head_since: Option<Instant>,
    /// The last time a request ended, a write succeeded, or writes began to block.
    active_at: Instant,
    write_blocked: bool,
}

/// The progress of one connection.
#[derive(Debug)]
pub struct Activity {
    limits: TimeLimits,
    state: Mutex<State>,
}

impl Activity {
    /// Starts the clock for the first request of a new connection.
    pub fn new(limits: TimeLimits) -> Arc<Self> {
        let now = Instant::now();
        let state = Mutex::new(State {
            requests: 0,
            head_since: Some(now),
            active_at: now,
            write_blocked: false,
        });
        Arc::new(Self { limits, state })
    }

    /// Records that bytes have arrived.
    pub fn note_read(&self) {
        let mut state = self.state.lock();
        if state.requests == 0 {
            state.head_since.get_or_insert_with(Instant::now);
        }
    }

    /// Records an attempt to write, which `blocked` if the client is not reading.
    pub fn note_write(&self, blocked: bool) {
        let mut state = self.state.lock();
        if !(blocked && state.write_blocked) {
            state.active_at = Instant::now();
        }
        state.write_blocked = blocked;
    }

    /// Records an attempt to flush. Hyper also flushes when it has written nothing, which is not activity.
    pub fn note_flush(&self, blocked: bool) {
        if self.state.lock().write_blocked != blocked {
            self.note_write(blocked);
        }
    }

    /// Records that a request's head is complete. The request lasts until the result is dropped.
    pub fn begin_request(self: &Arc<Self>) -> ActiveRequest {
        let mut state = self.state.lock();
        state.requests += 1;
        state.head_since = None;
        ActiveRequest(Arc::clone(self))
    }

    fn deadline(&self) -> Option<Instant> {
        let state = self.state.lock();
        match state.head_since {
            _ if state.write_blocked => Some(state.active_at + self.limits.idle),
            _ if state.requests > 0 => None,
            Some(since) => Some(since.max(state.active_at) + self.limits.read),
            None => Some(state.active_at + self.limits.idle),
        }
    }

    /// Completes when the client has exceeded a limit.
    pub async fn expired(&self) {
        loop {
            let (deadline, now) = (self.deadline(), Instant::now());
            if deadline.is_some_and(|deadline| deadline <= now) {
                return;
            }
            // No event from now on can set a deadline before this, so events need not wake the task.
            let recheck = now + self.limits.read.min(self.limits.idle);
            sleep_until(deadline.map_or(recheck, |deadline| deadline.min(recheck))).await;
        }
    }
}

/// Marks a connection as serving a request.
#[derive(Debug)]
pub struct ActiveRequest(Arc<Activity>);

impl ActiveRequest {
    /// Lets the request last until a streamed response has ended.
    pub fn until_sent(self, body: Body) -> Body {
        match body.size_hint().exact() {
            Some(_) => body,
            None => Body::new(StreamedBody {
                body,
                _request: self,
            }),
        }
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.requests -= 1;
        state.active_at = Instant::now();
    }
}

struct StreamedBody {
    body: Body,
    _request: ActiveRequest,
}

impl HttpBody for StreamedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The reason why a request body could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyError {
    /// It exceeds the size limit.
    TooLarge,
    /// It arrived too slowly, or the connection broke.
    Incomplete,
}

impl BodyError {
    /// The explanation that clients get for [`Self::Incomplete`].
    pub const INCOMPLETE_TEXT: &str = "The request body did not arrive completely within the time limit (leveret.http.read_timeout).";
}

/// Reads a request body of at most `bytes_max` bytes. The client may not pause for `limit`, nor fall behind the minimum rate by more.
///
/// # Errors
/// [`BodyError`].
pub async fn read_body(
    mut body: Body,
    bytes_max: usize,
    limit: Duration,
) -> Result<Bytes, BodyError> {
    let start = Instant::now();
    // Each part keeps a whole read buffer alive, so only a body of one part is returned without a copy.
    let mut first = Bytes::new();
    let mut joined: Vec<u8> = Vec::new();
    let (mut bytes, mut deadline) = (0, start + limit);
    loop {
        let frame = match next_frame(&mut body, deadline).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(None) if joined.is_empty() => return Ok(first),
            Ok(None) => return Ok(joined.into()),
            Ok(Some(Err(_))) | Err(_) => return Err(BodyError::Incomplete),
        };
        let part = frame.into_data().unwrap_or_default();
        bytes += part.len();
        if bytes > bytes_max {
            return Err(BodyError::TooLarge);
        }
        if bytes == part.len() {
            first = part;
        } else {
            joined.extend_from_slice(&std::mem::take(&mut first));
            joined.extend_from_slice(&part);
        }
        let earned = Duration::from_millis(bytes as u64 * 1000 / BODY_BYTES_PER_SECOND_MIN);
        deadline = Instant::now().min(start + earned) + limit;
    }
}

/// Waits for the next frame of a request body. hyper passes on a frame that has already arrived only after it has polled the handler. So
/// this yields once before it starts a timer, which most requests then do not need.
async fn next_frame(
    body: &mut Body,
    deadline: Instant,
) -> Result<Option<Result<Frame<Bytes>, axum::Error>>, Elapsed> {
    let mut yielded = false;
    let arrived = poll_fn(|context| match Pin::new(&mut *body).poll_frame(context) {
        Poll::Pending if !std::mem::replace(&mut yielded, true) => {
            context.waker().wake_by_ref();
            Poll::Pending
        }
        frame => Poll::Ready(frame),
    });
    match arrived.await {
        Poll::Ready(frame) => Ok(frame),
        Poll::Pending => timeout_at(deadline, body.frame()).await,
    }
}

#[cfg(test)]
mod test {
    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn body_in_several_parts_keeps_no_read_buffer() {
        let buffer = Bytes::from(b"abc".to_vec());
        let parts = (0..3).map(move |at| {
            assert!(at < 2 || buffer.is_unique());
            Ok::<_, std::io::Error>(buffer.slice(at..=at))
        });
        let read = read_body(
            Body::from_stream(stream::iter(parts)),
            3,
            Duration::from_secs(60),
        );
        assert_eq!(read.await, Ok("abc".into()));
    }

    #[tokio::test]
    async fn each_phase_of_a_connection_has_its_own_limit() {
        let limits = TimeLimits::default();
        let activity = Activity::new(limits);
        let active_at = || activity.state.lock().active_at;
        assert_eq!(activity.deadline(), Some(active_at() + limits.read));

        let request = activity.begin_request();
        activity.note_read();
        assert_eq!(activity.deadline(), None, "a long poll");
        let silent = stream::pending::<Result<Bytes, std::io::Error>>();
        let response = request.until_sent(Body::from_stream(silent));
        assert_eq!(activity.deadline(), None, "an event stream");

        activity.note_write(true);
        let blocked_at = active_at();
        activity.note_write(true);
        assert_eq!(activity.deadline(), Some(blocked_at + limits.idle));
        activity.note_write(false);
        assert_eq!(activity.deadline(), None, "a download that progresses");

        drop(response);
        assert_eq!(activity.deadline(), Some(active_at() + limits.idle));
        activity.note_read();
        let head_deadline = activity.deadline().unwrap();
        assert!(head_deadline <= Instant::now() + limits.read);
        activity.note_read();
        assert_eq!(activity.deadline(), Some(head_deadline), "a slow head");
    }

    #[tokio::test]
    async fn a_body_that_trickles_in_is_refused() {
        let trickle = stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            Some((Ok::<_, std::io::Error>(Bytes::from("x")), ()))
        });
        let read = read_body(Body::from_stream(trickle), 1000, Duration::from_millis(50));
        assert_eq!(read.await, Err(BodyError::Incomplete));
    }
}
