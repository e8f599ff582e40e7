//! Links from publishers: transfers, their outcomes, and the credit that the broker grants.

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};

use leveret_amqp10_codec::fields::{FlowField, TransactionField, TransferField};
use leveret_core::Publication;
use leveret_transport::{SessionIo, SessionPublish, SessionRequest};

use super::attach::REPLY_PREFIX;
use super::session::{LinkEnd, LinkSession, unattached};
use super::{Amqp10Connection, channel_of, send};
use crate::address::Address;
use crate::frame::{Amqp10Error, IDENTIFIER_BYTES_MAX, error, required};
use crate::message::{MessageConverter, MessageError};
use crate::types::{Value, descriptor};

const MANAGEMENT_BYTES_MAX: u64 = 128 * 1024;
/// The most bytes of a session's incomplete messages, in multiples of `max_message_size`.
const PARTIAL_MESSAGES_MAX: u64 = 4;

#[derive(Default)]
pub(super) enum LinkTarget {
    /// The exchange, the routing key unless it is each message's subject, and whether the address is a queue.
    Fixed(Bytes, Option<Bytes>, bool),
    /// Each message has its own address.
    #[default]
    Anonymous,
    Management,
    Coordinator,
}

impl LinkTarget {
    pub fn fixed(address: &Address) -> Self {
        let (exchange, key) = address.route();
        let is_queue = address
            .queue()
            .is_some_and(|queue| !queue.starts_with(REPLY_PREFIX));
        Self::Fixed(
            exchange.to_owned().into(),
            key.map(|key| key.to_owned().into()),
            is_queue,
        )
    }
}

/// A delivery from the client.
#[derive(Default)]
pub(super) struct IncomingDelivery {
    pub id: u32,
    pub is_settled: bool,
    /// Its tag, if the link is anonymous.
    tag: Value,
    /// The part of its `state` that names its transaction, or null.
    pub state: Value,
}

/// Returns a delivery tag or a transaction ID if it is valid, and otherwise null. An incomplete delivery holds no more than these two.
fn identifier(value: &Value) -> Value {
    value
        .binary()
        .filter(|bytes| bytes.len() <= IDENTIFIER_BYTES_MAX)
        .map_or(Value::Null, |bytes| Value::Binary(bytes.to_vec().into()))
}

#[derive(Default)]
pub(super) struct IncomingLink {
    pub name: String,
    pub address: Option<String>,
    pub target: LinkTarget,
    /// The queue that its address named when it was attached.
    pub queue: Option<leveret_base::QueueId>,
    /// `snd-settle-mode`
    pub settle_mode: u8,
    pub delivery_count: u32,
    pub credit: u32,
    /// Whether the broker announces no credit, but still accepts the transfers that are on their way.
    pub is_paused: bool,
    pub unconfirmed: u32,
    pub temporary_queue: Option<String>,
    /// A delivery whose last frame has not arrived.
    pub partial: Option<(IncomingDelivery, BytesMut)>,
    pub converter: MessageConverter,
}

impl IncomingLink {
    pub fn flow_fields(&self, handle: u32) -> Vec<Value> {
        [
            handle,
            self.delivery_count,
            if self.is_paused { 0 } else { self.credit },
        ]
        .map(Value::UInt)
        .to_vec()
    }

    /// Handles a publisher's `flow`, and returns the answer if it wants one.
    pub fn on_flow(&self, handle: u32, flow: &Value) -> Option<Vec<Value>> {
        flow.field(FlowField::Echo)
            .is_true()
            .then(|| self.flow_fields(handle))
    }

    /// Adds a frame, and returns the delivery if it is complete.
    fn assemble(
        &mut self,
        transfer: &Value,
        payload: Bytes,
    ) -> Result<Option<(IncomingDelivery, Bytes)>, Amqp10Error> {
        let (mut delivery, mut message) = match self.partial.take() {
            Some((delivery, _))
                if transfer
                    .field(TransferField::DeliveryId)
                    .number()
                    .is_some_and(|id: u32| id != delivery.id) =>
            {
                return Err(error(
                    "invalid-field",
                    "a continuation transfer has another delivery-id",
                ));
            }
            Some(partial) => partial,
            None => {
                self.credit = self.credit.checked_sub(1).ok_or_else(|| {
                    error("link:transfer-limit-exceeded", "the link has no credit")
                })?;
                self.delivery_count = self.delivery_count.wrapping_add(1);
                if transfer
                    .field(TransferField::MessageFormat)
                    .number::<u32>()
                    .is_some_and(|format| format != 0)
                {
                    return Err(error(
                        "not-implemented",
                        "only message-format 0 is supported",
                    ));
                }
                (
                    IncomingDelivery {
                        id: required(transfer, TransferField::DeliveryId, "delivery-id")?,
                        tag: if matches!(self.target, LinkTarget::Anonymous) {
                            identifier(transfer.field(TransferField::DeliveryTag))
                        } else {
                            Value::Null
                        },
                        ..IncomingDelivery::default()
                    },
                    BytesMut::new(),
                )
            }
        };
        delivery.is_settled |= transfer.field(TransferField::Settled).is_true();
        let state = transfer.field(TransferField::State);
        if state.code() == Some(descriptor::TRANSACTIONAL_STATE) {
            let id = identifier(state.field(TransactionField::TxnId));
            delivery.state = Value::composite(descriptor::TRANSACTIONAL_STATE, [id]);
        } else if !state.is_null() {
            delivery.state = Value::Null;
        }
        match (
            transfer.field(TransferField::Aborted).is_true(),
            transfer.field(TransferField::More).is_true(),
        ) {
            (true, _) => return Ok(None),
            (_, true) => {
                message.put_slice(&payload);
                self.partial = Some((delivery, message));
                return Ok(None);
            }
            _ if !self.allows_settled_flag(delivery.is_settled)
                && !matches!(self.target, LinkTarget::Management) =>
            {
                return Err(error(
                    "invalid-field",
                    "the transfer's 'settled' flag contradicts the link's snd-settle-mode",
                ));
            }
            _ if message.is_empty() => return Ok(Some((delivery, payload))),
            _ => message.put_slice(&payload),
        }
        Ok(Some((delivery, message.freeze())))
    }

    pub fn allows_settled_flag(&self, is_settled: bool) -> bool {
        self.settle_mode >= 2 || is_settled == (self.settle_mode == 1)
    }

    pub fn partial_bytes(&self) -> u64 {
        self.partial
            .as_ref()
            .map_or(0, |(_, bytes)| bytes.len() as u64)
    }

    /// Converts a message and finds its route. The outer error detaches the link, and the inner one concerns only this message.
    fn publication(
        &mut self,
        message: &Bytes,
    ) -> Result<Result<Publication, Amqp10Error>, Amqp10Error> {
        let message = self
            .converter
            .convert(message)
            .map_err(|cause| match cause {
                MessageError::Malformed(reason) => error(
                    "decode-error",
                    format!("failed to parse the message: {reason}"),
                ),
                MessageError::InvalidCc => error(
                    "invalid-field",
                    "the annotation 'x-cc' must be a list of strings of at most 255 bytes",
                ),
            })?;
        let (exchange, routing_key): (Bytes, Bytes) = match &self.target {
            LinkTarget::Fixed(exchange, Some(key), _) => (exchange.clone(), key.clone()),
            LinkTarget::Fixed(exchange, None, _) => {
                (exchange.clone(), message.subject.unwrap_or_default().into())
            }
            _ => {
                let to = message.to.text();
                let Some(address) = to
                    .and_then(|to| Address::parse(to, true))
                    .filter(|address| address.route().1.is_some())
                else {
                    let text = to.map_or(
                        "anonymous terminus requires 'to' address to be set".to_owned(),
                        |to| format!("bad 'to' address: {to}"),
                    );
                    return Ok(Err(error("precondition-failed", text)));
                };
                let (exchange, key) = address.route();
                (
                    exchange.to_owned().into(),
                    key.unwrap_or_default().to_owned().into(),
                )
            }
        };
        if routing_key.len() > 255 {
            return Ok(Err(error(
                "precondition-failed",
                "a routing key has at most 255 bytes",
            )));
        }
        Ok(Ok(Publication {
            exchange,
            routing_key,
            properties: message.properties,
            body: message.body,
        }))
    }
}

/// The handle and the delivery ID of a transfer that waits for its publish's outcome.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct UnconfirmedTransfer(pub u32, pub u32);

/// Consecutive deliveries that have the same outcome.
pub(super) struct OutcomeRange {
    first: u32,
    last: u32,
    /// Null stands for `accepted`, so that the common case allocates nothing.
    state: Value,
}

pub(super) fn rejected(cause: &Amqp10Error) -> Value {
    Value::composite(descriptor::REJECTED, [cause.value()])
}

pub(super) fn released() -> Value {
    Value::composite(descriptor::RELEASED, [])
}

pub(super) fn queue_deleted() -> Amqp10Error {
    error("resource-deleted", "the link's queue has been deleted")
}

impl LinkSession {
    pub fn incoming(&mut self, handle: u32) -> Option<&mut IncomingLink> {
        if let LinkEnd::Incoming(link) = self.links.get_mut(&handle)? {
            Some(link)
        } else {
            None
        }
    }

    pub fn add_outcome(&mut self, id: u32, state: Value) {
        self.add_outcomes(id, id, state);
    }

    fn add_outcomes(&mut self, first: u32, last: u32, state: Value) {
        match self.outcomes.last_mut() {
            Some(range) if range.last.checked_add(1) == Some(first) && range.state == state => {
                range.last = last
            }
            _ => self.outcomes.push(OutcomeRange { first, last, state }),
        }
    }

    pub fn send_outcomes(&mut self, io: &mut SessionIo) {
        for OutcomeRange { first, last, state } in self.outcomes.drain(..) {
            let state = if state.is_null() {
                Value::composite(descriptor::ACCEPTED, [])
            } else {
                state
            };
            let last = if first == last {
                Value::Null
            } else {
                Value::UInt(last)
            };
            let (role, settled) = (Value::Boolean(true), Value::Boolean(true));
            let fields = [role, Value::UInt(first), last, settled, state];
            let disposition = Value::composite(descriptor::DISPOSITION, fields);
            send(io, self.number, &disposition);
        }
    }
}

impl Amqp10Connection {
    pub(super) fn on_transfer(
        &mut self,
        number: u16,
        transfer: &Value,
        payload: Bytes,
    ) -> Result<(), Amqp10Error> {
        let (handle, bytes_max) = (
            required(transfer, TransferField::Handle, "handle")?,
            self.peer.message_bytes_max,
        );
        let has_more = transfer.field(TransferField::More).is_true();
        self.may_have_partial_messages |= has_more;
        let Some((session, _)) = self.open_session(number) else {
            return Ok(());
        };
        if session.incoming_window == 0 {
            return Err(error(
                "session:window-violation",
                "a transfer was sent beyond the session's incoming-window",
            ));
        }
        session.count_incoming_transfer();
        if has_more && session.partial_bytes() > PARTIAL_MESSAGES_MAX * bytes_max {
            return Err(error(
                "resource-limit-exceeded",
                "the session has too many incomplete messages",
            ));
        }
        let link = match session.links.get_mut(&handle) {
            Some(LinkEnd::Incoming(link)) => link,
            Some(LinkEnd::Detached) => return Ok(()),
            _ => return Err(unattached(handle)),
        };
        let size = link.partial_bytes() + payload.len() as u64;
        let bytes_max = if matches!(link.target, LinkTarget::Management) {
            MANAGEMENT_BYTES_MAX
        } else {
            bytes_max
        };
        if size > bytes_max {
            return Err(error(
                "link:message-size-exceeded",
                format!("message size ({size} bytes) > maximum message size ({bytes_max} bytes)"),
            ));
        }
        let result = match link.assemble(transfer, payload) {
            Ok(Some((delivery, message))) => match link.target {
                LinkTarget::Management => {
                    let name = link.name.clone();
                    return self.on_management_request(number, &name, &delivery, &message);
                }
                LinkTarget::Coordinator => {
                    self.on_transaction_request(number, handle, &delivery, &message)
                }
                _ => link
                    .publication(&message)
                    .and_then(|publication| self.publish(number, handle, &delivery, publication)),
            },
            other => other.map(drop),
        };
        result.unwrap_or_else(|cause| self.fail_link(number, handle, &cause));
        Ok(())
    }

    fn publish(
        &mut self,
        number: u16,
        handle: u32,
        delivery: &IncomingDelivery,
        message: Result<Publication, Amqp10Error>,
    ) -> Result<(), Amqp10Error> {
        let waiting = (!delivery.is_settled).then_some(UnconfirmedTransfer(handle, delivery.id));
        let state = match message {
            Ok(message) if delivery.state.code() == Some(descriptor::TRANSACTIONAL_STATE) => {
                self.publish_later(&delivery.state, message)?
            }
            Ok(message) => {
                if let Some(session) = self
                    .sessions
                    .get_mut(&number)
                    .filter(|session| session.last_tag != delivery.tag)
                {
                    session.last_tag = delivery.tag.clone();
                }
                self.start_publish((number, handle), message, waiting);
                return Ok(());
            }
            Err(cause) if delivery.is_settled => return Err(cause.about_delivery(&delivery.tag)),
            Err(cause) => rejected(&cause),
        };
        if let Some((session, _)) = self.open_session(number).filter(|_| !delivery.is_settled) {
            session.add_outcome(delivery.id, state);
        }
        Ok(())
    }

    pub(super) fn start_publish(
        &mut self,
        (number, handle): (u16, u32),
        message: Publication,
        waiting: Option<UnconfirmedTransfer>,
    ) {
        let Some((session, _)) = self.open_session(number) else {
            return;
        };
        session.published += 1;
        session.last_handle = handle;
        let confirm = waiting.map(|_| session.published);
        if let Some(waiting) = waiting {
            session.unconfirmed.push(session.published, waiting);
        }
        let link = session.incoming(handle);
        let mandatory = confirm.is_some()
            || link
                .as_ref()
                .is_some_and(|link| matches!(link.target, LinkTarget::Fixed(.., true)));
        link.into_iter()
            .for_each(|link| link.unconfirmed += u32::from(waiting.is_some()));
        self.requests.push_back(SessionRequest::Publish(
            channel_of(number),
            SessionPublish {
                message,
                mandatory,
                confirm,
                sequence: None,
            },
        ));
    }

    pub(super) fn answer_publish(&mut self, number: u16, publish: u64, state: Value) {
        self.answer_publishes(number, publish..=publish, &state);
    }

    /// Passes the outcome of publishes to the parties that wait for it. A null state is `accepted`.
    pub(super) fn answer_publishes(
        &mut self,
        number: u16,
        publishes: RangeInclusive<u64>,
        state: &Value,
    ) {
        while let Some((session, _)) = self.open_session(number)
            && let Some(run) = session.unconfirmed.take_run(publishes.clone())
        {
            let UnconfirmedTransfer(handle, id) = run.first;
            if let Some(link) = session.incoming(handle) {
                link.unconfirmed -= run.count as u32;
            }
            session.add_outcomes(id, id + (run.count - 1) as u32, state.clone());
        }
    }

    /// Handles an unroutable message. Only the link of the session's last publish is known.
    pub(super) fn on_returned(&mut self, number: u16, publish: Option<u64>) {
        let Some((session, _)) = self.open_session(number) else {
            return;
        };
        let (publish, handle) = (publish.unwrap_or(session.published), session.last_handle);
        let is_deleted = publish == session.published
            && session
                .incoming(handle)
                .is_some_and(|link| matches!(link.target, LinkTarget::Fixed(.., true)));
        self.answer_publish(number, publish, released());
        if is_deleted {
            self.fail_link(number, handle, &queue_deleted());
        }
    }

    /// Handles the refusal of the last message that was published.
    pub(super) fn on_publish_refused(&mut self, number: u16, cause: &Amqp10Error) {
        let Some((session, _)) = self.open_session(number) else {
            return;
        };
        let (publish, handle) = (session.published, session.last_handle);
        let is_anonymous = session
            .incoming(handle)
            .is_some_and(|link| matches!(link.target, LinkTarget::Anonymous));
        let concerns_message = cause.condition == "precondition-failed"
            || (is_anonymous && cause.condition == "not-found");
        match session.unconfirmed.get(publish) {
            Some(_) if concerns_message => {
                return self.answer_publish(number, publish, rejected(cause));
            }
            _ if cause.condition == "not-found" => self.answer_publish(number, publish, released()),
            _ => {}
        }
        let tag = self
            .sessions
            .get(&number)
            .map(|session| session.last_tag.clone())
            .unwrap_or_default();
        self.fail_link(number, handle, &cause.clone().about_delivery(&tag));
    }
}
