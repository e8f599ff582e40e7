//! The commands and queries of [lease pools](crate::set::queue::work::pool).

use super::{work_queue, work_queue_mut};
use crate::set::machine::parts::{Deliveries, QueueView};
use crate::set::model::{Command, Effect, Effects, OldRule};
use crate::set::queue::{Pool, WorkQueue};
use leveret_base::{ConsumerId, PipeId, QueueId, Timestamp};

impl QueueView<'_> {
    /// Returns whether `pipe` could open a pool, and the queue has at least as many ready messages as `backlog_for` its number of active
    /// consumers. O(consumers of the queue).
    #[must_use]
    pub fn can_open_pool(
        self,
        queue: QueueId,
        pipe: PipeId,
        backlog_for: impl Fn(u64) -> u64,
    ) -> bool {
        let can_open = |queue: &WorkQueue| {
            let consumers = queue.header().subscribers().serving(queue.config()).len() as u64;
            queue.backlog().len() >= backlog_for(consumers)
                && queue.accepts_pool(pipe, self.context)
        };
        !self.context.rules.include(OldRule::NoLeasePools)
            && work_queue(self.queues, queue).is_some_and(can_open)
    }

    /// Returns the number of a queue's ready messages, without those before delivery number `no` in the pool of `pipe`.
    #[must_use]
    pub fn ready_from_pooled(self, queue: QueueId, pipe: PipeId, no: u64) -> u64 {
        work_queue(self.queues, queue).map_or(0, |queue| {
            queue.ready() - queue.pools().ready_before(pipe, no)
        })
    }

    /// Returns whether the pool of `pipe` has the message with delivery number `no`, or the queue has one that is in no pool.
    #[must_use]
    pub fn can_refill_pool(self, queue: QueueId, pipe: PipeId, no: u64) -> bool {
        work_queue(self.queues, queue).is_some_and(|queue| {
            !queue.backlog().is_empty()
                || queue.pools().ready_before(pipe, no) < queue.pools().ready_before(pipe, u64::MAX)
        })
    }

    /// Returns whether a `basic.get` would find nothing and change nothing, unless a deadline has passed.
    #[must_use]
    pub fn has_nothing_to_get(self, queue: QueueId) -> bool {
        work_queue(self.queues, queue).is_some_and(|queue| {
            let leases_ahead = |id| {
                self.context
                    .consumers
                    .get(&id)
                    .is_some_and(|one| one.leased_ahead() > 0)
            };
            queue.ready() == 0
                && queue.config().expires.is_none()
                && !queue.awaits_recall(self.context)
                && !queue.sole_consumer().is_some_and(leases_ahead)
        })
    }
}

impl Deliveries<'_> {
    pub(super) fn open_pool(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        id: ConsumerId,
        size: u32,
        effects: &mut Effects,
    ) {
        let Some(queue) = work_queue_mut(self.queues, queue) else {
            return effects.push(Effect::Cancelled(id));
        };
        queue.open_pool(pipe, id, size, self.context, effects);
    }

    /// Sets the size of a pool. Size 0 closes it.
    pub(super) fn resize_pool(
        &mut self,
        queue: QueueId,
        id: ConsumerId,
        size: u32,
        effects: &mut Effects,
    ) {
        let Some(queue) = work_queue_mut(self.queues, queue) else {
            return;
        };
        queue.resize_pool(id, size, self.context, effects);
    }

    pub(super) fn claim(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        claim: (ConsumerId, u64, u32),
        no_ack: bool,
        effects: &mut Effects,
    ) {
        let Some(queue) = work_queue_mut(self.queues, queue) else {
            return;
        };
        queue.claim(pipe, claim, no_ack, self.context, effects);
    }

    pub(super) fn end_pool_recall(&mut self, queue: QueueId, at: Timestamp, effects: &mut Effects) {
        if let Some(queue) = work_queue_mut(self.queues, queue) {
            queue.end_pool_recall(at, self.context, effects);
        }
    }

    /// Closes the pools of a node's incarnations before `end`, after their consumers have been closed. O(queues).
    pub(super) fn revoke_pools_before(&mut self, end: PipeId, effects: &mut Effects) {
        let is_lost = |pool: &Pool| pool.pipe().node == end.node && pool.pipe() < end;
        for queue in self
            .queues
            .values_mut()
            .filter_map(|queue| queue.as_work_mut())
            .filter(|queue| queue.pools().iter().any(is_lost))
        {
            queue.close_pools(is_lost, true, self.context, effects);
            queue.dispatch(self.context, effects);
        }
    }

    /// Recalls the pools of the queue that a command takes messages from or changes.
    pub(super) fn recall_pools_for(
        &mut self,
        pipe: PipeId,
        command: &Command,
        effects: &mut Effects,
    ) {
        if let Command::Subscribe { queue, .. }
        | Command::Get { queue, .. }
        | Command::Receive { queue, .. }
        | Command::Configure { queue, .. }
        | Command::ChangePart { queue, .. } = command
            && let Some(queue) = work_queue_mut(self.queues, *queue)
        {
            match *command {
                Command::Get { holder, .. } => {
                    queue.recall_pools_for_get(holder, pipe, self.context, effects)
                }
                _ => queue.recall_pools(|_| true, self.context, effects),
            }
        }
    }
}
