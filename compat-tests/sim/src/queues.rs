//! The queues of a run. The seed combines their features and decides what clients do with them.

use rand::RngExt;
use rand::rngs::StdRng;

use crate::amqp::Field;
use crate::plan::pick;

/// Number of queues that clients publish to and subscribe to, except in the scheduling scenario.
const LIVE: usize = 4;
const DEAD_NAME: &str = "dead";
/// A queue with `x-expires` that gets no messages, and is not part of the plan.
pub const EXPIRING_NAME: &str = "expiring";
/// Time for which a queue with `x-rewind` keeps consumed messages. A move of such a queue takes at least as long.
pub const REWIND_MS: u32 = 3_000;
pub const PRIORITY_MAX: u8 = 2;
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
    /// The queue has `x-max-priority`, and AMQP publishers use all priorities.
    pub priorities: bool,
    /// Its consumers work in shifts, so that the backlog lets their nodes open lease pools.
    pub pooled: bool,
    /// Some consumers do not acknowledge.
    pub auto_ack: bool,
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
    /// The policy key `max-parts`, which lets the controller spread the queue.
    pub max_parts: Option<u32>,
    /// The policy key `failover`.
    pub failover: Option<&'static str>,
    /// The policy key `home-zone`.
    pub home_zone: Option<String>,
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
            && !self.pooled
            && !self.exclusive()
            && self.ttl_ms.is_none()
            && self.limit.is_none()
    }

    /// Whether a spread would break one of the queue's guarantees, so that the broker must refuse it.
    pub fn refuses_spread(&self) -> bool {
        self.single_active
            || self.deduplication
            || self.rewind
            || self.priorities
            || (self.limit.is_some() && self.max_parts.is_none())
    }

    /// The number of sets over which the controller may spread the queue.
    pub fn parts_allowed(&self) -> usize {
        let allowed = self.max_parts.filter(|_| !self.refuses_spread());
        allowed.unwrap_or(1) as usize
    }

    /// Whether the controller can move the queue while it has messages, even if it has several partitions.
    pub fn movable(&self) -> bool {
        !(self.groups
            || self.rewind
            || self.priorities
            || self.limit.is_some()
            || (self.single_active && self.delays))
    }

    /// Whether the queue gets a new partition when its set has lost its quorum.
    pub fn fails_over(&self) -> bool {
        !(self.groups || self.rewind || self.deduplication || (self.single_active && self.delays))
            && self.failover != Some("wait")
    }

    /// Whether that partition delivers before the old one has returned.
    pub fn stays_available(&self) -> bool {
        let by_policy = self
            .failover
            .map_or(self.max_parts.is_some(), |mode| mode == "available");
        by_policy && self.fails_over() && !self.single_active
    }

    /// Whether an operator or a policy may give up the queue's order.
    pub fn may_lose_order(&self) -> bool {
        !self.groups && (self.spread || self.parts_allowed() > 1 || self.stays_available())
    }

    /// Whether the queue accepts and delivers all messages of a hot spot.
    pub fn takes_any_load(&self) -> bool {
        self.pace == Pace::Fast && self.limit.is_none() && !self.groups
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
        if self.priorities {
            arguments.push(("x-max-priority", Field::Number(PRIORITY_MAX.into())));
        }
        if self.single_active {
            arguments.push(("x-single-active-consumer", Field::True));
        }
        arguments
    }
}

/// Chooses the queues of a run. The first has no arguments. With `is_plain`, none needs a policy or an access key.
pub fn choose(rng: &mut StdRng, is_plain: bool) -> Vec<Queue> {
    let mut queues = vec![Queue {
        name: "q1".to_owned(),
        sqs: !is_plain,
        spread: rng.random(),
        ..Queue::default()
    }];
    queues.extend((2..=LIVE).map(|number| combine(rng, number, is_plain)));
    queues.push(Queue {
        name: "jobs".to_owned(),
        pooled: true,
        ..Queue::default()
    });
    queues.push(Queue {
        name: DEAD_NAME.to_owned(),
        spread: true,
        pace: [Pace::Fast, Pace::Idle][rng.random_range(0..2_usize)],
        ..Queue::default()
    });
    for queue in queues.iter_mut().filter(|_| !is_plain) {
        choose_policy(rng, queue);
    }
    queues
}

/// Chooses two queues for each broker set. Most have one feature, so that most can move. The first may be spread.
pub fn choose_for_scheduling(rng: &mut StdRng, sets: usize) -> Vec<Queue> {
    let mut queues = vec![Queue {
        name: "q1".to_owned(),
        sqs: true,
        max_parts: Some(3),
        ..Queue::default()
    }];
    for number in 2..=2 * sets {
        let mut queue = Queue {
            name: format!("q{number}"),
            pace: pick(rng, &[Pace::Fast, Pace::Fast, Pace::Fast, Pace::Slow]),
            ..Queue::default()
        };
        for _ in 0..pick(rng, &[1, 1, 2]) {
            match rng.random_range(0..12) {
                0 | 1 => queue.single_active = true,
                2 | 3 => queue.deduplication = true,
                4 => queue.delays = true,
                5 => queue.groups = !queue.rewind,
                6 => queue.rewind = !queue.groups,
                7 => queue.limit = Some(Limit::RejectPublish(rng.random_range(10..30))),
                8 => (queue.rejects, queue.at_least_once) = (true, rng.random()),
                _ => {}
            }
        }
        choose_policy(rng, &mut queue);
        queues.push(queue);
    }
    queues.push(Queue {
        name: DEAD_NAME.to_owned(),
        ..Queue::default()
    });
    queues
}

/// Queues whose features rule out spreading or failover get these policies too.
fn choose_policy(rng: &mut StdRng, queue: &mut Queue) {
    queue.max_parts = pick(rng, &[None, None, None, Some(2), Some(3)]);
    queue.spread |= queue.groups && !queue.refuses_spread();
    queue.failover = match rng.random_range(0..10) {
        0 => Some("wait"),
        1 => Some("ordered"),
        2 | 3 => Some("available"),
        _ => None,
    };
}

fn combine(rng: &mut StdRng, number: usize, is_plain: bool) -> Queue {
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
        auto_ack: rng.random_bool(0.3),
        spread: true,
        pace: [Pace::Fast, Pace::Fast, Pace::Slow, Pace::Slow, Pace::Idle]
            [rng.random_range(0..5_usize)],
        ..Queue::default()
    };
    queue.at_least_once =
        queue.dead_letters() && !matches!(limit, Some(Limit::DropHead(_))) && rng.random();
    if !is_plain {
        queue.deduplication = rng.random_bool(0.5);
        queue.groups = rng.random_bool(0.25);
        // The broker allows neither of these together with message groups.
        queue.fair = !queue.groups && number.is_multiple_of(2);
        queue.rewind = !queue.groups && rng.random_bool(0.3);
        queue.single_active = rng.random_bool(0.3);
        queue.priorities =
            !queue.groups && !queue.fair && !queue.at_least_once && rng.random_bool(0.6);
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
