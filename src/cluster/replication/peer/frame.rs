//! gRPC message framing on an HTTP/2 body: one flag byte, a four-byte length, and the message.
//!
//! tonic's codec copies each message into a growing buffer. Framing here lets a payload of several megabytes go to the socket without a
//! copy, and arrive in a buffer of the right size. Connections, flow control and TLS are left to tonic. A message longer than
//! [`MESSAGE_BYTES_MAX`] fails the stream.
//!
//! The reader of a message that arrives slowly records its progress. Its sender learns of that through [progress reports](with_reports).

use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use http_body::Frame as BodyFrame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use leveret_raft::{PeerFrame, TransitProgress};

/// The maximum message size. It fits a snapshot chunk, or an entry with a full batch plus one message of the maximum size.
pub const MESSAGE_BYTES_MAX: usize = 640 * 1024 * 1024;
const PREFIX_BYTES: usize = 5;
/// A first part up to this size shares its HTTP/2 frame with the prefix.
const JOIN_MAX: usize = 4096;
/// The progress of a message is recorded at most this often, and never if it arrives within this time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

static MESSAGES_SENT: AtomicU64 = AtomicU64::new(0);

/// Returns the number of requests, responses and stream messages that this process has sent to other nodes.
pub fn messages_sent() -> u64 {
    MESSAGES_SENT.load(Ordering::Relaxed)
}

/// The chunks of one message.
fn chunks(message: PeerFrame) -> Vec<Bytes> {
    let len: usize = message.iter().map(Bytes::len).sum();
    let mut parts = message.into_iter();
    let mut head = BytesMut::with_capacity(PREFIX_BYTES + 256);
    head.put_u8(0);
    head.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    let mut chunks = Vec::with_capacity(3);
    match parts.next() {
        Some(first) if first.len() <= JOIN_MAX => {
            head.put_slice(&first);
            chunks.push(head.freeze());
        }
        first => {
            chunks.push(head.freeze());
            chunks.extend(first);
        }
    }
    chunks.extend(parts.filter(|part| !part.is_empty()));
    chunks
}

/// Builds an HTTP body from a stream of messages.
pub fn body<E>(messages: impl Stream<Item = Result<PeerFrame, E>> + Send + 'static) -> Body
where
    E: Into<Status> + Send + 'static,
{
    let frames = messages.flat_map(|message| {
        MESSAGES_SENT.fetch_add(u64::from(message.is_ok()), Ordering::Relaxed);
        let frames: Vec<Result<BodyFrame<Bytes>, Status>> = match message {
            Ok(message) => chunks(message)
                .into_iter()
                .map(|chunk| Ok(BodyFrame::data(chunk)))
                .collect(),
            Err(error) => vec![Err(error.into())],
        };
        futures_util::stream::iter(frames)
    });
    Body::new(StreamBody::new(frames))
}

/// Adds a progress report, which is an empty message, to `responses` for each item of `progress`. Ends when `responses` does.
pub fn with_reports(
    responses: impl Stream<Item = Result<PeerFrame, Status>> + Send,
    progress: impl Stream<Item = ()> + Send,
) -> impl Stream<Item = Result<PeerFrame, Status>> + Send {
    let (mut responses, mut progress) = (Box::pin(responses), Box::pin(progress.fuse()));
    futures_util::stream::poll_fn(move |context| match responses.poll_next_unpin(context) {
        Poll::Pending if progress.poll_next_unpin(context) == Poll::Ready(Some(())) => {
            Poll::Ready(Some(Ok(PeerFrame::new())))
        }
        response => response,
    })
}

/// A reader of the gRPC messages in an HTTP body.
pub struct Messages {
    body: Body,
    chunk: Bytes,
    progress: Option<TransitProgress>,
}

impl Messages {
    /// Reads `body`.
    pub fn new(body: Body) -> Self {
        Self {
            body,
            chunk: Bytes::new(),
            progress: None,
        }
    }

    /// Records in `progress` that a message is arriving slowly.
    #[must_use]
    pub fn recording(mut self, progress: &TransitProgress) -> Self {
        self.progress = Some(progress.clone());
        self
    }

    /// The next message; `None` at the end of the body.
    ///
    /// # Errors
    /// The stream broke, or a message is too long or cut off.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let mut prefix = [0; PREFIX_BYTES];
        let mut filled = 0;
        while filled < PREFIX_BYTES {
            if self.chunk.is_empty() && !self.fill().await? {
                return match filled {
                    0 => Ok(None),
                    _ => Err(truncated_error()),
                };
            }
            let take = (PREFIX_BYTES - filled).min(self.chunk.len());
            prefix[filled..filled + take].copy_from_slice(&self.chunk.split_to(take));
            filled += take;
        }
        let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        if prefix[0] != 0 || len > MESSAGE_BYTES_MAX {
            return Err(Status::resource_exhausted("message too long or compressed"));
        }
        // Limit the initial allocation, so that memory grows with the bytes received and not with the announced length.
        let mut message = Vec::with_capacity(len.min(4 << 20));
        let mut waiting_since = None;
        while message.len() < len {
            if self.chunk.is_empty() {
                let since = *waiting_since.get_or_insert_with(Instant::now);
                if !self.fill().await? {
                    return Err(truncated_error());
                }
                if let Some(progress) = &self.progress
                    && since.elapsed() >= PROGRESS_INTERVAL
                {
                    progress.record();
                    waiting_since = None;
                }
            }
            let take = (len - message.len()).min(self.chunk.len());
            message.extend_from_slice(&self.chunk.split_to(take));
        }
        Ok(Some(message))
    }

    /// Reads the next chunk of the body. Returns false at its end.
    async fn fill(&mut self) -> Result<bool, Status> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame?;
            match frame.into_data() {
                Ok(data) if !data.is_empty() => {
                    self.chunk = data;
                    return Ok(true);
                }
                Ok(_) => {}
                Err(frame) => {
                    if let Ok(trailers) = frame.into_trailers() {
                        return check_grpc_status(&trailers).map(|()| false);
                    }
                }
            }
        }
        Ok(false)
    }

    /// The messages as a stream of frozen bytes; it ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Bytes, Status>> + Send {
        futures_util::stream::unfold(Some(self), |messages| async move {
            let mut messages = messages?;
            match messages.next().await {
                Ok(Some(message)) => Some((Ok(message.into()), Some(messages))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
    }
}

fn truncated_error() -> Status {
    Status::data_loss("the stream ended inside a message")
}

/// Returns the error in a `grpc-status` header or trailer. A missing status counts as success.
pub fn check_grpc_status(headers: &http::HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != tonic::Code::Ok => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn sent(messages: Vec<PeerFrame>) -> Messages {
        let stream = futures_util::stream::iter(messages.into_iter().map(Ok::<_, Status>));
        Messages::new(body(stream))
    }

    #[tokio::test]
    async fn messages_arrive_as_they_were_sent() {
        let big = Bytes::from(vec![7; 3 << 20]);
        let mut messages = sent(vec![
            vec![Bytes::from_static(b"head"), big.clone(), Bytes::new()],
            vec![],
            vec![big.clone()],
        ]);
        let first = messages.next().await.unwrap().unwrap();
        assert_eq!(&first[..4], b"head");
        assert_eq!(first[4..], big[..]);
        assert!(messages.next().await.unwrap().unwrap().is_empty());
        assert_eq!(messages.next().await.unwrap().unwrap(), big);
        assert!(messages.next().await.unwrap().is_none());
    }

    /// Returns the number of progress reports for a message of ten parts, each of which takes `delay` to arrive.
    async fn reports(delay: Duration) -> usize {
        let parts = futures_util::stream::iter(chunks(vec![Bytes::from_static(b"part"); 11]));
        let parts = parts.then(move |part| async move {
            tokio::time::sleep(delay).await;
            Ok::<_, !>(BodyFrame::data(part))
        });
        let progress = TransitProgress::default();
        let messages = Messages::new(Body::new(StreamBody::new(parts))).recording(&progress);
        let echoes = messages.into_stream().map(|message| Ok(vec![message?]));
        let responses = Messages::new(body(with_reports(echoes, progress.changes())));
        let lengths = responses.into_stream().map(|one| one.unwrap().len());
        let lengths: Vec<_> = lengths
            .filter(|len| std::future::ready(*len != 44))
            .collect()
            .await;
        assert!(lengths.iter().all(|len| *len == 0));
        lengths.len()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_message_causes_progress_reports() {
        assert_eq!(reports(PROGRESS_INTERVAL / 20).await, 0);
        // The response replaces the report of the last part.
        assert_eq!(reports(PROGRESS_INTERVAL * 4).await, 9);
    }

    #[tokio::test]
    async fn any_chunking_gives_the_same_messages_and_a_truncated_message_is_an_error() {
        let encoded: Vec<u8> = chunks(vec![
            Bytes::from_static(b"abc"),
            Bytes::from_static(b"defg"),
        ])
        .concat();
        for cut in 0..encoded.len() {
            for end in cut..=encoded.len() {
                let parts = [&encoded[..cut], &encoded[cut..end]];
                let frames: Vec<Result<_, !>> = parts
                    .iter()
                    .map(|part| Ok(BodyFrame::data(Bytes::copy_from_slice(part))))
                    .collect();
                let body = Body::new(StreamBody::new(futures_util::stream::iter(frames)));
                let mut messages = Messages::new(body);
                match messages.next().await {
                    Ok(Some(message)) => {
                        assert_eq!((&message[..], end), (&b"abcdefg"[..], encoded.len()))
                    }
                    Ok(None) => assert_eq!(end, 0),
                    Err(_) => assert!(end > 0 && end < encoded.len()),
                }
            }
        }
    }
}
