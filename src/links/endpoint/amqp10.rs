//! An endpoint on another broker over AMQP 1.0: one session with one link, which either sends or receives.

mod receiver;
mod sender;
mod session;

use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use leveret_amqp10_codec::fields::{AttachField, EndingField, FlowField};
use leveret_amqp10_codec::frame::{IncomingFrame, put_frame};
use leveret_amqp10_codec::message::MessageOverrides;
use leveret_amqp10_codec::types::Value::{self, Null, UByte, UInt};
use leveret_amqp10_codec::types::descriptor;
use leveret_client::{ChannelAnswer, ChannelRequest};
use leveret_core::{Broker, Publication};

use self::receiver::ReceivingLink;
use self::sender::SendingLink;
use self::session::{ClientSession, refusal};
use crate::inbox::{Confirms, Inbox};
use crate::{BrokerUri, EndpointError, Settle};

/// The terminus durability `unsettled-state`. With it, a queue that RabbitMQ declares for an address is durable.
const DURABLE: Value = UInt(2);

/// The address that an AMQP 1.0 endpoint attaches to.
#[derive(Clone, Debug)]
pub enum Terminus {
    /// The endpoint consumes from it, up to this number of messages.
    Source(String, Option<u64>),
    /// The endpoint publishes to it.
    Target(String, MessageOverrides),
}

/// [`super::Endpoint`] documents the methods.
pub(super) struct Amqp10Endpoint {
    pub inbox: Inbox,
    pub has_unsent: bool,
    session: ClientSession,
    is_source: bool,
    receiver: ReceivingLink,
    sender: SendingLink,
    is_closing: bool,
}

impl Amqp10Endpoint {
    pub async fn open(
        node: &Broker,
        uri: &BrokerUri,
        name: &str,
        terminus: Terminus,
    ) -> Result<Self, EndpointError> {
        let (mut sender, mut receiver) = (SendingLink::default(), ReceivingLink::default());
        let (is_source, source, target) = match terminus {
            Terminus::Source(address, total) => {
                receiver.total = total;
                (true, vec![Value::String(address), DURABLE], Vec::new())
            }
            Terminus::Target(address, overrides) => {
                sender.overrides = overrides;
                sender.is_to_queue = address.starts_with("/queues/");
                (false, Vec::new(), vec![Value::String(address), DURABLE])
            }
        };
        let (source, target) = (
            Value::composite(descriptor::SOURCE, source),
            Value::composite(descriptor::TARGET, target),
        );
        let mut session = ClientSession::open(node, uri, name).await?;
        let initial_count = if is_source { Null } else { UInt(0) };
        session.send(
            descriptor::ATTACH,
            [
                Value::string(name),
                UInt(0),
                Value::Boolean(is_source),
                UByte(0),
                UByte(0),
                source,
                target,
                Null,
                Null,
                initial_count,
            ],
        );
        Ok(Self {
            inbox: Inbox::default(),
            has_unsent: false,
            session,
            is_source,
            receiver,
            sender,
            is_closing: false,
        })
    }

    pub fn send(&mut self, request: ChannelRequest) {
        let answer = match request {
            // The broker's `attach` is the answer.
            ChannelRequest::Open => return,
            // RabbitMQ may discard the last frames of a session that has not ended before its connection.
            ChannelRequest::Close => {
                self.settle(Settle::RequeueAll);
                self.is_closing = true;
                return self.session.send(descriptor::END, []);
            }
            ChannelRequest::Consume(consume) => {
                self.receiver.start(consume.prefetch);
                Ok(self.inbox.add_consumer(consume.tag))
            }
            ChannelRequest::Cancel { consumer } => {
                if consumer.0 == self.inbox.consumers_started {
                    self.receiver.stop(&mut self.session);
                }
                Ok(ChannelAnswer::Done)
            }
            _ => Err(EndpointError::Other(
                "the request does not exist in AMQP 1.0",
            )),
        };
        self.inbox.add_answer(answer);
    }

    pub fn settle(&mut self, settle: Settle) {
        self.receiver.settle(settle, &mut self.session);
    }

    pub fn publish(&mut self, message: &Publication) {
        self.inbox.confirms.as_mut().map(Confirms::add);
        self.sender.add(message);
        self.has_unsent = true;
    }

    /// Writes and reads as much as possible. Completes if anything has changed.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.inbox.failure.is_none() {
            match self.transfer(cx) {
                Ok(false) => return Poll::Pending,
                Ok(true) => {}
                Err(error) => self.inbox.fail(error),
            }
        }
        Poll::Ready(())
    }

    fn transfer(&mut self, cx: &mut Context<'_>) -> Result<bool, EndpointError> {
        let mut has_changed = false;
        while self.inbox.has_room()
            && let Poll::Ready(frame) = self.session.poll_frame(cx)
        {
            self.receive(&frame?)?;
            has_changed = true;
        }
        if !self.is_closing {
            self.receiver.renew_credit(&mut self.session);
            self.sender.send(&mut self.session);
        }
        // RabbitMQ closes the window during a resource alarm.
        self.inbox
            .blocked
            .store(self.session.outgoing_window == 0, Ordering::Relaxed);
        let stream = &mut self.session.stream;
        stream.poll_heartbeats(cx, self.inbox.has_room(), |out| {
            put_frame(out, false, 0, |_| {})
        })?;
        if stream.poll_flush(cx)?.is_ready() && !self.sender.has_unsent() {
            has_changed |= std::mem::take(&mut self.has_unsent);
        }
        Ok(has_changed)
    }

    fn receive(&mut self, frame: &IncomingFrame) -> Result<(), EndpointError> {
        let performative = &frame.performative;
        match performative.code().unwrap_or_default() {
            descriptor::END | descriptor::CLOSE
                if !performative.field(EndingField::Error).is_null() =>
            {
                return Err(refusal(performative));
            }
            descriptor::END if self.is_closing => self.session.send(descriptor::CLOSE, []),
            descriptor::CLOSE if self.is_closing => self.inbox.add_answer(Ok(ChannelAnswer::Done)),
            _ if self.is_closing => {}
            // A broker that refuses the link leaves out its terminus, and then sends the cause in a `detach`.
            descriptor::ATTACH
                if performative
                    .field(if self.is_source {
                        AttachField::Source
                    } else {
                        AttachField::Target
                    })
                    .is_null() => {}
            descriptor::ATTACH if self.inbox.requests > 0 => {
                self.receiver.delivery_count = performative
                    .field(AttachField::InitialDeliveryCount)
                    .number()
                    .unwrap_or(0);
                self.inbox.add_answer(Ok(ChannelAnswer::Done));
            }
            descriptor::TRANSFER if self.inbox.consumers_started > 0 => {
                if let Some(delivery) = self.receiver.on_transfer(frame)? {
                    self.inbox.add_delivery(delivery);
                }
            }
            descriptor::FLOW
                if self.is_source || performative.field(FlowField::Handle).is_null() => {}
            descriptor::FLOW => self.sender.on_flow(performative, &mut self.session),
            descriptor::DISPOSITION => {
                if let Some(confirms) = &mut self.inbox.confirms {
                    self.sender.on_disposition(performative, confirms);
                }
            }
            _ => return Err(refusal(performative)),
        }
        Ok(())
    }
}
