//! The socket of an AMQP 0-9-1 connection: frames in both directions, and `connection.close` when it is dropped.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use bytes::BytesMut;

use leveret_amqp::{DeliverMethod, Frame, FrameDecoder, encode};
use leveret_base::ChannelId;

use super::{CONNECTION, methods};
use crate::EndpointError;
use crate::stream::BrokerStream;

/// The maximum frame size in bytes. A message's properties must fit into one frame, so this is RabbitMQ's default.
pub(super) const FRAME_MAX: u32 = 128 * 1024;

/// A frame from the broker.
pub(super) enum Incoming {
    Deliver(ChannelId, DeliverMethod),
    Frame(Frame),
}

impl Incoming {
    pub fn channel(&self) -> ChannelId {
        let (Self::Deliver(channel, _)
        | Self::Frame(
            Frame::Method { channel, .. }
            | Frame::Header { channel, .. }
            | Frame::Body { channel, .. }
            | Frame::Heartbeat { channel },
        )) = self;
        *channel
    }
}

pub(super) struct Socket {
    stream: BrokerStream,
    decoder: FrameDecoder,
    /// Whether the connection is tuned, and neither side has acknowledged a close.
    is_open: bool,
}

impl Socket {
    pub fn new(stream: BrokerStream) -> Self {
        Self {
            stream,
            decoder: FrameDecoder::new(FRAME_MAX),
            is_open: false,
        }
    }

    pub fn tune(&mut self, heartbeat_s: u16) {
        self.is_open = true;
        // RabbitMQ does not split a content header that exceeds the frame size, so larger frames are accepted.
        self.decoder.set_frame_max(16 * FRAME_MAX);
        let interval = Duration::from_secs(heartbeat_s.into());
        self.stream.set_heartbeats(interval / 2, interval * 2);
    }

    pub fn output(&mut self) -> &mut BytesMut {
        &mut self.stream.output
    }

    pub fn send(&mut self, channel: ChannelId, method: &AMQPClass) {
        encode::method(self.output(), channel, method);
    }

    pub fn acknowledge_close(&mut self) {
        self.send(CONNECTION, &methods::close_ok());
        self.mark_closed();
    }

    pub fn mark_closed(&mut self) {
        self.is_open = false;
    }

    /// Returns the next frame.
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Incoming, EndpointError>> {
        loop {
            let input = &mut self.stream.input;
            if let Some(&[_, high, low]) = input.first_chunk()
                && let Some(method) = self.decoder.take_deliver(input)
            {
                return Poll::Ready(Ok(Incoming::Deliver(
                    ChannelId(u16::from_be_bytes([high, low])),
                    method,
                )));
            }
            let invalid = |_| {
                EndpointError::Connection("it sent bytes that are not an AMQP frame".to_owned())
            };
            if let Some(frame) = self.decoder.decode(input).map_err(invalid)? {
                return Poll::Ready(Ok(Incoming::Frame(frame)));
            }
            ready!(self.stream.poll_read(cx))?;
        }
    }

    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), EndpointError>> {
        self.stream.poll_flush(cx)
    }

    pub fn poll_heartbeats(
        &mut self,
        cx: &mut Context<'_>,
        is_reading: bool,
    ) -> Result<(), EndpointError> {
        self.stream
            .poll_heartbeats(cx, is_reading, encode::heartbeat)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.is_open {
            self.send(CONNECTION, &methods::close());
        }
    }
}
