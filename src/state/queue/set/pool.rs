//! The commands and queries of [lease pools](super::queue::pool).

use super::command::Command;
use super::effect::{Effect, Effects};
use super::legacy::OldRule;
use super::machine::SetMachine;
use super::queue::Queue;
use super::queue::pool::Pool;
use leveret_base::{ConsumerId, PipeId, QueueId};

impl SetMachine {
    /// Returns whether `pipe` could open a pool for a queue that has at least `backlog` ready messages. O(consumers of the queue).
    #[must_use]
    pub fn can_open_pool(&self, queue: QueueId, pipe: PipeId, backlog: u64) -> bool {
        let can_open = |queue: &Queue| {
            queue.backlog().len() >= backlog && queue.accepts_pool(pipe, &self.context)
        };
        !self.context.rules.include(OldRule::NoLeasePools)
            && self.queues.get(&queue).is_some_and(|queue| can_open(queue))
    }

    /// Returns the number of a queue's ready messages, without the pooled ones before delivery number `no`.
    #[must_use]
    pub fn ready_from_pooled(&self, queue: QueueId, no: u64) -> u64 {
        self.queues.get(&queue).map_or(0, |queue| {
            queue.backlog().len() + queue.pool().map_or(0, |pool| pool.count_from(no))
        })
    }

    /// Returns whether a `basic.get` would find nothing and change nothing, unless a deadline has passed.
    #[must_use]
    pub fn has_nothing_to_get(&self, queue: QueueId) -> bool {
        self.queues.get(&queue).is_some_and(|queue| {
            let leases_ahead = |id| {
                self.context
                    .consumers
                    .get(&id)
                    .is_some_and(|one| one.leased_ahead() > 0)
            };
            queue.backlog().len() + queue.pooled() == 0
                && queue.config().expires.is_none()
                && !queue.awaits_recall(&self.context)
                && !queue.sole_consumer().is_some_and(leases_ahead)
        })
    }

    pub(super) fn open_pool(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        id: ConsumerId,
        size: u32,
        effects: &mut Effects,
    ) {
        let Some(queue) = self.queues.get_mut(&queue) else {
            return effects.push(Effect::Cancelled(id));
        };
        queue.open_pool(pipe, id, size, &mut self.context, effects);
    }

    /// Sets the size of a pool. Size 0 closes it.
    pub(super) fn resize_pool(
        &mut self,
        queue: QueueId,
        id: ConsumerId,
        size: u32,
        effects: &mut Effects,
    ) {
        let Some(queue) = self.queues.get_mut(&queue) else {
            return;
        };
        queue.resize_pool(id, size, &mut self.context, effects);
    }

    pub(super) fn claim(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        (id, no): (ConsumerId, u64),
        no_ack: bool,
        effects: &mut Effects,
    ) {
        let Some(queue) = self.queues.get_mut(&queue) else {
            return;
        };
        queue.claim(pipe, (id, no), no_ack, &mut self.context, effects);
    }

    /// Closes the pool of a node that did not respond to a recall.
    pub(super) fn revoke_pool(&mut self, queue: QueueId, effects: &mut Effects) {
        if let Some(queue) = self.queues.get_mut(&queue) {
            queue.close_pool(true, &mut self.context, effects);
            queue.dispatch(&mut self.context, effects);
        }
    }

    /// Closes the pools of a node's incarnations before `end`, after their consumers have been closed. O(queues).
    pub(super) fn revoke_pools_before(&mut self, end: PipeId, effects: &mut Effects) {
        let is_lost = |pool: &Pool| pool.pipe().node == end.node && pool.pipe() < end;
        let queues = self
            .queues
            .values()
            .filter(|queue| queue.pool().is_some_and(is_lost));
        for id in queues.map(|queue| queue.id()).collect::<Vec<_>>() {
            self.revoke_pool(id, effects);
        }
    }

    /// Recalls the pool of the queue that a command takes messages from or changes.
    pub(super) fn recall_pool_for(&mut self, command: &Command, effects: &mut Effects) {
        if let Command::Subscribe { queue, .. }
        | Command::Get { queue, .. }
        | Command::Receive { queue, .. }
        | Command::Configure { queue, .. }
        | Command::ChangePart { queue, .. } = command
            && let Some(queue) = self.queues.get_mut(queue)
        {
            queue.recall_pool(&mut self.context, effects);
        }
    }
}
