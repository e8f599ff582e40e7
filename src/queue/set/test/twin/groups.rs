//! What the twin knows of message groups: who is out is found by looking at all, and what is next by going through the list.

use super::*;

impl Twin {
    /// Somebody has a message of this group, or one waits for its next try.
    pub(super) fn is_out(&self, queue: QueueId, group: u32) -> bool {
        let tries = self.queues[&queue].delayed.iter();
        let mut tries = tries.filter(|(_, m)| m.acquired > 0);
        let mut leases = self.taken(queue);
        let out = leases.any(|lease| lease.message.group == group)
            || tries.any(|(_, message)| message.group == group);
        group > 0 && out
    }

    /// What whoever asks gets next.
    pub(super) fn next(&self, queue: QueueId) -> Option<usize> {
        let q = &self.queues[&queue];
        if !q.config.groups {
            return q.top();
        }
        let more = |open| q.ready.iter().position(|m| m.group == open);
        let more = q.open.filter(|open| *open > 0).and_then(more);
        let mut ready = q.ready.iter();
        more.or_else(|| ready.position(|m| !self.is_out(queue, m.group)))
    }

    /// The message of a level that may end by its age.
    pub(super) fn oldest(&self, queue: QueueId, level: u8) -> Option<usize> {
        match self.queues[&queue].config.groups {
            true if level > 0 => None,
            true => self.next(queue),
            false => self.queues[&queue].head_of(level),
        }
    }

    /// Ready messages, if somebody may have one.
    pub(super) fn left(&self, queue: QueueId) -> u64 {
        if self.queues[&queue].held {
            return 0;
        }
        match self.queues[&queue].is_stream() || self.next(queue).is_some() {
            true => self.queues[&queue].ready.len() as u64,
            false => 0,
        }
    }

    pub(super) fn has_groups(&self, queue: QueueId) -> bool {
        let queue = self.queues.get(&queue);
        queue.is_some_and(|q| q.config.groups)
    }

    /// Also what was received without a connection goes.
    pub(super) fn purge_groups(&mut self, queue: QueueId) -> Reply {
        let q = self.queues.get_mut(&queue).unwrap();
        if q.config.at_least_once {
            q.dead.clear();
        }
        let count = q.ready.drain(..).count() as u64;
        let holder = receiver_of(queue);
        self.end(holder, |lease| lease.consumer == holder, |_, _| {});
        Reply::Count(count)
    }
}
