//! The queues in which a channel has rejected messages recently.
//!
//! A rejected message reaches its dead-letter queue a few commits later. Applications often reject a message and at once fetch it
//! from there with basic.get. So a basic.get that finds nothing waits for the channel's dead letters, and then tries once more.
//!
//! `queue.delete` waits for the queue's dead letters too, because the client may delete the dead-letter exchange next.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use leveret_base::{ChannelId, QueueId, SetId};
use leveret_queue::set::{Command, Reply};
use leveret_runtime::Backoff;
use leveret_topology::QueueRecord;

use crate::node::Broker;

/// Dead letters are awaited until this long after the rejection. Their target queue may be full or unavailable.
const DEAD_LETTER_TIMEOUT: Duration = Duration::from_secs(1);

/// `queue.delete` waits this long for them.
const DELETION_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two inspections doubles within this range.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);

const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// The time of each channel's last rejection in each partition of a queue. Old entries are removed at the channel's next `basic.get`, or
/// when it closes.
#[derive(Debug, Default)]
pub(crate) struct Rejections(BTreeMap<(ChannelId, SetId, QueueId), Instant>);

/// Partitions that may have dead letters, each with the end of the wait for them.
pub(crate) struct PendingDeadLetters(Vec<(SetId, QueueId, Instant)>);

impl Rejections {
    pub fn record(&mut self, channel: ChannelId, set: SetId, queue: QueueId) {
        let now = Instant::now();
        if self.0.insert((channel, set, queue), now).is_none() {
            self.expire(now);
        }
    }

    pub fn forget(&mut self, channel: ChannelId) {
        self.0.retain(|(owner, ..), _| *owner != channel);
    }

    pub fn recent(&mut self, channel: ChannelId) -> PendingDeadLetters {
        if !self.0.is_empty() {
            self.expire(Instant::now());
        }
        let recent = self.0.iter().filter(|((of, ..), _)| *of == channel);
        PendingDeadLetters(
            recent
                .map(|((_, set, queue), at)| (*set, *queue, *at + DEAD_LETTER_TIMEOUT))
                .collect(),
        )
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, at| now < *at + DEAD_LETTER_TIMEOUT);
    }
}

impl PendingDeadLetters {
    /// Returns the partitions of a queue that is about to be deleted.
    pub fn of_queue(node: &Broker, record: &QueueRecord) -> Self {
        let deadline = Instant::now() + DELETION_TIMEOUT;
        let has_target = node.queue_config(record).dead_letters;
        let sets = node.usable_sets(record).into_iter().filter(|_| has_target);
        Self(sets.map(|set| (set, record.id, deadline)).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Completes when the queues have no dead letters waiting to be published, or the deadlines have passed.
    pub async fn published(&self, node: &Broker) {
        for &(set, queue, deadline) in &self.0 {
            let Some(handle) = node.cluster.set(set) else {
                continue;
            };
            // The command follows the rejection in the same pipe.
            let inspect = Command::InspectPart { queue };
            let published = async {
                let mut backoff = Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
                while matches!(handle.request(&inspect).await, Ok(Reply::Part(part)) if part.dead_letters > 0)
                {
                    backoff.sleep().await;
                }
            };
            drop(tokio::time::timeout_at(deadline, published).await);
        }
    }
}
