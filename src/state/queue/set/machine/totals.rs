//! The gauges of a broker set, and the sizes of its queues.

use crate::set::machine::parts::QueueView;

use crate::set::queue::Queue;
use leveret_base::QueueId;

impl Queue {
    /// Returns this queue's share of the gauges of its broker set.
    pub(crate) fn gauges(&self) -> [u64; 8] {
        let (stats, levels) = (self.stats(), self.levels().iter());
        let retained = levels.filter_map(|level| Some(level.history.as_ref()?.retained.size()));
        let (count, bytes) = retained.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1));
        [
            1,
            stats.consumers.into(),
            stats.ready,
            stats.ready_bytes,
            stats.unsettled,
            stats.unsettled_bytes,
            count,
            bytes,
        ]
    }
}

impl QueueView<'_> {
    /// Estimates the uncompressed size of a queue's messages in all states.
    #[must_use]
    pub fn stored_bytes_of(self, queue: QueueId) -> u64 {
        self.queues
            .get(&queue)
            .map_or(0, |queue| queue.stored_bytes())
    }

    /// Returns the sum of [`Self::stored_bytes_of`]. O(queues).
    #[must_use]
    pub fn stored_bytes(self) -> u64 {
        self.queues.values().map(|queue| queue.stored_bytes()).sum()
    }
}
