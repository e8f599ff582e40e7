//! Which queues were purged through this node within the last minute, for [`super::QueuesOptions::strict_purge`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use leveret_base::{HashSet, QueueId};

/// How long Amazon takes no other purge of a queue.
pub const PURGE_LASTS: Duration = Duration::from_secs(60);

/// See the module's head.
#[derive(Default)]
pub struct Purges {
    queues: HashSet<QueueId>,
    /// The same, the oldest first.
    begun: VecDeque<(Instant, QueueId)>,
}

impl Purges {
    pub fn lasts(&mut self, queue: QueueId, now: Instant) -> bool {
        while let Some(&(begun, over)) = self.begun.front()
            && now.duration_since(begun) >= PURGE_LASTS
        {
            self.begun.pop_front();
            self.queues.remove(&over);
        }
        self.queues.contains(&queue)
    }

    pub fn note(&mut self, queue: QueueId, now: Instant) {
        if self.queues.insert(queue) {
            self.begun.push_back((now, queue));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_purge_lasts_a_minute_and_is_then_forgotten() {
        let (mut purges, begin) = (Purges::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        let (one, other) = (QueueId(1), QueueId(2));
        purges.note(one, at(0));
        assert!(!purges.lasts(other, at(30)));
        purges.note(other, at(30));
        assert!(purges.lasts(one, at(59)));
        assert!(!purges.lasts(one, at(60)) && purges.lasts(other, at(60)));
        assert!(!purges.lasts(other, at(90)));
        assert!(purges.queues.is_empty() && purges.begun.is_empty());
    }
}
