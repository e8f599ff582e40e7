//! Turns the frames of a connected client into steps.

use bytes::Bytes;

use leveret_amqp::FieldTable;
use leveret_base::{BrokerError, ConsumerId, ErrorCode};
use leveret_client::{
    BindingRequest, ChannelRequest, ConsumeRequest, QueueDeclaration, SettleOutcome, Settlement,
};
use leveret_core::Publication;
use leveret_transport::SessionLogin;

use crate::commits::CommittedTransaction;
use crate::destination::{
    StompDestination, TEMP_QUEUE, consumer_arguments, is_durable, number, required_header,
};
use crate::error::StompError;
use crate::frame::StompFrame;
use crate::message::properties_of;
use crate::session::StompSession;

const SUBSCRIPTIONS_MAX: usize = 10_000;
const TRANSACTIONS_MAX: usize = 1_000;
/// The size of the frames in a connection's open transactions, at no less than [`FRAME_COST_BYTES`] each.
const TRANSACTION_BYTES_MAX: usize = 64 * 1024 * 1024;
const FRAME_COST_BYTES: usize = 256;
/// A connection forgets the queues that it has declared beyond this many, and declares them again.
const DECLARED_MAX: usize = 4096;

/// One part of the work for a frame.
pub(crate) enum SessionStep {
    Login(Box<SessionLogin>),
    Connected,
    /// The frame that caused an implicit connect.
    Frame(Box<StompFrame>),
    Request(Box<(ChannelRequest, StepAnswer)>),
    Send(Box<PendingSend>),
    Acknowledge(Acknowledgement),
    /// Transactions that are committed together.
    Commit(Vec<CommittedTransaction>),
    /// The failure of a frame, which follows earlier commits.
    Fail(Box<StompError>),
    /// Ends the connection after earlier commits, because its input cannot be parsed.
    Invalid(&'static str),
    /// Waits until every SEND is confirmed.
    Disconnect,
}

impl SessionStep {
    pub fn publishes(&self) -> bool {
        match self {
            Self::Commit(all) => all.iter().any(CommittedTransaction::publishes),
            step => matches!(step, Self::Send(_)),
        }
    }
}

/// The use of a request's answer.
pub(crate) enum StepAnswer {
    Ignored,
    /// The queue of this `/temp-queue` was declared.
    ReplyQueue(Bytes),
    Subscribed(Box<StompSubscription>),
    Cancelled(ConsumerId),
    Committed(Vec<CommittedTransaction>),
}

pub(crate) struct PendingSend {
    pub message: Publication,
    /// The `reply-to` header, if it names a `/temp-queue`.
    pub temp_queue: Option<Bytes>,
    pub receipt: Option<Bytes>,
}

#[derive(Clone, Copy)]
pub(crate) struct Acknowledgement {
    tag: u64,
    outcome: SettleOutcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckMode {
    Auto,
    /// An acknowledgement also covers the subscription's earlier messages.
    Client,
    Individual,
}

pub(crate) struct StompSubscription {
    /// The consumer tag: `T_` and the ID, or `Q_` and the destination.
    pub tag: String,
    pub id: Option<Bytes>,
    pub mode: AckMode,
    pub queue: String,
    /// Whether it is a subscription to a topic, whose queue a durable UNSUBSCRIBE deletes.
    pub is_topic: bool,
}

impl StompSubscription {
    /// Returns the tag of the subscription that a frame names.
    fn tag_of(frame: &StompFrame) -> Option<String> {
        frame
            .text("id")
            .map(|id| format!("T_{id}"))
            .or_else(|| Some(format!("Q_{}", frame.text("destination")?)))
    }

    pub fn describe(tag: &str) -> String {
        match tag.strip_prefix("T_") {
            Some(id) => format!("\"id='{id}'\""),
            None => format!("\"destination='{}'\"", tag.trim_start_matches("Q_")),
        }
    }
}

#[derive(Default)]
pub(crate) struct StompTransaction {
    pub steps: Vec<SessionStep>,
    pub bytes: usize,
}

fn limit_reached(what: &str) -> StompError {
    BrokerError::new(
        ErrorCode::ResourceError,
        format!("the connection has reached its limit of {what}"),
    )
    .into()
}

fn consume(subscription: StompSubscription, prefetch: u16, arguments: FieldTable) -> SessionStep {
    let request = ConsumeRequest {
        queue: subscription.queue.clone(),
        tag: subscription.tag.clone(),
        no_ack: subscription.mode == AckMode::Auto,
        arguments,
        prefetch,
        ..ConsumeRequest::default()
    };
    SessionStep::Request(Box::new((
        ChannelRequest::Consume(request),
        StepAnswer::Subscribed(Box::new(subscription)),
    )))
}

impl StompSession {
    pub(crate) fn handle_command(&mut self, frame: &StompFrame) -> Result<(), StompError> {
        match &frame.command[..] {
            b"SEND" => self.on_send(frame),
            b"SUBSCRIBE" => self.on_subscribe(frame),
            b"UNSUBSCRIBE" => self.on_unsubscribe(frame),
            b"ACK" => self.on_acknowledge(frame, SettleOutcome::Ack),
            b"NACK" if frame.flag("requeue").unwrap_or(self.settings.nack_requeues) => {
                self.on_acknowledge(frame, SettleOutcome::Requeue)
            }
            b"NACK" => self.on_acknowledge(frame, SettleOutcome::Reject),
            b"BEGIN" | b"COMMIT" | b"ABORT" => self.on_transaction(frame),
            b"DISCONNECT" => {
                self.steps.push(SessionStep::Disconnect);
                Ok(())
            }
            command => Err(StompError::new(
                "Bad command",
                format!(
                    "Could not interpret command \"{:.64}\"\n",
                    String::from_utf8_lossy(command)
                ),
            )),
        }
    }

    pub(crate) fn request(&mut self, request: ChannelRequest) {
        self.request_for(StepAnswer::Ignored, request);
    }

    fn request_for(&mut self, answer: StepAnswer, request: ChannelRequest) {
        let step = SessionStep::Request(Box::new((request, answer)));
        self.steps.push(step);
    }

    /// Declares a `/queue` destination at its first use. Later frames need not repeat its arguments.
    fn declare_once(
        &mut self,
        name: &str,
        destination: &StompDestination,
        frame: &StompFrame,
    ) -> Result<(), StompError> {
        if !self.declared.contains_key(name) {
            let declaration = destination.declaration(frame)?;
            if self.declared.len() >= DECLARED_MAX {
                self.declared.clear();
            }
            self.declared
                .insert(name.to_owned(), declaration.auto_delete);
            self.request(ChannelRequest::DeclareQueue(declaration));
        }
        Ok(())
    }

    fn on_send(&mut self, frame: &StompFrame) -> Result<(), StompError> {
        let (destination, properties) = (StompDestination::of(frame)?, properties_of(frame)?);
        self.check_transaction(frame)?;
        if let StompDestination::Queue(name) = &destination {
            self.declare_once(name, &destination, frame)?;
        }
        let temp_queue = properties
            .reply_to
            .as_ref()
            .filter(|name| name.starts_with(TEMP_QUEUE.as_bytes()));
        let temp_queue = temp_queue.map(|name| Bytes::copy_from_slice(name));
        if let Some(name) = temp_queue
            .clone()
            .filter(|name| !self.reply_queues.contains_key(name))
        {
            self.check_subscription_limit()?;
            let declare = ChannelRequest::DeclareQueue(QueueDeclaration {
                queue: String::new(),
                exclusive: true,
                auto_delete: true,
                ..QueueDeclaration::default()
            });
            self.request_for(StepAnswer::ReplyQueue(name), declare);
        }
        let (exchange, routing_key) = destination.address(&self.settings.topic_exchange);
        // A buffered body must not keep the whole read buffer alive.
        let body = if frame.header("transaction").is_some() {
            Bytes::copy_from_slice(&frame.body)
        } else {
            frame.body.clone()
        };
        let message = Publication {
            exchange: exchange.into(),
            routing_key: routing_key.into(),
            properties: properties.encode(),
            body,
        };
        let bytes = message.body.len() + message.properties.0.len();
        let send = SessionStep::Send(Box::new(PendingSend {
            message,
            temp_queue,
            receipt: self.receipt.take(),
        }));
        self.run_or_buffer(frame, send, bytes)
    }

    pub(crate) fn on_reply_queue_declared(&mut self, name: Bytes, queue: String) {
        let subscription = StompSubscription {
            tag: format!("T_{}", String::from_utf8_lossy(&name)),
            id: Some(name.clone()),
            mode: AckMode::Auto,
            queue: queue.clone(),
            is_topic: false,
        };
        self.steps
            .run_first([consume(subscription, 0, FieldTable::default())]);
        self.reply_queues.insert(name, queue);
    }

    fn check_subscription_limit(&self) -> Result<(), StompError> {
        if self.subscriptions.len() < SUBSCRIPTIONS_MAX {
            Ok(())
        } else {
            Err(limit_reached("subscriptions"))
        }
    }

    fn on_subscribe(&mut self, frame: &StompFrame) -> Result<(), StompError> {
        let (destination, arguments) = (StompDestination::of(frame)?, consumer_arguments(frame)?);
        let mode = match frame.header("ack").map(|mode| &mode[..]) {
            None | Some(b"auto") => AckMode::Auto,
            Some(b"client") => AckMode::Client,
            Some(b"client-individual") => AckMode::Individual,
            Some(_) => return Err(StompError::processing("ack")),
        };
        let (tag, id) = (
            StompSubscription::tag_of(frame).unwrap_or_default(),
            frame.header("id").map(|id| Bytes::copy_from_slice(id)),
        );
        if id
            .as_ref()
            .is_some_and(|id| id.starts_with(TEMP_QUEUE.as_bytes()) || id.len() > 1024)
        {
            return Err(StompError::new(
                "Invalid id",
                "The id for a subscription must not start with '/temp-queue/' or exceed 1024 bytes\n",
            ));
        }
        if self
            .subscriptions
            .values()
            .any(|subscription| subscription.tag == tag)
        {
            let detail = format!("A subscription identified by '{tag}' already exists.");
            return Err(StompError::new("Duplicated subscription identifier", detail).fatal());
        }
        self.check_subscription_limit()?;
        self.prefetch = number(frame, "prefetch-count")?.unwrap_or(self.prefetch);
        let queue = match &destination {
            StompDestination::ExistingQueue(name) => name.clone(),
            StompDestination::Queue(name) => self
                .declare_once(name, &destination, frame)
                .map(|()| name.clone())?,
            _ => {
                let declaration = destination.declaration(frame)?;
                let queue = declaration.queue.clone();
                self.request(ChannelRequest::DeclareQueue(declaration));
                queue
            }
        };
        // The consumer comes first, so that an auto-delete queue goes away if the binding is refused.
        let is_topic = matches!(destination, StompDestination::Topic(_));
        let subscription = StompSubscription {
            tag,
            id,
            mode,
            queue: queue.clone(),
            is_topic,
        };
        self.steps
            .push(consume(subscription, self.prefetch, arguments));
        if let (source, routing_key) = destination.address(&self.settings.topic_exchange)
            && !source.is_empty()
        {
            self.request(ChannelRequest::BindQueue(BindingRequest {
                source,
                destination: queue,
                routing_key,
                arguments: FieldTable::default(),
            }));
        }
        Ok(())
    }

    fn on_unsubscribe(&mut self, frame: &StompFrame) -> Result<(), StompError> {
        let missing = || {
            StompError::new(
                "Missing destination or id",
                "UNSUBSCRIBE must include a 'destination' or 'id' header",
            )
        };
        let tag = StompSubscription::tag_of(frame).ok_or_else(missing)?;
        let Some(consumer) = self
            .subscriptions
            .iter()
            .find(|(_, subscription)| subscription.tag == tag)
            .map(|(consumer, _)| *consumer)
        else {
            let described = StompSubscription::describe(&tag);
            let detail = format!(
                "UNSUBSCRIBE must refer to an existing subscription.\nSubscription to {described} not found.\n"
            );
            return Err(StompError::new("No subscription found", detail));
        };
        let cancel = ChannelRequest::Cancel { consumer };
        self.request_for(StepAnswer::Cancelled(consumer), cancel);
        let subscription = &self.subscriptions[&consumer];
        if self.declared.get(&subscription.queue) == Some(&true) {
            self.declared.remove(&subscription.queue);
        }
        if subscription.is_topic && is_durable(frame) == Some(true) {
            let queue = subscription.queue.clone();
            self.request(ChannelRequest::DeleteQueue {
                queue,
                if_unused: false,
                if_empty: false,
            });
        }
        Ok(())
    }

    fn on_acknowledge(
        &mut self,
        frame: &StompFrame,
        outcome: SettleOutcome,
    ) -> Result<(), StompError> {
        let (command, header) = (
            String::from_utf8_lossy(&frame.command),
            if self.version == 2 {
                "id"
            } else {
                "message-id"
            },
        );
        let missing = || {
            StompError::new(
                "Missing header",
                format!("\"{command}\" must include the \"{header}\" header\n"),
            )
        };
        let id = String::from_utf8_lossy(frame.header(header).ok_or_else(missing)?);
        let parts = id
            .rsplit_once("@@")
            .and_then(|(rest, tag)| Some((rest.rsplit_once("@@")?, tag.parse().ok()?)));
        let invalid = || {
            StompError::new(
                "Invalid header",
                format!("\"{command}\" must include a valid \"{header}\" header\n"),
            )
        };
        let ((subscription, session), tag) = parts.ok_or_else(invalid)?;
        let is_known = self.unacked.contains_key(&tag)
            || self
                .subscriptions
                .values()
                .any(|known| known.tag == subscription);
        // A tag of an earlier connection would name another message.
        if !is_known || session != self.id {
            return Err(StompError::new(
                "Subscription not found",
                format!("Message with id \"{id}\" has no subscription"),
            ));
        }
        self.check_transaction(frame)?;
        self.run_or_buffer(
            frame,
            SessionStep::Acknowledge(Acknowledgement { tag, outcome }),
            0,
        )
    }

    /// Removes the deliveries that an ACK or NACK covers, and adds their leases to `settlements`.
    pub(crate) fn acknowledge(
        &mut self,
        Acknowledgement { tag, outcome }: Acknowledgement,
        settlements: &mut Vec<Settlement>,
    ) -> Result<(), StompError> {
        let unknown = || {
            BrokerError::new(
                ErrorCode::PreconditionFailed,
                format!("unknown delivery tag {tag}"),
            )
        };
        let (consumer, _) = *self.unacked.get(&tag).ok_or_else(unknown)?;
        let is_cumulative = self
            .subscriptions
            .get(&consumer)
            .is_some_and(|subscription| subscription.mode == AckMode::Client);
        let tags = if is_cumulative { 0 } else { tag }..=tag;
        for (_, (_, lease)) in self.unacked.extract_if(tags, |_, (of, _)| *of == consumer) {
            Settlement::append(settlements, lease, outcome);
        }
        Ok(())
    }

    fn check_transaction(&self, frame: &StompFrame) -> Result<(), StompError> {
        match frame
            .header("transaction")
            .filter(|name| !self.transactions.contains_key(*name))
        {
            Some(name) => Err(StompError::new(
                "Bad transaction",
                format!(
                    "Invalid transaction identifier: \"{}\"\n",
                    String::from_utf8_lossy(name)
                ),
            )),
            None => Ok(()),
        }
    }

    fn run_or_buffer(
        &mut self,
        frame: &StompFrame,
        step: SessionStep,
        bytes: usize,
    ) -> Result<(), StompError> {
        let Some(transaction) = frame
            .header("transaction")
            .and_then(|name| self.transactions.get_mut(name))
        else {
            self.steps.push(step);
            return Ok(());
        };
        transaction.steps.push(step);
        transaction.bytes += bytes + FRAME_COST_BYTES;
        let total: usize = self
            .transactions
            .values()
            .map(|transaction| transaction.bytes)
            .sum();
        if total <= TRANSACTION_BYTES_MAX {
            Ok(())
        } else {
            Err(limit_reached("64 MiB in open transactions"))
        }
    }

    fn on_transaction(&mut self, frame: &StompFrame) -> Result<(), StompError> {
        let command = String::from_utf8_lossy(&frame.command);
        let name = required_header(frame, "transaction")?;
        if command == "BEGIN" {
            let transaction = StompTransaction {
                steps: Vec::new(),
                bytes: name.len(),
            };
            self.transactions
                .insert(Bytes::copy_from_slice(name), transaction);
            return if self.transactions.len() <= TRANSACTIONS_MAX && name.len() <= 1024 {
                Ok(())
            } else {
                Err(limit_reached("transactions"))
            };
        }
        self.check_transaction(frame)?;
        match self.transactions.remove(name) {
            Some(ended) if command == "COMMIT" && !ended.steps.is_empty() => self.on_commit(ended),
            _ => Ok(()),
        }
    }
}
