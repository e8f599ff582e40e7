//! The queues to which a connection has published, from which the management API counts a queue's publishers.
//!
//! A queue is added when a route to it is cached, so publishes that hit the cache do no work for this. Routes that cannot be cached, such
//! as those of a headers exchange, are recorded only for the first publish to the exchange after each change of the topology.

use parking_lot::Mutex;

use leveret_base::{HashSet, QueueId};
use leveret_control::SharedTopology;

/// The maximum number of queues that are remembered per connection, apart from those of a single route.
const QUEUES_MAX: usize = 16_384;

/// The queues to which one connection has published.
#[derive(Debug, Default)]
pub struct PublishedQueues(Mutex<HashSet<QueueId>>);

impl PublishedQueues {
    /// Returns whether the connection has published to `queue`.
    #[must_use]
    pub fn contains(&self, queue: QueueId) -> bool {
        self.0.lock().contains(&queue)
    }

    /// Adds the queues of a route. At the limit, deleted queues are forgotten first, and all others if that frees less than half.
    pub(crate) fn add(&self, queues: impl Iterator<Item = QueueId>, topology: &SharedTopology) {
        let mut known = self.0.lock();
        if known.len() >= QUEUES_MAX {
            topology.read(|topology| known.retain(|queue| topology.queue_by_id(*queue).is_some()));
            if known.len() > QUEUES_MAX / 2 {
                known.clear();
            }
        }
        known.extend(queues);
    }
}
