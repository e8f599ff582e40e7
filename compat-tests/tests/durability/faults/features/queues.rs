//! Queues with random combinations of features.

use compat_tests::journal::{Groups, Guarantees, Journal, Millis, Properties, QueueId};
use lapin::types::{AMQPValue, FieldTable};
use rand::RngExt;
use rand::rngs::StdRng;

use Feature::{DeadLetters, Deduplication, Delays, LengthLimit, MessageGroups};
use Feature::{Movable, Removals, Rewind, SingleActive, Spread, Sqs};

/// The deduplication window of an SQS FIFO queue. The AMQP queues have the same.
const DEDUPLICATION_WINDOW: Millis = 300_000;
/// Longer than any fault, so that a message does not leave the retained log before a rewind has delivered it.
const REWIND_WINDOW: Millis = 600_000;
/// A publisher fills the queue during a short pause of its consumer.
const MAX_LENGTH: Millis = 8;
const GROUPS: u8 = 6;
const DELAY_MS: u16 = 1000;

/// A property of a queue, or of the way in which the test uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Its clients use SQS. With message groups it is a FIFO queue.
    Sqs,
    Deduplication,
    /// It has `x-max-length` with `reject-publish`.
    LengthLimit,
    MessageGroups,
    /// Some of its messages are delayed.
    Delays,
    Rewind,
    SingleActive,
    /// Its consumers reject some messages, which go to a dead-letter queue.
    DeadLetters,
    /// It is purged and deleted. The other queues must not lose any message.
    Removals,
    /// It is spread over several broker sets, so it has no order.
    Spread,
    /// It has no feature that would make the broker refuse to move it with a backlog.
    Movable,
}

/// One queue for each row. The row's features are always present, so that every run covers each of them.
const REQUIRED: [&[Feature]; 12] = [
    &[Deduplication, LengthLimit],
    &[Deduplication, Movable],
    &[MessageGroups],
    &[SingleActive, Movable],
    &[Rewind],
    &[DeadLetters, Movable],
    &[Delays],
    &[Removals],
    &[Spread],
    &[Sqs],
    &[Sqs, Removals],
    &[Sqs, MessageGroups, Deduplication],
];
/// Each of these is added to a queue at random, if it fits.
const OPTIONAL: [Feature; 7] = [
    Deduplication,
    LengthLimit,
    MessageGroups,
    Delays,
    Rewind,
    SingleActive,
    DeadLetters,
];
const OPTIONAL_PROBABILITY: f64 = 0.2;

impl Feature {
    /// Whether the broker must refuse to spread a queue with this feature, or else keep its order.
    pub fn forbids_spread(self) -> bool {
        matches!(
            self,
            Deduplication | LengthLimit | MessageGroups | Rewind | SingleActive
        )
    }

    fn fits(self, present: &[Feature]) -> bool {
        let conflicts = |other: &Feature| match (self, *other) {
            (MessageGroups, Rewind) | (Rewind, MessageGroups) => true,
            (_, Movable) => matches!(self, LengthLimit | MessageGroups | Rewind),
            (Delays, SingleActive) | (SingleActive, Delays) => present.contains(&Movable),
            (_, Spread) => self.forbids_spread(),
            // A FIFO queue has no delays for single messages.
            (Delays, Sqs) => present.contains(&MessageGroups),
            (_, Sqs) => self != LengthLimit,
            (one, other) => one == other,
        };
        !present.iter().any(conflicts)
    }
}

/// A queue of the test.
#[derive(Clone)]
pub struct Queue {
    pub id: QueueId,
    pub name: String,
    pub features: Vec<Feature>,
}

/// Draws the queues that are under load, and adds them to the journal.
pub fn draw(rng: &mut StdRng, journal: &Journal) -> Vec<Queue> {
    let queues = REQUIRED.iter().enumerate().map(|(number, required)| {
        let mut features = required.to_vec();
        for feature in OPTIONAL {
            if rng.random_bool(OPTIONAL_PROBABILITY) && feature.fits(&features) {
                features.push(feature);
            }
        }
        Queue::new(&format!("q{number}"), features, journal)
    });
    queues.collect()
}

impl Queue {
    /// Adds a queue to the journal. Its name is `prefix` followed by its features.
    pub fn new(prefix: &str, features: Vec<Feature>, journal: &Journal) -> Self {
        let has = |feature| features.contains(&feature);
        let words = features.iter().map(|feature| format!("-{feature:?}"));
        let fifo = has(Sqs) && has(MessageGroups);
        let suffix = if fifo { ".fifo" } else { "" };
        let name = format!("{prefix}{}{suffix}", words.collect::<String>());
        let groups = match fifo {
            true => Groups::InBatches,
            false => Groups::OneAtATime,
        };
        let guarantees = Guarantees {
            ordered: !(has(Sqs) || has(Spread) || has(MessageGroups)),
            deduplication: has(Deduplication).then_some(DEDUPLICATION_WINDOW),
            groups: has(MessageGroups).then_some(groups),
            single_active: has(SingleActive),
        };
        let id = journal.add_queue(&name, guarantees);
        Self { id, name, features }
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The name of its dead-letter queue, if it has one.
    pub fn dead_letter_queue(&self) -> Option<String> {
        self.has(DeadLetters).then(|| format!("{}-dead", self.name))
    }

    /// Its name, and that of its dead-letter queue.
    pub fn names(&self) -> impl Iterator<Item = String> {
        std::iter::once(self.name.clone()).chain(self.dead_letter_queue())
    }

    /// The arguments of `queue.declare`.
    pub fn arguments(&self) -> FieldTable {
        let number = |value: Millis| AMQPValue::LongLongInt(value.into());
        let text = |value: &str| AMQPValue::LongString(value.into());
        let mut arguments = FieldTable::default();
        let mut set = |name: &str, value| {
            arguments.insert(name.into(), value);
        };
        for feature in &self.features {
            match feature {
                Deduplication => set("x-deduplication", number(DEDUPLICATION_WINDOW)),
                LengthLimit => {
                    set("x-max-length", number(MAX_LENGTH));
                    set("x-overflow", text("reject-publish"));
                }
                MessageGroups => set("x-message-groups", AMQPValue::Boolean(true)),
                Rewind => set("x-rewind", number(REWIND_WINDOW)),
                SingleActive => set("x-single-active-consumer", AMQPValue::Boolean(true)),
                Sqs | Delays | DeadLetters | Removals | Spread | Movable => {}
            }
        }
        if let Some(target) = self.dead_letter_queue() {
            set("x-dead-letter-exchange", text(""));
            set("x-dead-letter-routing-key", text(&target));
        }
        arguments
    }

    /// Draws the properties of a new message.
    pub fn draw_properties(&self, rng: &mut StdRng) -> Properties {
        let delayed = self.has(Delays) && rng.random_ratio(1, 8);
        Properties {
            group: rng.random_range(0..GROUPS),
            delay: if delayed { DELAY_MS } else { 0 },
            expect_dead_letter: self.has(DeadLetters) && rng.random_ratio(1, 4),
        }
    }
}
