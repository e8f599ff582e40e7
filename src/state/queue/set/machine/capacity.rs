//! Consumer capacity: the share of a queue's consumers that can take a message now.
//!
//! It is computed from the leases when it is requested, so deliveries do no work for it.

use crate::set::consumers::Consumer;
use crate::set::machine::parts::QueueView;
use leveret_base::{QueueId, Timestamp};

/// How many of a queue's consumers can take a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerCapacity {
    /// The active consumers that are neither at their prefetch limit nor stuck.
    pub available: u64,
    /// The consumers, other than those that wait to become the single active consumer.
    pub active: u64,
}

impl ConsumerCapacity {
    /// Returns the share of available consumers, or 0 if there are no consumers.
    #[must_use]
    pub fn fraction(self) -> f64 {
        self.available as f64 / self.active.max(1) as f64
    }
}

impl std::ops::AddAssign for ConsumerCapacity {
    fn add_assign(&mut self, other: Self) {
        self.available += other.available;
        self.active += other.active;
    }
}

/// A queue's backlog, and whether its consumers could take more. A link uses it to decide whether to fetch messages from elsewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueDemand {
    /// The number of messages that count towards the length limit.
    pub ready: u64,
    /// Their body size, if it is known.
    pub ready_bytes: Option<u64>,
    /// Whether no message is ready, and a long poll is waiting or a consumer of priority 0 or more has credit. Links consume with
    /// priority -1, so that they do not pass messages back and forth.
    pub wants_messages: bool,
}

impl QueueView<'_> {
    /// Returns the demand of a queue's partition in this broker set. O(consumers).
    #[must_use]
    pub fn queue_demand(self, queue: QueueId) -> Option<QueueDemand> {
        let queue = self.queues.get(&queue)?;
        let consumers = queue.header().subscribers().serving(queue.config());
        let mut consumers = consumers
            .iter()
            .filter_map(|id| self.context.consumers.get(id));
        let is_free = |consumer: &Consumer| {
            consumer.priority >= 0 && self.context.consumers.capacity(consumer) > 0
        };
        let (header, stats) = (queue.header(), queue.stats());
        let is_open = !(header.is_stopped() || header.part().is_held());
        let pooled_bytes = queue
            .as_work()
            .map_or(0, |queue| queue.pools().ready_size().1);
        let has_long_poll = queue
            .as_work()
            .is_some_and(|queue| !queue.waiting_nodes().is_empty());
        Some(QueueDemand {
            ready: stats.ready + stats.delayed,
            ready_bytes: Some(
                stats.ready_bytes - pooled_bytes
                    + queue.delayed().map_or(0, |delayed| delayed.bytes()),
            ),
            wants_messages: stats.ready == 0
                && is_open
                && (has_long_poll || consumers.any(is_free)),
        })
    }

    /// Returns the capacity of a queue's consumers in this broker set at time `now`. O(consumers).
    #[must_use]
    pub fn consumer_capacity(self, queue: QueueId, now: Timestamp) -> ConsumerCapacity {
        let mut capacity = ConsumerCapacity::default();
        let Some(queue) = self.queues.get(&queue) else {
            return capacity;
        };
        let active = queue.header().subscribers().serving(queue.config());
        for consumer in active
            .iter()
            .filter_map(|id| self.context.consumers.get(id))
        {
            let has_credit = self.context.consumers.capacity(consumer) > 0;
            capacity.active += 1;
            capacity.available +=
                u64::from(has_credit && !consumer.is_stuck(queue.config().visibility, now));
        }
        capacity
    }
}
