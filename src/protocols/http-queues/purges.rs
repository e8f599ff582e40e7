//! Tracks the queues purged through this node in the last minute, for [`super::QueuesOptions::strict_purge`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use leveret_base::{HashSet, QueueId};

/// The time for which Amazon refuses another purge of the same queue.
pub const PURGE_COOLDOWN: Duration = Duration::from_secs(60);

/// The queues that were purged within [`PURGE_COOLDOWN`].
#[derive(Default)]
pub struct RecentPurges {
    queues: HashSet<QueueId>,
    /// The same queues with their purge times, oldest first.
    started: VecDeque<(Instant, QueueId)>,
}

impl RecentPurges {
    pub fn is_recent(&mut self, queue: QueueId, now: Instant) -> bool {
        let has_expired = |(started, _): &mut (Instant, _)| now - *started >= PURGE_COOLDOWN;
        while let Some((_, expired)) = self.started.pop_front_if(has_expired) {
            self.queues.remove(&expired);
        }
        self.queues.contains(&queue)
    }

    pub fn record(&mut self, queue: QueueId, now: Instant) {
        if self.queues.insert(queue) {
            self.started.push_back((now, queue));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn purge_is_remembered_for_one_minute() {
        let (mut purges, begin) = (RecentPurges::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        let (one, other) = (QueueId(1), QueueId(2));
        purges.record(one, at(0));
        assert!(!purges.is_recent(other, at(30)));
        purges.record(other, at(30));
        assert!(purges.is_recent(one, at(59)));
        assert!(!purges.is_recent(one, at(60)) && purges.is_recent(other, at(60)));
        assert!(!purges.is_recent(other, at(90)));
        assert!(purges.queues.is_empty() && purges.started.is_empty());
    }
}
