//! The socket of a remote endpoint: frames in both directions, heartbeats, and an orderly close when it is dropped.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, connection};
use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Interval, MissedTickBehavior};

use leveret_amqp::{DeliverMethod, Frame, FrameDecoder, encode};
use leveret_base::ChannelId;
use leveret_net::tls::{CertificateRefused, TlsClientOptions};
use leveret_runtime::Supervisor;

use super::{CONNECTION, methods};
use crate::EndpointError;

/// The maximum frame size in bytes. A message's properties must fit into one frame, so this is RabbitMQ's default.
pub(super) const FRAME_MAX: u32 = 128 * 1024;
const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;
/// Heartbeats are sent twice in each interval. The peer counts as lost after two silent intervals.
const SILENT_TICKS_MAX: u32 = 4;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

/// A frame from the broker.
pub(super) enum Incoming {
    Deliver(DeliverMethod),
    Frame(Frame),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Opening,
    Open,
    /// A close was acknowledged, by either side.
    Closed,
}

pub(super) struct Socket {
    pub output: BytesMut,
    stream: Box<dyn Stream>,
    input: BytesMut,
    /// The size of the next read buffer. It grows under load, so that an idle link needs little memory.
    read_bytes: usize,
    decoder: FrameDecoder,
    frame_max: u32,
    heartbeats: Option<Interval>,
    silent_ticks: u32,
    state: State,
    supervisor: Supervisor,
}

/// Adds the remedy to the error about an unknown CA.
fn handshake_error(error: std::io::Error) -> EndpointError {
    if CertificateRefused::find(&error).is_some_and(|refused| refused.unknown_issuer) {
        return EndpointError::Connection(format!(
            "{error}; give the CA in the URI's cacertfile, or in amqp_client.ssl_options.cacertfile"
        ));
    }
    error.into()
}

impl Socket {
    pub async fn connect(
        supervisor: &Supervisor,
        (host, port): &(String, u16),
        tls: Option<&TlsClientOptions>,
    ) -> Result<Self, EndpointError> {
        let stream = TcpStream::connect((host.as_str(), *port)).await?;
        stream.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(tls.connect(host, stream).await.map_err(handshake_error)?),
            None => Box::new(stream),
        };
        Ok(Self {
            output: BytesMut::new(),
            stream,
            input: BytesMut::new(),
            read_bytes: READ_BYTES_MIN,
            decoder: FrameDecoder::new(FRAME_MAX),
            frame_max: FRAME_MAX,
            heartbeats: None,
            silent_ticks: 0,
            state: State::Opening,
            supervisor: supervisor.clone(),
        })
    }

    pub fn tune(&mut self, frame_max: u32, heartbeat_s: u16) {
        (self.frame_max, self.state) = (frame_max, State::Open);
        // RabbitMQ does not split a content header that exceeds the frame size, so larger frames are accepted.
        self.decoder.set_frame_max(16 * FRAME_MAX);
        self.heartbeats = (heartbeat_s > 0).then(|| {
            let mut ticks = tokio::time::interval(Duration::from_secs(heartbeat_s.into()) / 2);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
    }

    pub fn frame_max(&self) -> u32 {
        self.frame_max
    }

    pub fn send(&mut self, channel: ChannelId, method: &AMQPClass) {
        encode::method(&mut self.output, channel, method);
    }

    pub fn acknowledge_close(&mut self) {
        self.send(
            CONNECTION,
            &AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {})),
        );
        self.mark_closed();
    }

    pub fn mark_closed(&mut self) {
        self.state = State::Closed;
    }

    /// Returns the next frame.
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Incoming, EndpointError>> {
        loop {
            if let Some(method) = self.decoder.take_deliver(&mut self.input) {
                return Poll::Ready(Ok(Incoming::Deliver(method)));
            }
            match self.decoder.decode(&mut self.input) {
                Ok(Some(frame)) => return Poll::Ready(Ok(Incoming::Frame(frame))),
                Ok(None) => {}
                Err(_) => {
                    return Poll::Ready(Err(EndpointError::Connection(
                        "it sent bytes that are not an AMQP frame".to_owned(),
                    )));
                }
            }
            if self.input.capacity() - self.input.len() < READ_BYTES_MIN / 4 {
                self.input.reserve(self.read_bytes);
            }
            let room = self.input.capacity() - self.input.len();
            let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))?;
            if read == 0 {
                return Poll::Ready(Err(EndpointError::Connection(
                    "the connection was closed".to_owned(),
                )));
            }
            self.silent_ticks = 0;
            self.read_bytes = if read == room {
                self.read_bytes * 2
            } else {
                read * 2
            }
            .clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        }
    }

    /// Completes when all output has been written.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), EndpointError>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))? {
                0 => {
                    return Poll::Ready(Err(
                        std::io::Error::from(std::io::ErrorKind::WriteZero).into()
                    ));
                }
                written => self.output.advance(written),
            }
        }
        Pin::new(&mut self.stream)
            .poll_flush(cx)
            .map_err(Into::into)
    }

    /// Sends the heartbeats that are due. The peer's silence counts only while the endpoint `is_reading`.
    pub fn poll_heartbeats(
        &mut self,
        cx: &mut Context<'_>,
        is_reading: bool,
    ) -> Result<(), EndpointError> {
        while self
            .heartbeats
            .as_mut()
            .is_some_and(|ticks| ticks.poll_tick(cx).is_ready())
        {
            self.silent_ticks += u32::from(is_reading);
            if self.output.is_empty() {
                encode::heartbeat(&mut self.output);
            }
        }
        match self.silent_ticks > SILENT_TICKS_MAX {
            true => Err(EndpointError::Connection(
                "the broker has missed its heartbeats".to_owned(),
            )),
            false => Ok(()),
        }
    }
}

impl Drop for Socket {
    /// Sends the remaining output in the background. Without their acks, messages would be forwarded again.
    fn drop(&mut self) {
        if self.state == State::Open {
            self.send(CONNECTION, &methods::close());
        }
        if self.output.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (mut stream, output) = (
            std::mem::replace(&mut self.stream, Box::new(tokio::io::empty())),
            self.output.split(),
        );
        let close = async move {
            stream.write_all(&output).await?;
            stream.flush().await?;
            // Closing with unread input would reset the connection, and the broker might discard the output.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        self.supervisor.spawn("endpoint close", async {
            drop(tokio::time::timeout(CLOSE_TIMEOUT, close).await)
        });
    }
}
