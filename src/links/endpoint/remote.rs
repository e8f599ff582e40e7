//! An endpoint on another broker: an AMQP 0-9-1 client with one channel for messages, and one for requests that may fail.
//!
//! Requests are written without waiting for earlier answers. `socket` moves the bytes, `handshake` opens the connection, and `methods`
//! converts requests and answers. On a [`shared`] connection, an endpoint has only the channel for messages.

mod handshake;
mod methods;
mod shared;
mod socket;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, connection};
use bytes::{Bytes, BytesMut};

use leveret_amqp::oversized::{fits_frame, omit_largest_headers};
use leveret_amqp::value::as_text;
use leveret_amqp::{AMQPValue, DeliverMethod, Frame, Method, RawProperties, encode};
use leveret_base::ChannelId;
use leveret_client::{ChannelAnswer, ChannelRequest};
use leveret_core::Broker;
use leveret_core::Publication;

use self::handshake::Negotiated;
use self::shared::SharedChannel;
pub use self::shared::SharedConnection;
use self::socket::{Incoming, Socket};
use super::inbox::Inbox;
use super::{BrokerUri, Delivery, EndpointError, Outgoing, PublishOutcome, Settle};

const CONNECTION: ChannelId = ChannelId(0);
const REQUESTS: ChannelId = ChannelId(2);

/// The way of an endpoint's frames.
enum Wire {
    Own(Socket),
    Shared(SharedChannel),
}

impl Wire {
    fn output(&mut self) -> &mut BytesMut {
        match self {
            Self::Own(socket) => socket.output(),
            Self::Shared(channel) => &mut channel.output,
        }
    }

    fn send(&mut self, channel: ChannelId, method: &AMQPClass) {
        encode::method(self.output(), channel, method);
    }

    fn mark_closed(&mut self) {
        if let Self::Own(socket) = self {
            socket.mark_closed();
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Incoming, EndpointError>> {
        match self {
            Self::Own(socket) => socket.poll_frame(cx),
            Self::Shared(channel) => channel.poll_frame(cx),
        }
    }

    /// Completes when all output has been written, with any heartbeat that is due.
    fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        is_reading: bool,
    ) -> Poll<Result<(), EndpointError>> {
        match self {
            Self::Own(socket) => {
                socket.poll_heartbeats(cx, is_reading)?;
                socket.poll_flush(cx)
            }
            Self::Shared(channel) => channel.poll_flush(cx).map(Ok),
        }
    }
}

/// A request that was sent.
struct PendingRequest {
    channel: ChannelId,
    /// Whether the endpoint's user receives the answer.
    is_reported: bool,
    answer: Option<Result<ChannelAnswer, EndpointError>>,
}

/// A message whose content is arriving.
struct PartialMessage {
    /// `None` for a returned message, whose content is discarded.
    method: Option<DeliverMethod>,
    properties: RawProperties,
    size: u64,
    body: BytesMut,
}

/// A connection to another broker. [`super::Endpoint`] documents its methods.
pub(super) struct RemoteEndpoint {
    pub inbox: Inbox,
    pub single_channel: bool,
    pub bind_no_wait: bool,
    /// Whether the next request must be answered after the earlier deliveries.
    pub follows_deliveries: bool,
    wire: Wire,
    negotiated: Negotiated,
    /// The channel for messages.
    channel: ChannelId,
    pending: VecDeque<PendingRequest>,
    has_request_channel: bool,
    partial: Option<PartialMessage>,
    /// The number, exchange and routing key of each unconfirmed mandatory publish.
    mandatory: VecDeque<(u64, Bytes, Bytes)>,
    pub has_unsent: bool,
}

fn refusal(code: u16, text: &str) -> EndpointError {
    EndpointError::Refused {
        code,
        text: text.to_owned(),
    }
}

impl RemoteEndpoint {
    pub async fn open(node: &Broker, uri: &BrokerUri, name: &str) -> Result<Self, EndpointError> {
        let (socket, negotiated) = handshake::connect(node, uri, name).await?;
        Ok(Self::new(ChannelId(1), Wire::Own(socket), negotiated))
    }

    pub async fn open_on(
        node: &Broker,
        connection: &SharedConnection,
    ) -> Result<Self, EndpointError> {
        let open = connection.connect(node).await?;
        let channel = open.reserve_channel().await?;
        let mut endpoint = Self::new(channel.id, Wire::Shared(channel), open.negotiated);
        endpoint.inbox.body_frames = Some(open.body_frames);
        (endpoint.inbox.blocked, endpoint.single_channel) = (open.blocked, true);
        Ok(endpoint)
    }

    fn new(channel: ChannelId, wire: Wire, negotiated: Negotiated) -> Self {
        Self {
            wire,
            negotiated,
            channel,
            inbox: Inbox::default(),
            single_channel: false,
            bind_no_wait: false,
            follows_deliveries: false,
            pending: VecDeque::new(),
            has_request_channel: false,
            partial: None,
            mandatory: VecDeque::new(),
            has_unsent: false,
        }
    }

    pub fn frame_max(&self) -> u32 {
        self.negotiated.frame_max
    }

    fn server_property(&self, name: &str) -> Option<&AMQPValue> {
        self.negotiated.server_properties.inner().get(name)
    }

    pub fn cluster_name(&self) -> &str {
        let name = self.server_property("cluster_name");
        name.and_then(as_text).unwrap_or("unknown")
    }

    pub fn has_capability(&self, name: &str) -> bool {
        let capabilities = self
            .server_property("capabilities")
            .and_then(AMQPValue::as_field_table);
        capabilities.is_some_and(|all| all.inner().get(name) == Some(&AMQPValue::Boolean(true)))
    }

    fn write_request(&mut self, channel: ChannelId, method: &AMQPClass, is_reported: bool) {
        self.wire.send(channel, method);
        self.expect_answer(channel, is_reported);
    }

    fn expect_answer(&mut self, channel: ChannelId, is_reported: bool) {
        self.pending.push_back(PendingRequest {
            channel,
            is_reported,
            answer: None,
        });
    }

    /// Adds a request that needs no response from the broker.
    fn answer_at_once(&mut self, answer: Result<ChannelAnswer, EndpointError>) {
        self.pending.push_back(PendingRequest {
            channel: CONNECTION,
            is_reported: true,
            answer: Some(answer),
        });
    }

    pub fn send(&mut self, request: ChannelRequest) {
        let open = AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}));
        let follows_deliveries = std::mem::take(&mut self.follows_deliveries);
        let channel = match &request {
            ChannelRequest::Open => return self.write_request(self.channel, &open, true),
            ChannelRequest::Close => {
                let Wire::Shared(channel) = &mut self.wire else {
                    return self.write_request(CONNECTION, &methods::close(), true);
                };
                channel.close();
                return self.expect_answer(self.channel, true);
            }
            ChannelRequest::Consume(consume) => {
                let qos = basic::Qos {
                    prefetch_count: consume.prefetch,
                    global: false,
                };
                self.write_request(
                    self.channel,
                    &AMQPClass::Basic(basic::AMQPMethod::Qos(qos)),
                    false,
                );
                self.channel
            }
            ChannelRequest::Cancel { .. } => self.channel,
            _ if self.single_channel || follows_deliveries => self.channel,
            _ => REQUESTS,
        };
        if channel != self.channel && !std::mem::replace(&mut self.has_request_channel, true) {
            self.write_request(REQUESTS, &open, false);
        }
        let no_wait = self.bind_no_wait
            && matches!(
                request,
                ChannelRequest::BindExchange(_) | ChannelRequest::UnbindExchange(_)
            );
        match methods::request(request, no_wait, &self.inbox.consumers) {
            Ok(method) if no_wait => {
                self.wire.send(channel, &method);
                self.answer_at_once(Ok(ChannelAnswer::Done));
            }
            Ok(method) => self.write_request(channel, &method, true),
            Err(error) => self.answer_at_once(Err(error)),
        }
    }

    pub fn settle(&mut self, settle: Settle) {
        let out = self.wire.output();
        match settle {
            Settle::Ack(tag) => encode::ack(out, self.channel, tag, false),
            Settle::AckThrough(tag) => encode::ack(out, self.channel, tag, true),
            Settle::Requeue(tag) => encode::nack(out, self.channel, tag, false, true),
            Settle::RequeueAll => encode::nack(out, self.channel, 0, true, true),
        }
    }

    pub fn select_confirms(&mut self) {
        self.write_request(
            self.channel,
            &AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select {
                nowait: false,
            })),
            false,
        );
    }

    pub fn publish(
        &mut self,
        Outgoing {
            message, mandatory, ..
        }: Outgoing,
    ) {
        let frame_max = self.frame_max();
        let properties = match fits_frame(&message.properties, frame_max) {
            true => message.properties.0,
            false => omit_largest_headers(&message.properties, frame_max),
        };
        encode::publish(
            self.wire.output(),
            self.channel,
            &message.exchange,
            &message.routing_key,
            mandatory,
        );
        encode::content(
            self.wire.output(),
            self.channel,
            frame_max,
            &properties,
            &message.body,
        );
        self.has_unsent = true;
        let Some(confirms) = &mut self.inbox.confirms else {
            return;
        };
        let has_outcome = |(number, ..): &mut (u64, _, _)| *number < confirms.first();
        while self.mandatory.pop_front_if(has_outcome).is_some() {}
        let number = confirms.add();
        if mandatory {
            // The copies do not keep the message's buffer alive.
            self.mandatory.push_back((
                number,
                Bytes::copy_from_slice(&message.exchange),
                Bytes::copy_from_slice(&message.routing_key),
            ));
        }
    }

    /// Writes and reads as much as possible. Completes if anything has changed.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.inbox.failure.is_some() {
            return Poll::Ready(());
        }
        let mut has_changed = self.transfer(cx).unwrap_or_else(|error| {
            self.inbox.fail(error);
            true
        });
        while let Some(request) = self.pending.pop_front_if(|one| one.answer.is_some()) {
            if let Some(answer) = request.answer.filter(|_| request.is_reported) {
                self.inbox.add_answer(answer);
                has_changed = true;
            }
        }
        if has_changed {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn transfer(&mut self, cx: &mut Context<'_>) -> Result<bool, EndpointError> {
        let mut has_changed = false;
        while self.inbox.has_room()
            && let Poll::Ready(incoming) = self.wire.poll_frame(cx)
        {
            self.receive(incoming?)?;
            has_changed = true;
        }

        if self.wire.poll_flush(cx, self.inbox.has_room())?.is_ready() {
            has_changed |= std::mem::take(&mut self.has_unsent);
        }
        Ok(has_changed)
    }

    fn receive(&mut self, incoming: Incoming) -> Result<(), EndpointError> {
        match incoming {
            Incoming::Deliver(_, method) => self.begin_content(Some(method)),
            Incoming::Frame(Frame::Header { header, .. }) => {
                let partial = self.partial.as_mut().ok_or(super::UNEXPECTED_ANSWER)?;
                (partial.properties, partial.size) = (header.properties, header.body_size);
                if partial.size == 0 {
                    self.add_content(Bytes::new())?;
                }
            }
            Incoming::Frame(Frame::Body { body, .. }) => self.add_content(body)?,
            Incoming::Frame(Frame::Method { channel, method }) => match method {
                Method::Ack {
                    delivery_tag,
                    multiple,
                } => self.confirm(delivery_tag, multiple, PublishOutcome::Confirmed),
                Method::Nack {
                    delivery_tag,
                    multiple,
                    ..
                } => self.confirm(delivery_tag, multiple, PublishOutcome::Refused),
                Method::Other(method) => self.receive_method(channel, *method)?,
                _ => return Err(super::UNEXPECTED_ANSWER),
            },
            Incoming::Frame(Frame::Heartbeat { .. }) => {}
        }
        Ok(())
    }

    fn begin_content(&mut self, method: Option<DeliverMethod>) {
        self.partial = Some(PartialMessage {
            method,
            properties: RawProperties::default(),
            size: 0,
            body: BytesMut::new(),
        });
    }

    fn add_content(&mut self, mut body: Bytes) -> Result<(), EndpointError> {
        let mut partial = self.partial.take().ok_or(super::UNEXPECTED_ANSWER)?;
        if (body.len() as u64) < partial.size {
            partial.body.extend_from_slice(&body);
            if (partial.body.len() as u64) < partial.size {
                self.partial = Some(partial);
                return Ok(());
            }
            body = partial.body.freeze();
        }
        if let Some(DeliverMethod {
            delivery_tag,
            redelivered,
            exchange,
            routing_key,
        }) = partial.method
        {
            let message = Publication {
                exchange,
                routing_key,
                properties: partial.properties,
                body,
            };
            self.inbox.add_delivery(Delivery {
                tag: delivery_tag,
                redelivered,
                may_count_requeues: false,
                message,
            });
        }
        Ok(())
    }

    fn confirm(&mut self, number: u64, multiple: bool, outcome: PublishOutcome) {
        if let Some(confirms) = &mut self.inbox.confirms {
            let end = confirms.first() + confirms.unconfirmed();
            let first = if multiple { confirms.first() } else { number };
            (first..=number.min(end)).for_each(|number| confirms.record(number, outcome));
        }
    }

    fn receive_method(
        &mut self,
        channel: ChannelId,
        method: AMQPClass,
    ) -> Result<(), EndpointError> {
        let answer = match method {
            AMQPClass::Connection(connection::AMQPMethod::Close(close)) => {
                self.wire.send(CONNECTION, &methods::close_ok());
                self.wire.mark_closed();
                return Err(refusal(close.reply_code, close.reply_text.as_str()));
            }
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                self.wire.send(channel, &methods::channel_close_ok());
                return self.on_channel_error(
                    channel,
                    refusal(close.reply_code, close.reply_text.as_str()),
                );
            }
            AMQPClass::Connection(
                state @ (connection::AMQPMethod::Blocked(_) | connection::AMQPMethod::Unblocked(_)),
            ) => {
                self.inbox.blocked.store(
                    matches!(state, connection::AMQPMethod::Blocked(_)),
                    Ordering::Relaxed,
                );
                return Ok(());
            }
            AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)) => {
                self.inbox
                    .consumers
                    .retain(|(_, tag)| tag != cancel.consumer_tag.as_str());
                return Ok(());
            }
            AMQPClass::Basic(basic::AMQPMethod::Return(returned)) => {
                // A return has no number. Counting every candidate as returned can cause a duplicate, but never a loss.
                let address = (
                    returned.exchange.as_str().as_bytes(),
                    returned.routing_key.as_str().as_bytes(),
                );
                let candidates = self
                    .mandatory
                    .iter()
                    .filter(|(_, exchange, key)| (&exchange[..], &key[..]) == address);
                candidates.for_each(|(number, ..)| {
                    self.inbox.record_outcome(*number, PublishOutcome::Returned)
                });
                self.begin_content(None);
                return Ok(());
            }
            AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(ok)) => {
                self.inbox.add_consumer(ok.consumer_tag.to_string())
            }
            AMQPClass::Connection(connection::AMQPMethod::CloseOk(_)) => {
                self.wire.mark_closed();
                ChannelAnswer::Done
            }
            other => methods::answer(other),
        };
        let request = self
            .pending
            .iter_mut()
            .find(|request| request.channel == channel && request.answer.is_none());
        request.ok_or(super::UNEXPECTED_ANSWER)?.answer = Some(Ok(answer));
        Ok(())
    }

    /// Fails the requests that were in progress on the request channel. Any other error ends the endpoint.
    fn on_channel_error(
        &mut self,
        channel: ChannelId,
        error: EndpointError,
    ) -> Result<(), EndpointError> {
        let mut requests = self
            .pending
            .iter_mut()
            .filter(|request| request.channel == REQUESTS && request.answer.is_none())
            .peekable();
        if channel == self.channel || requests.peek().is_none() {
            return Err(error);
        }
        requests.for_each(|request| request.answer = Some(Err(error.clone())));
        self.has_request_channel = false;
        Ok(())
    }
}
