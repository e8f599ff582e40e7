//! The requests that a client makes on a channel, and the broker's answers.
//!
//! A front end sends the next request on a channel only when the previous one has been answered. Publishes and settlements have no answer.

use bytes::Bytes;
use smallvec::SmallVec;

use leveret_amqp::{FieldTable, PlainPublishes, RawProperties};
use leveret_base::{BrokerError, ConsumerId, SourceSequence};

/// The credentials that a client presents.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// PLAIN or AMQPLAIN.
    Password {
        /// User name.
        user: String,
        /// Password, never logged.
        password: Bytes,
    },
    /// An HTTP bearer token, never logged.
    Token(Bytes),
    /// EXTERNAL: the client's TLS certificate. The SASL response is ignored.
    Certificate,
    /// ANONYMOUS: no credentials.
    Anonymous,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Password { user, .. } => f
                .debug_struct("Password")
                .field("user", user)
                .finish_non_exhaustive(),
            Self::Token(_) => f.write_str("Token"),
            Self::Certificate => f.write_str("Certificate"),
            Self::Anonymous => f.write_str("Anonymous"),
        }
    }
}

/// A request on a channel. The comments name the equivalent AMQP 0-9-1 methods.
#[derive(Clone, Debug)]
pub enum ChannelRequest {
    /// channel.open. Answer: `Done` or `Failed` (limits).
    Open,
    /// No answer. With a `confirm` number, the core later calls [`crate::Frontend::confirm`] or [`crate::Frontend::nack_publish`].
    Publish(PublishRequest),
    /// Equivalent to one `Publish` per message. If one fails the channel, the rest are dropped.
    Publishes(PublishRun),
    /// Checks only that the exchange exists and the user may publish to it, for a publish that is invalid or part of a transaction. Answer:
    /// `Done` or `Failed` (403, 404).
    CheckPublish(Box<PublishRequest>),
    /// tx.commit: applies all settlements and publishes, or none. A publish that has passed `CheckPublish`, with its index as
    /// `confirm`, keeps that route. Answer: `Done` once every queue has stored its messages, or `Failed`, after which the channel still has
    /// the leases.
    Commit {
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    },
    /// No answer. The front end has already removed the leases from the channel's unacknowledged deliveries.
    Settle(Vec<Settlement>),
    /// Like `Settle`. Answer: `Done` once the broker sets have applied the settlements, or `Failed` if that is unknown.
    SettleAndWait(Vec<Settlement>),
    /// No answer. Adds headers to a leased message, for its later deliveries and its dead letter. It precedes the settlement.
    Annotate(crate::Lease, std::sync::Arc<FieldTable>),
    /// Answer: `Done` or `Failed`. The core answers even if the client asked for no response.
    DeclareExchange(ExchangeDeclaration),
    /// Answer: `Done` or `Failed`. CR and LF are already stripped from names here and below.
    DeleteExchange { exchange: String, if_unused: bool },
    /// exchange.bind. Answer: `Done` or `Failed`.
    BindExchange(BindingRequest),
    /// exchange.unbind. Answer: `Done` or `Failed`.
    UnbindExchange(BindingRequest),
    /// Answer: `QueueDeclared` (its name becomes the channel's last queue) or `Failed`.
    DeclareQueue(QueueDeclaration),
    /// Like `DeclareQueue`, for a name that the front end has generated. It may begin with `amq.`.
    DeclareGeneratedQueue(QueueDeclaration),
    /// queue.bind. Answer: `Done` or `Failed`. The empty-name shortcut is already resolved here and below.
    BindQueue(BindingRequest),
    /// queue.unbind. Answer: `Done` or `Failed`.
    UnbindQueue(BindingRequest),
    /// Answer: `Count` or `Failed`.
    PurgeQueue { queue: String },
    /// Answer: `Count` or `Failed`.
    DeleteQueue {
        queue: String,
        if_unused: bool,
        if_empty: bool,
    },
    /// basic.qos global=true. Answer: `Done`. The front end handles global=false itself, through `ConsumeRequest::prefetch`, and then sends
    /// this with 0 if a limit was set.
    LimitChannel { prefetch: u16 },
    /// Answer: `Consuming` or `Failed`. Deliveries follow only after the answer.
    Consume(ConsumeRequest),
    /// basic.consume on `amq.rabbitmq.reply-to`. Answer: `Consuming`; the broker then routes replies for `token`.
    /// The front end substitutes reply-to = `amq.rabbitmq.reply-to.<token>` in publishes, `token` from the answer.
    ConsumeReplies { tag: String },
    /// basic.cancel of a live consumer (unknown tags are answered by the front end). Answer: `Done`.
    Cancel { consumer: ConsumerId },
    /// basic.get. Answer: `GetOk`, `GetEmpty` or `Failed`.
    Get { queue: String, no_ack: bool },
    /// Does nothing. The front end uses it to hold back a method until the publishes before it have been admitted or refused.
    /// Answer: `Done`, immediately.
    Pass,
    /// Replaces the link credit of a consumer that has [`ConsumeRequest::credit`]. No answer, but a report is passed to
    /// [`crate::Frontend::credit_reported`], behind the deliveries that precede it.
    SetCredit {
        consumer: ConsumerId,
        credit: u32,
        report: Option<CreditReport>,
    },
    /// The channel was closed by the client or by an error: drop its consumers and release its leases. Answer: `Done`, after which close-ok
    /// or channel.close is sent.
    Close,
}

/// The moment at which a consumer is told the state of its link credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreditReport {
    /// As soon as the new credit is in force.
    Echo,
    /// After the messages that are ready have been delivered. The remaining credit is then removed.
    Drain,
}

/// Answer to a channel's request.
#[derive(Clone, Debug)]
pub enum ChannelAnswer {
    /// Success. The front end sends the method's ok response, if it has one and no-wait was not set.
    Done,
    /// queue.declare-ok.
    QueueDeclared {
        queue: String,
        messages: u32,
        consumers: u32,
    },
    /// purge-ok, delete-ok.
    Count(u32),
    /// consume-ok. `tag` is the client's, or generated. `token`: reply consumers only.
    Consuming {
        consumer: ConsumerId,
        tag: String,
        no_ack: bool,
        token: Option<String>,
    },
    /// get-ok.
    GetOk {
        lease: Option<Lease>,
        redelivered: bool,
        exchange: Bytes,
        routing_key: Bytes,
        properties: RawProperties,
        body: Bytes,
        messages: u32,
        /// Whether the message is traced. The front end ignores this.
        traced: bool,
    },
    /// get-empty.
    GetEmpty,
    /// A channel or connection error, depending on its code. It is reported with the IDs of the requesting method.
    Failed(BrokerError),
}

/// basic.publish with all its content.
#[derive(Clone, Debug)]
pub struct PublishRequest {
    /// Exchange, bytes as sent.
    pub exchange: Bytes,
    /// Routing key, bytes as sent.
    pub routing_key: Bytes,
    /// CC and BCC keys, in order.
    pub extra_keys: Vec<Bytes>,
    /// The number of trailing `extra_keys` that come from BCC.
    pub bcc_count: usize,
    /// Return it if unroutable.
    pub mandatory: bool,
    /// The properties to store: the client's bytes, with BCC removed and reply-to substituted.
    pub properties: RawProperties,
    /// The body.
    pub body: Body,
    /// The validated `expiration` property, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// Sequence number on the channel from 1, in confirm mode. In tx mode the index in the commit.
    pub confirm: Option<u64>,
    /// Set if a federation link or a migration forwards the message.
    pub link: Option<Box<LinkOptions>>,
}

/// How a message from another broker is published.
#[derive(Clone, Debug, Default)]
pub struct LinkOptions {
    /// The queue that receives the message without routing or delay. The message keeps its exchange and routing key.
    pub queue: Option<Bytes>,
    /// Lets the queues recognise the message if it is forwarded again.
    pub sequence: Option<SourceSequence>,
    /// Whether a broker has written the message's `x-death` header, so that a further dead-lettering continues it.
    pub is_dead_letter: bool,
    /// Whether the message belongs to the queue already, because another broker has stored it there. Its keys then make it no duplicate,
    /// and replace no other message.
    pub is_migrated: bool,
}

/// Consecutive publishes whose properties need no validation or rewriting.
#[derive(Clone, Debug)]
pub struct PublishRun {
    /// The messages.
    pub plain: PlainPublishes,
    /// The first one's sequence number on the channel, in confirm mode.
    pub confirm: Option<u64>,
}

impl PublishRun {
    /// Returns the publishes as individual requests.
    pub fn requests(&self) -> impl Iterator<Item = PublishRequest> {
        let PlainPublishes { method, frames, .. } = &self.plain;
        self.plain
            .contents()
            .zip(0..)
            .map(|(content, at)| PublishRequest {
                exchange: method.exchange.clone(),
                routing_key: method.routing_key.clone(),
                extra_keys: Vec::new(),
                bcc_count: 0,
                mandatory: method.mandatory,
                properties: RawProperties(frames.slice_ref(content.properties)),
                body: Body {
                    parts: [frames.slice_ref(content.body)].into(),
                    size: content.body.len(),
                },
                ttl_ms: None,
                link: None,
                confirm: self.confirm.map(|first| first + at),
            })
    }
}

/// A body as it arrived: one slice per body frame; empty for a 0-byte body.
#[derive(Clone, Debug, Default)]
pub struct Body {
    /// The slices, in order.
    pub parts: SmallVec<Bytes, 1>,
    /// Their total length, bytes.
    pub size: usize,
}

/// exchange.declare.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "AMQP's own names")]
pub struct ExchangeDeclaration {
    pub exchange: String,
    pub kind: String,
    pub passive: bool,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    pub arguments: FieldTable,
}

/// queue.declare. An empty name asks for a generated one.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "AMQP's own names")]
pub struct QueueDeclaration {
    pub queue: String,
    pub passive: bool,
    pub durable: bool,
    pub exclusive: bool,
    pub auto_delete: bool,
    pub arguments: FieldTable,
}

/// queue.bind, exchange.bind and their opposites: `destination` is a queue or an exchange by the request's variant.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "AMQP's own names")]
pub struct BindingRequest {
    pub source: String,
    pub destination: String,
    pub routing_key: String,
    pub arguments: FieldTable,
}

/// basic.consume.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "AMQP's own names")]
pub struct ConsumeRequest {
    pub queue: String,
    /// Empty: the broker generates `amq.ctag-…`. Uniqueness on the channel is already checked.
    pub tag: String,
    pub no_ack: bool,
    /// Whether the front end acknowledges the deliveries itself, as it sends them. They must then arrive at most once.
    pub sends_settled: bool,
    pub exclusive: bool,
    pub arguments: FieldTable,
    /// 0 = unlimited.
    pub prefetch: u16,
    /// A channel-wide limit (qos global=true) is in force.
    pub channel_limited: bool,
    /// The number of deliveries that may be sent before the front end grants more, for protocols with link credit. With `None`, only the
    /// prefetch limits them. With credit and no prefetch, the queue leases only as many messages as there is credit.
    pub credit: Option<u32>,
}

/// One leased message: with the consumer, the delivery number is the fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Consumer, or the channel's holder for basic.get.
    pub consumer: ConsumerId,
    /// Its delivery number.
    pub no: u64,
}

/// Ends the leases `first ..= last` of one consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settlement {
    /// The holder of the leases.
    pub consumer: ConsumerId,
    /// First delivery number.
    pub first: u64,
    /// Last delivery number.
    pub last: u64,
    /// The outcome for all of them.
    pub outcome: SettleOutcome,
}

impl Settlement {
    /// Adds one lease to a list of settlements, and extends the last of them if it can.
    #[inline]
    pub fn append(
        settlements: &mut Vec<Self>,
        Lease { consumer, no }: Lease,
        outcome: SettleOutcome,
    ) {
        match settlements.last_mut() {
            Some(last)
                if (last.consumer, last.last + 1, last.outcome) == (consumer, no, outcome) =>
            {
                last.last = no
            }
            _ => settlements.push(Self {
                consumer,
                first: no,
                last: no,
                outcome,
            }),
        }
    }
}

/// How a client ends a lease, in any protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettleOutcome {
    /// The message is consumed.
    Ack,
    /// The message becomes visible again: `basic.nack` with requeue, or `basic.recover`.
    Requeue,
    /// Like `Requeue`, but it counts as a failed delivery: `basic.reject` with requeue.
    RequeueFailed,
    /// The message is dead-lettered or dropped: `basic.reject` or `basic.nack` without requeue.
    Reject,
}
