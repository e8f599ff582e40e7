//! Message groups in the reference model. Locks and the next message are found by scanning all messages.

use super::*;

impl ReferenceModel {
    /// Whether a message of this group is leased or waiting for a retry.
    pub(super) fn is_locked(&self, queue: QueueId, group: u32) -> bool {
        let mut awaited = self.queues[&queue].holds.awaited.iter().flatten();
        if self.serves_movers && awaited.next().is_none() {
            return false;
        }
        let retries = self.queues[&queue].delayed.iter();
        let mut retries = retries.filter(|(_, m)| m.acquired > 0);
        let mut leases = self.leases_of(queue);
        let locked = leases.any(|lease| lease.message.group == group)
            || retries.any(|(_, message)| message.group == group);
        group > 0
            && ((locked && self.queues[&queue].config.groups)
                || self.is_limited(queue, Some(group))
                || self.queues[&queue]
                    .holds
                    .awaited
                    .iter()
                    .flatten()
                    .any(|awaited| *awaited == group))
    }

    /// The index of the next message to deliver.
    pub(super) fn next(&self, queue: QueueId) -> Option<usize> {
        let q = &self.queues[&queue];
        if !q.config.groups {
            let levels: BTreeSet<u8> = q.ready.iter().map(|m| m.level).collect();
            return q.top(
                levels
                    .into_iter()
                    .filter_map(|level| self.oldest(queue, level)),
            );
        }
        let more = |open| q.ready.iter().position(|m| m.group == open);
        let more = q
            .receiving_group
            .filter(|open| *open > 0 && !self.is_limited(queue, Some(*open)))
            .and_then(more);
        let mut ready = q.ready.iter();
        more.or_else(|| ready.position(|m| !self.is_locked(queue, m.group)))
    }

    /// The message of a priority level that can expire next.
    pub(super) fn expiring(&self, queue: QueueId, level: u8) -> Option<usize> {
        let q = &self.queues[&queue];
        let regular = (0..q.ready.len()).filter(|at| {
            q.config.limits.group.is_set() && q.ready[*at].level == level && !q.ready[*at].replayed
        });
        q.first_of(regular)
            .into_iter()
            .chain(self.oldest(queue, level))
            .min_by_key(|at| q.ready[*at].expires.unwrap_or(u64::MAX))
    }

    /// The next deliverable message of a priority level.
    pub(super) fn oldest(&self, queue: QueueId, level: u8) -> Option<usize> {
        match self.queues[&queue].config.groups {
            true if level > 0 => None,
            true => self.next(queue),
            false => {
                let q = &self.queues[&queue];
                let own = (0..q.ready.len()).filter(|at| q.ready[*at].level == level);
                let replayed = own.clone().find(|at| q.ready[*at].replayed);
                q.first_of(own.filter(|at| {
                    (!q.ready[*at].replayed || Some(*at) == replayed)
                        && (!self.is_locked(queue, q.ready[*at].group)
                            || Some(*at) == replayed && q.config.limits.group.keeps_order())
                }))
                .filter(|at| !self.is_locked(queue, q.ready[*at].group))
            }
        }
    }

    /// The number of ready messages, or 0 if none can be delivered.
    pub(super) fn deliverable(&self, queue: QueueId) -> u64 {
        if self.is_paused(queue)
            || self.is_limited(queue, None)
            || self.queues[&queue].is_wholly_held()
            || self.awaits_release(queue)
        {
            return 0;
        }
        match self.queues[&queue].is_stream() || self.next(queue).is_some() {
            true => self.queues[&queue].ready.len() as u64,
            false => 0,
        }
    }
}
