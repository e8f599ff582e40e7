//! Purges in the reference model.

use super::*;
use crate::set::model::LateReason;

impl ReferenceModel {
    /// Removes the ready messages. In a queue with groups, also removes those leased by HTTP receives.
    pub(super) fn purge_ready(&mut self, queue: QueueId) -> Reply {
        let pooled = self.purge_pools(queue, false);
        let Some(q) = self.queues.get_mut(&queue) else {
            return Reply::NoQueue;
        };
        if q.is_stream() {
            return Reply::Count(0);
        }
        if q.config.at_least_once {
            q.dead.clear();
        }
        q.previous_replay = None;
        let count = pooled + q.ready.drain(..).count() as u64;
        if q.config.groups {
            let holder = receiver_of(queue);
            self.end(holder, |lease| lease.consumer == holder, |_, _| {});
        }
        Reply::Count(count)
    }

    pub(super) fn purge_waiting(&mut self, queue: QueueId) -> Reply {
        if !self.seventh {
            return Reply::Late(LateReason::LevelTooLow);
        }
        let q = self.queues.get_mut(&queue).filter(|q| !q.is_stream());
        let delayed = q.map_or(0, |q| q.delayed.drain(..).count() as u64);
        match self.purge_ready(queue) {
            Reply::Count(ready) => Reply::Count(ready + delayed),
            other => other,
        }
    }

    pub(super) fn purge_all(&mut self, queue: QueueId) -> Reply {
        let mut holders: Vec<_> = self.leases_of(queue).map(|l| l.consumer).collect();
        let q = self.queues.get_mut(&queue);
        let Some(q) = q.filter(|q| self.sixth && !q.is_stream()) else {
            return self.purge_ready(queue);
        };
        let count = q.ready_count() as usize + q.delayed.drain(..).count() + holders.len();
        if self.seventh && q.config.groups {
            q.deduplication_keys.clear();
        }
        q.retained.clear();
        q.retention_check_at = None;
        self.purge_pools(queue, true);
        self.purge_ready(queue);
        for consumer in self.consumers.values_mut().filter(|c| c.queue == queue) {
            consumer.in_flight.iter_mut().for_each(|m| m.purged = true);
        }
        let leases = self.leases.iter_mut();
        leases
            .filter(|l| l.queue == queue)
            .for_each(|l| l.is_prepared = false);
        holders.sort_unstable();
        holders.dedup();
        for holder in holders {
            self.end(
                holder,
                |l| l.consumer == holder && l.queue == queue,
                |_, _| {},
            );
        }
        Reply::Count(count as u64)
    }
}
