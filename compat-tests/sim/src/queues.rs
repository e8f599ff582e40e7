//! The queues of a run. The seed combines their features and decides what clients do with them.

use rand::Rng;
use rand::rngs::StdRng;

use crate::amqp::Field;

/// Number of queues that clients publish to.
pub const LIVE: usize = 4;
/// Index of the queue that receives dead letters.
pub const DEAD: usize = LIVE;
const DEAD_NAME: &str = "dead";
/// Time for which a queue with `x-rewind` keeps consumed messages. A move of such a queue takes at least as long.
pub const REWIND_MS: u32 = 3_000;
/// Longer than any run, even if clocks jump.
const DEDUPLICATION_MS: u32 = 86_400_000;

/// A length limit, and what happens at the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    DropHead(u32),
    RejectPublish(u32),
}

/// The speed of a queue's consumers during the load. Afterwards all consumers are fast.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pace {
    #[default]
    Fast,
    /// A backlog builds up.
    Slow,
    /// The queue has no consumers.
    Idle,
}

#[derive(Clone, Debug, Default)]
pub struct Queue {
    pub name: String,
    pub limit: Option<Limit>,
    pub ttl_ms: Option<u32>,
    /// A quorum queue with `x-dead-letter-strategy: at-least-once`.
    pub at_least_once: bool,
    pub deduplication: bool,
    pub groups: bool,
    /// Message groups take turns, so the queue keeps the order only within each group.
    pub fair: bool,
    pub rewind: bool,
    pub single_active: bool,
    /// Publishers delay some messages.
    pub delays: bool,
    /// Consumers reject some messages.
    pub rejects: bool,
    /// SQS clients use the queue too.
    pub sqs: bool,
    /// During the load only SQS clients receive from the queue.
    pub sqs_only: bool,
    /// Operators may spread the queue over several broker sets, which gives up its order.
    pub spread: bool,
    /// Clients purge the queue and take messages with destructive gets.
    pub purges: bool,
    /// Clients delete the queue and declare it again.
    pub deletes: bool,
    pub pace: Pace,
}

impl Queue {
    pub fn dead_letters(&self) -> bool {
        self.ttl_ms.is_some() || self.rejects || matches!(self.limit, Some(Limit::DropHead(_)))
    }

    /// Whether the queue limits which consumers may hold messages at the same time.
    pub fn exclusive(&self) -> bool {
        self.single_active || self.groups
    }

    /// Whether every consumer gets a share of the messages while clients publish.
    pub fn serves_all(&self) -> bool {
        self.pace == Pace::Fast
            && !self.exclusive()
            && self.ttl_ms.is_none()
            && self.limit.is_none()
    }

    /// Whether a spread would break one of the queue's guarantees, so that the broker must refuse it.
    pub fn refuses_spread(&self) -> bool {
        self.exclusive() || self.deduplication || self.rewind || self.limit.is_some()
    }

    pub fn arguments(&self) -> Vec<(&'static str, Field)> {
        let text = |value: &str| Field::Text(value.to_owned());
        let mut arguments = Vec::new();
        if self.dead_letters() {
            arguments.push(("x-dead-letter-exchange", text("")));
            arguments.push(("x-dead-letter-routing-key", text(DEAD_NAME)));
        }
        if self.at_least_once {
            arguments.push(("x-queue-type", text("quorum")));
            arguments.push(("x-dead-letter-strategy", text("at-least-once")));
        }
        if self.at_least_once || matches!(self.limit, Some(Limit::RejectPublish(_))) {
            arguments.push(("x-overflow", text("reject-publish")));
        }
        if let Some(Limit::DropHead(length) | Limit::RejectPublish(length)) = self.limit {
            arguments.push(("x-max-length", Field::Number(length)));
        }
        if let Some(ms) = self.ttl_ms {
            arguments.push(("x-message-ttl", Field::Number(ms)));
        }
        if self.deduplication {
            arguments.push(("x-deduplication", Field::Number(DEDUPLICATION_MS)));
        }
        if self.rewind {
            arguments.push(("x-rewind", Field::Number(REWIND_MS)));
        }
        if self.groups {
            arguments.push(("x-message-groups", Field::True));
        }
        if self.fair {
            arguments.push(("x-fair-queuing", Field::True));
        }
        if self.single_active {
            arguments.push(("x-single-active-consumer", Field::True));
        }
        arguments
    }
}

/// Chooses the queues of a run. The first has no arguments. With `first_level`, none has a feature of a later level.
pub fn choose(rng: &mut StdRng, first_level: bool) -> Vec<Queue> {
    let mut queues = vec![Queue {
        name: "q1".to_owned(),
        sqs: !first_level,
        spread: first_level || rng.random(),
        ..Queue::default()
    }];
    queues.extend((2..=LIVE).map(|number| combine(rng, number, first_level)));
    queues.push(Queue {
        name: DEAD_NAME.to_owned(),
        spread: true,
        pace: [Pace::Fast, Pace::Idle][rng.random_range(0..2_usize)],
        ..Queue::default()
    });
    queues
}

fn combine(rng: &mut StdRng, number: usize, first_level: bool) -> Queue {
    let limit = match rng.random_range(0..6) {
        0 => Some(Limit::DropHead(rng.random_range(0..50))),
        1 | 2 => Some(Limit::RejectPublish(rng.random_range(1..30))),
        _ => None,
    };
    let ttl_ms = rng.random_range(0..100) * 10;
    let mut queue = Queue {
        limit,
        ttl_ms: rng.random_bool(0.25).then_some(ttl_ms),
        rejects: rng.random_bool(0.25),
        spread: true,
        pace: [Pace::Fast, Pace::Fast, Pace::Slow, Pace::Slow, Pace::Idle]
            [rng.random_range(0..5_usize)],
        ..Queue::default()
    };
    queue.at_least_once =
        queue.dead_letters() && !matches!(limit, Some(Limit::DropHead(_))) && rng.random();
    if !first_level {
        queue.deduplication = rng.random_bool(0.5);
        queue.groups = rng.random_bool(0.25);
        // The broker allows neither of these together with message groups.
        queue.fair = !queue.groups && number.is_multiple_of(2);
        queue.rewind = !queue.groups && rng.random_bool(0.3);
        queue.single_active = rng.random_bool(0.3);
        queue.delays = rng.random_bool(0.3);
        queue.sqs = rng.random_bool(0.5);
        queue.sqs_only = queue.sqs && !queue.single_active && !queue.rewind && rng.random_bool(0.4);
        queue.spread = !queue.refuses_spread() && rng.random();
        // A purge excuses the loss of earlier messages, so only one queue is purged.
        queue.purges = number == LIVE && rng.random_bool(0.7);
        queue.deletes = queue.purges && rng.random_bool(0.3);
    }
    if queue.purges && queue.pace == Pace::Fast {
        queue.pace = Pace::Idle;
    }
    queue.name = match queue.groups && queue.deduplication {
        true => format!("q{number}.fifo"),
        false => format!("q{number}"),
    };
    queue
}
