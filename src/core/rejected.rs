//! The queues in which a channel has rejected messages recently.
//!
//! A rejected message reaches its dead-letter queue a few commits later. Applications often reject a message and at once fetch it
//! from there with basic.get. So a basic.get that finds nothing waits for the channel's dead letters, and then tries once more.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use leveret_base::{ChannelId, ClusterLevel, QueueId, SetId};
use leveret_queue::set::{Command, Reply};

use super::node::Broker;

/// Dead letters are awaited until this long after the rejection. Their target queue may be full or unavailable.
const DEAD_LETTER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The time of each channel's last rejection in each partition of a queue. Old entries are removed at the channel's next `basic.get`, or
/// when it closes.
#[derive(Debug, Default)]
pub(super) struct Rejections(BTreeMap<(ChannelId, SetId, QueueId), Instant>);

/// The recent rejections of one channel, with their deadlines.
pub(super) struct RecentRejections(Vec<(SetId, QueueId, Instant)>);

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

    pub fn recent(&mut self, channel: ChannelId) -> RecentRejections {
        if !self.0.is_empty() {
            self.expire(Instant::now());
        }
        let recent = self.0.iter().filter(|((of, ..), _)| *of == channel);
        RecentRejections(
            recent
                .map(|((_, set, queue), at)| (*set, *queue, *at + DEAD_LETTER_TIMEOUT))
                .collect(),
        )
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, at| now < *at + DEAD_LETTER_TIMEOUT);
    }
}

impl RecentRejections {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Completes when the queues have no dead letters waiting to be published, or the deadlines have passed.
    pub async fn wait_for_dead_letters(&self, node: &Broker) {
        if node.level() < ClusterLevel::SIXTH {
            return;
        }
        for &(set, queue, deadline) in &self.0 {
            let Some(handle) = node.cluster.set(set) else {
                continue;
            };
            // The command follows the rejection in the same pipe.
            let inspect = Command::InspectPart { queue };
            let published = async {
                while matches!(handle.request(&inspect).await, Ok(Reply::Part(part)) if part.dead_letters > 0)
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            drop(tokio::time::timeout_at(deadline, published).await);
        }
    }
}
