//! State that all channels of a connection share: the output buffer, unpolled requests and the logged-in user.

use std::collections::VecDeque;
use std::sync::Arc;

use amq_protocol::protocol::{basic, channel, confirm, connection, exchange, queue, tx};
use bytes::{Bytes, BytesMut};

use super::{ChannelRequest, Request, SessionConfig, Settlement};
use leveret_amqp::oversized::{fits_frame, omit_largest_headers};
use leveret_amqp::{AMQPClass, Method, ProtocolError, ReplyCode, ShortString, encode};
use leveret_base::{ChannelId, Millis, Timestamp};
use leveret_transport::{SessionIo, SocketEnd};

/// The channel of the connection's own methods.
pub(super) const ZERO: ChannelId = ChannelId(0);

/// Maximum number of unpolled requests before the session stops taking input.
const REQUESTS_MAX: usize = 1024;

/// Overhead in bytes charged to a request on top of its body.
const REQUEST_BYTES: usize = 256;

/// How long output may wait without the socket accepting any of it.
const WRITE_TIMEOUT: Millis = Millis(30_000);

/// An error with the class and method IDs of the failed method, or (0, 0) if no method caused it.
pub(super) type Failure = (ProtocolError, (u16, u16));

#[derive(Debug)]
pub(super) struct Core {
    pub config: Arc<SessionConfig>,
    pub io: SessionIo,
    /// The negotiated maximum frame size in bytes; 0 = no limit.
    pub frame_max: u32,
    pub user: String,
    pub impersonator: bool,
    /// The client supports basic.cancel from the broker.
    pub cancel_notify: bool,
    /// Bytes of all channels' backlogs.
    pub backlog_bytes: usize,
    requests: VecDeque<Request>,
    request_bytes: usize,
    /// How many of the requests are publishes.
    publishes: usize,
}

impl Core {
    pub fn new(config: Arc<SessionConfig>) -> Self {
        let mut io = SessionIo {
            // Frames that wait in a channel's backlog are dropped if the client leaves.
            is_settled: true,
            socket_end: SocketEnd::Close,
            ..SessionIo::default()
        };
        io.timers.limit_writes(WRITE_TIMEOUT);
        Self {
            config,
            io,
            frame_max: 0,
            user: String::new(),
            impersonator: false,
            cancel_notify: false,
            backlog_bytes: 0,
            requests: VecDeque::new(),
            request_bytes: 0,
            publishes: 0,
        }
    }

    #[inline]
    pub fn now(&self) -> Timestamp {
        self.io.timers.now()
    }

    pub fn send(&mut self, channel: ChannelId, method: &AMQPClass) {
        encode::method(&mut self.io.output.bytes, channel, method);
    }

    /// Sends the properties and body of a delivered message.
    ///
    /// Headers are omitted only from a message that no AMQP client could have published to this broker. Like RabbitMQ, the broker
    /// otherwise ignores a consumer's smaller `frame_max` for properties, because most clients accept the larger frame.
    #[inline]
    pub fn send_delivered_content(
        &mut self,
        channel: ChannelId,
        properties: &[u8],
        body: &[u8],
        source: Option<&Bytes>,
    ) {
        let visible = leveret_amqp::native::without_section(properties);
        let mut properties = self
            .config
            .stamps
            .on_delivery(&visible, self.io.timers.now());
        if !fits_frame(&properties, self.frame_max)
            && !fits_frame(&properties, self.config.frame_max)
        {
            properties = omit_largest_headers(&properties, self.frame_max)
                .to_vec()
                .into();
        }
        let (output, mut remaining) = (&mut self.io.output, body.len());
        let put_part = |bytes: &mut BytesMut, part: &[u8]| {
            output.large_bodies.put(bytes, part, source, remaining);
            remaining -= part.len();
        };
        encode::content_with(
            &mut output.bytes,
            channel,
            self.frame_max,
            &properties,
            body,
            put_part,
        );
    }

    #[inline]
    pub fn push_request(&mut self, request: Request) {
        self.request_bytes += cost(&request);
        self.publishes += usize::from(is_publish(&request));
        self.requests.push_back(request);
    }

    #[inline]
    pub fn push_channel_request(&mut self, channel: ChannelId, request: ChannelRequest) {
        self.push_request(Request::Channel(channel, request));
    }

    #[inline]
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    #[inline]
    pub fn poll(&mut self) -> Option<Request> {
        let request = self.requests.pop_front()?;
        self.request_bytes -= cost(&request);
        self.publishes -= usize::from(is_publish(&request));
        Some(request)
    }

    /// Queues a settlement. It is added to the last request if that settles on the same channel, so that a burst of acks becomes one
    /// request.
    pub fn settle(&mut self, id: ChannelId, settlement: Settlement) {
        if let Some(Request::Channel(last, ChannelRequest::Settle(list))) = self.requests.back_mut()
            && *last == id
        {
            let before = list.len();
            merge_settlement(list, settlement);
            self.request_bytes += (list.len() - before) * size_of::<Settlement>();
        } else {
            self.push_channel_request(id, ChannelRequest::Settle(vec![settlement]));
        }
    }

    /// Drops a failed channel's unpolled requests, except settlements, which must still apply. Returns whether a dropped request was
    /// awaiting an answer.
    pub fn drop_channel_requests(&mut self, id: ChannelId) -> bool {
        let mut awaited = false;
        let (mut bytes, mut publishes) = (0, 0);
        self.requests.retain(|request| {
            let Request::Channel(channel, channel_request) = request else {
                return true;
            };
            if *channel != id || matches!(channel_request, ChannelRequest::Settle(_)) {
                return true;
            }
            let publish = is_publish(request);
            awaited |= !publish;
            publishes += usize::from(publish);
            bytes += cost(request);
            false
        });
        self.request_bytes -= bytes;
        self.publishes -= publishes;
        awaited
    }

    pub fn shrink_buffers(&mut self) {
        if self.requests.is_empty() {
            self.requests.shrink_to_fit();
        }
    }

    /// Whether any publishes are unpolled. Each of them may still be refused.
    pub fn has_publishes(&self) -> bool {
        self.publishes > 0
    }

    /// Whether another frame may be read.
    pub fn has_room(&self) -> bool {
        let max = self.config.backlog_bytes_max;
        self.requests.len() < REQUESTS_MAX && self.request_bytes <= max && self.backlog_bytes <= max
    }
}

fn is_publish(request: &Request) -> bool {
    matches!(
        request,
        Request::Channel(_, ChannelRequest::Publish(_) | ChannelRequest::Publishes(_))
    )
}

fn cost(request: &Request) -> usize {
    let body = match request {
        Request::Channel(_, ChannelRequest::Publish(publish)) => {
            publish.body.size + publish.properties.0.len()
        }
        Request::Channel(_, ChannelRequest::CheckPublish(publish)) => {
            publish.body.size + publish.properties.0.len()
        }
        Request::Channel(_, ChannelRequest::Publishes(run)) => run.plain.frames.len(),
        Request::Channel(_, ChannelRequest::Settle(list)) => list.len() * size_of::<Settlement>(),
        _ => 0,
    };
    REQUEST_BYTES + body
}

/// The number of most recent runs that a new settlement may merge into. More than one, because a channel's consumers interleave.
const MERGE_WINDOW: usize = 8;

/// Adds a settlement to a list, extending a recent run if the settlement directly follows it.
pub(super) fn merge_settlement(list: &mut Vec<Settlement>, new: Settlement) {
    let recent = list.iter_mut().rev().take(MERGE_WINDOW);
    for run in recent {
        if run.consumer == new.consumer {
            if run.outcome == new.outcome && run.last.checked_add(1) == Some(new.first) {
                run.last = new.last;
                return;
            }
            break;
        }
    }
    list.push(new);
}

/// Converts text to a short string, truncating it to 255 bytes on a character boundary.
pub(super) fn to_short_string(text: &str) -> ShortString {
    ShortString::try_new(&text[..text.floor_char_boundary(255)]).unwrap_or_default()
}

/// Shorthand for [`ProtocolError::new`].
pub(super) fn error(code: ReplyCode, text: impl Into<String>) -> ProtocolError {
    ProtocolError::new(code, text)
}

/// Class and method id.
pub(super) fn class_and_method_ids(method: &Method) -> (u16, u16) {
    match method {
        Method::Publish(_) => (60, 40),
        Method::Qos { .. } => (60, 10),
        Method::Get { .. } => (60, 70),
        Method::Ack { .. } => (60, 80),
        Method::Reject { .. } => (60, 90),
        Method::Nack { .. } => (60, 120),
        Method::Other(class) => (class.get_amqp_class_id(), class.get_amqp_method_id()),
        Method::Unknown {
            class_id,
            method_id,
        } => (*class_id, *method_id),
    }
}

macro_rules! wrap {
    ($($module:ident => $class:ident),*) => {$(
        impl IntoClass for $module::AMQPMethod {
            fn class(self) -> AMQPClass {
                AMQPClass::$class(self)
            }
        }
    )*};
}

/// Any class's method as [`AMQPClass`].
pub(super) trait IntoClass {
    fn class(self) -> AMQPClass;
}

wrap!(basic => Basic, connection => Connection, channel => Channel, exchange => Exchange, queue => Queue, tx => Tx,
    confirm => Confirm);

#[cfg(test)]
mod test {
    use super::*;
    use crate::SettleOutcome::{Ack, Reject};
    use leveret_base::ConsumerId;

    #[test]
    fn consecutive_settlements_merge_when_consumers_are_interleaved() {
        let mut list = Vec::new();
        let one = |consumer, no, outcome| Settlement {
            consumer: ConsumerId(consumer),
            first: no,
            last: no,
            outcome,
        };
        for no in 1..=3 {
            merge_settlement(&mut list, one(1, no, Ack));
            merge_settlement(&mut list, one(2, no + 10, Ack));
        }
        merge_settlement(&mut list, one(1, 4, Reject));
        merge_settlement(&mut list, one(1, 5, Ack));
        let runs: Vec<_> = list
            .iter()
            .map(|s| (s.consumer.0, s.first, s.last))
            .collect();
        assert_eq!(runs, [(1, 1, 3), (2, 11, 13), (1, 4, 4), (1, 5, 5)]);
    }
}
