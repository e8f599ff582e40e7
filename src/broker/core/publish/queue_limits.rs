//! Applies a queue's own delay and maximum message size to every publish, whatever its protocol or exchange.
//!
//! Only the settings that SQS and CMQ store count. Declaration arguments with the same names do not, because RabbitMQ ignores them.

use leveret_amqp::RawProperties;
use leveret_amqp::value::as_int;
use leveret_base::{BrokerError, ErrorCode, Millis, QueueId};
use leveret_topology::route::QueueTarget;
use leveret_topology::{QueueRecord, Topology};

/// The delays and size limits of a route's queues.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueLimits {
    /// The queues that delay new messages, ordered by ID.
    delays: Vec<(QueueId, Millis)>,
    /// The lowest size limit among the queues, in bytes.
    size_max: Option<u64>,
    /// The name and limit of a queue that was left out of the route because the message is too large for it.
    exceeded: Option<(String, u64)>,
}

fn number_setting(queue: &QueueRecord, name: &str) -> Option<u64> {
    let number = as_int(queue.settings.values.inner().get(name)?)?;
    u64::try_from(number).ok().filter(|number| *number > 0)
}

impl QueueLimits {
    /// Reads the limits of the targets, and removes those for which a body of `size` bytes is too large.
    pub fn apply(topology: &Topology, targets: &mut Vec<QueueTarget>, size: usize) -> Self {
        let mut limits = Self::default();
        targets.retain(|target| {
            let Some(queue) = topology.queue_table().governing_queue(target.queue) else {
                return true;
            };
            if let Some(size_max) = number_setting(queue, "max-message-size") {
                if size as u64 > size_max {
                    limits.exceeded = Some((queue.name.clone(), size_max));
                    return false;
                }
                limits.size_max = Some(size_max.min(limits.size_max.unwrap_or(u64::MAX)));
            }
            if let Some(delay) = number_setting(queue, "delay").map(Millis) {
                // The two IDs differ during a hold, which may end before a transaction commits.
                limits
                    .delays
                    .extend([(target.queue, delay), (queue.id, delay)]);
            }
            true
        });
        limits.delays.sort_unstable();
        limits.delays.dedup();
        limits
    }

    /// Returns whether the route's queues treat all messages alike.
    pub fn is_empty(&self) -> bool {
        self.delays.is_empty() && self.size_max.is_none()
    }

    /// Returns whether every queue of the route accepts a body of this size.
    #[inline]
    pub fn accepts(&self, size: usize) -> bool {
        self.size_max.is_none_or(|size_max| size as u64 <= size_max)
    }

    /// Returns whether no queue was left out, so that the route also holds for smaller messages.
    #[inline]
    pub fn is_complete(&self) -> bool {
        self.exceeded.is_none()
    }

    /// Returns the reason why a queue was left out.
    #[inline]
    pub fn size_error(&self, size: usize) -> Option<BrokerError> {
        let (queue, size_max) = self.exceeded.as_ref()?;
        let text =
            format!("message size {size} is larger than max size {size_max} of queue '{queue}'");
        Some(BrokerError::new(ErrorCode::PreconditionFailed, text))
    }

    /// Returns whether the queues' delays apply to a message without a delay of its own. An `x-delay` of 0 overrides them.
    #[inline]
    pub fn delays(&self, properties: &RawProperties) -> bool {
        !self.delays.is_empty()
            && properties.header(b"x-delay").as_ref().and_then(as_int) != Some(0)
    }

    /// Returns a queue's delay.
    pub fn delay_of(&self, queue: QueueId) -> Option<Millis> {
        let at = self
            .delays
            .binary_search_by_key(&queue, |(queue, _)| *queue);
        at.ok().map(|at| self.delays[at].1)
    }
}
