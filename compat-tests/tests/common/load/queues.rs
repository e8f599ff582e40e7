//! The kinds of queues under load, and their consumers.

use compat_tests::history::ConsumerMode;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, ConnectionProperties};

const PREFETCH: u16 = 50;
/// Fewer than publishers have in flight, so that the queue fills up.
const SMALL_PREFETCH: u16 = 4;
/// The length limit of `Refuses` and `Overflows` queues.
const LENGTH_MAX: i32 = 8;
/// Short enough that all waiting messages expire together during a fault.
const TTL_MS: i32 = 300;

/// The behaviour of a queue under load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum QueueKind {
    /// Its consumers acknowledge.
    #[default]
    Plain,
    /// Its consumers use no-ack mode.
    NoAck,
    /// Expired and rejected messages are dead-lettered at least once.
    Expires,
    /// Has a length limit and no consumer, so every message is dead-lettered, mostly by `drop-head`.
    Overflows,
    /// Has a length limit, and rejects publishes beyond it.
    Refuses,
}

/// The behaviour of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsumerRole {
    /// Acknowledges messages and requeues some. The value is its prefetch.
    Acks(u16),
    /// Consumes in no-ack mode.
    NoAck,
    /// Acknowledges one, rejects the next.
    Rejects,
    /// Consumes the dead-letter queue with acks.
    DeadLetters,
}

impl QueueKind {
    /// The consumers of such a queue, when the plan specifies `count` per queue.
    pub fn roles(self, count: usize) -> Vec<ConsumerRole> {
        match self {
            Self::Plain => vec![ConsumerRole::Acks(PREFETCH); count],
            Self::NoAck => vec![ConsumerRole::NoAck; count],
            Self::Expires => vec![ConsumerRole::Rejects, ConsumerRole::DeadLetters],
            Self::Overflows => vec![ConsumerRole::DeadLetters; count],
            Self::Refuses => vec![ConsumerRole::Acks(SMALL_PREFETCH); count],
        }
    }

    /// Whether the queue has a dead-letter queue.
    fn has_dead_letter_queue(self) -> bool {
        matches!(self, Self::Expires | Self::Overflows)
    }

    fn arguments(self, name: &str) -> FieldTable {
        let text = |text: &str| AMQPValue::LongString(text.into());
        let mut all = Vec::new();
        if self.has_dead_letter_queue() {
            all.push(("x-message-ttl", AMQPValue::LongInt(TTL_MS)));
            all.push(("x-dead-letter-exchange", text("")));
            all.push(("x-dead-letter-routing-key", text(&dead_letter_queue(name))));
        }
        match self {
            Self::Plain | Self::NoAck => {}
            Self::Expires => {
                all.push(("x-queue-type", text("quorum")));
                all.push(("x-overflow", text("reject-publish")));
                all.push(("x-dead-letter-strategy", text("at-least-once")));
            }
            Self::Overflows => all.push(("x-max-length", AMQPValue::LongInt(LENGTH_MAX))),
            Self::Refuses => {
                all.push(("x-max-length", AMQPValue::LongInt(LENGTH_MAX)));
                all.push(("x-overflow", text("reject-publish")));
            }
        }
        let mut arguments = FieldTable::default();
        for (name, value) in all {
            arguments.insert(name.into(), value);
        }
        arguments
    }
}

impl ConsumerRole {
    /// The delivery guarantee that applies to this consumer.
    pub fn mode(self) -> ConsumerMode {
        match self {
            Self::Acks(_) => ConsumerMode::ManualAck,
            Self::NoAck => ConsumerMode::NoAck,
            Self::Rejects | Self::DeadLetters => ConsumerMode::DeadLetters,
        }
    }

    /// The queue that it consumes, if publishers send to `name`.
    pub fn queue(self, name: &str) -> String {
        match self {
            Self::DeadLetters => dead_letter_queue(name),
            _ => name.to_owned(),
        }
    }

    pub fn prefetch(self) -> u16 {
        match self {
            Self::Acks(limit) => limit,
            _ => PREFETCH,
        }
    }
}

/// The name of the dead-letter queue of `name`.
fn dead_letter_queue(name: &str) -> String {
    format!("{name}-dead")
}

/// The queue names, followed by those of their dead-letter queues.
pub fn with_dead_letter_queues(names: &[String], kinds: &[QueueKind]) -> Vec<String> {
    let dead_letter_queues = names
        .iter()
        .zip(kinds)
        .filter(|(_, kind)| kind.has_dead_letter_queue());
    let dead_letter_queues = dead_letter_queues.map(|(name, _)| dead_letter_queue(name));
    names.iter().cloned().chain(dead_letter_queues).collect()
}

/// Declares durable queues, at `url`.
pub async fn declare_kinds(url: &str, prefix: &str, kinds: &[QueueKind]) -> Vec<String> {
    let connection = Connection::connect(url, ConnectionProperties::default());
    let connection = connection.await.expect("connected");
    let channel = connection.create_channel().await.expect("a channel");
    let name = |number: usize| format!("{prefix}-{number}");
    let names: Vec<String> = (0..kinds.len()).map(name).collect();
    for (name, kind) in names.iter().zip(kinds) {
        let mut queues = vec![(name.clone(), kind.arguments(name))];
        if kind.has_dead_letter_queue() {
            queues.push((dead_letter_queue(name), FieldTable::default()));
        }
        for (name, arguments) in queues {
            let durable = QueueDeclareOptions::durable();
            let declared = channel.queue_declare(name.as_str().into(), durable, arguments);
            declared.await.expect("declared");
        }
    }
    names
}
