//! Decides whether a node may open a pool, and which messages a pool may take.
//!
//! A consumer cannot tell a pooled message from one that is on its way to it. A client that polls can, so a queue without consumers has
//! stricter rules.

use super::table::PoolConditions;
use crate::set::index::Piece;
use crate::set::model::OldRule;
use crate::set::queue::context::QueueContext;
use crate::set::queue::work::WorkQueue;
use leveret_base::{Millis, PipeId, limits};

impl WorkQueue {
    pub fn accepts_pool(&self, pipe: PipeId, context: &QueueContext) -> bool {
        self.pool_conditions(pipe, context).is_some()
    }

    /// Returns the conditions on which this node can open a pool now. O(consumers of the queue).
    pub(super) fn pool_conditions(
        &self,
        pipe: PipeId,
        context: &QueueContext,
    ) -> Option<PoolConditions> {
        if self.header.config.decides_each_delivery()
            || [
                self.header.config.max_length,
                self.header.config.max_length_bytes,
            ]
            .into_iter()
            .flatten()
            .any(|limit| limit < limits::POOL_SHARES_OF_LIMIT)
            || self.header.part.is_held()
            || self.delivery_wait(context).is_some()
        {
            return None;
        }
        let attached = || {
            self.header
                .subscribers
                .attached()
                .iter()
                .filter_map(|id| context.consumers.get(id))
        };
        let serving = || {
            self.header
                .subscribers
                .serving(&self.header.config)
                .iter()
                .filter_map(|id| context.consumers.get(id))
        };
        // A consumer that is no longer the single active one has a lower priority. It must not find a pool on its node.
        let priority = serving().next().map(|one| one.priority);
        let has_equal_consumers = serving().all(|one| Some(one.priority) == priority)
            && attached().all(|one| {
                one.pipe != pipe || (one.can_use_pool() && Some(one.priority) == priority)
            });
        let is_plain = !(self.header.config.fair
            || self.backlog.has_lanes()
            || self.header.config.single_active
            || self.header.config.retain.is_some());
        let has_other_nodes = serving().any(|one| one.pipe != pipe);
        let mut conditions = PoolConditions::default();
        let is_suitable = if context.rules.include(OldRule::OnePoolForPlainQueues) {
            is_plain
                && !(has_other_nodes
                    || self.header.config.has_length_limit()
                    || self.header.part.is_sealed()
                    || attached().count() == 1)
        } else if priority.is_none() {
            conditions.until = self.pools.overlap_until(context.now);
            conditions.is_shared = conditions.until.is_some();
            is_plain && !self.is_near_length_limit()
        } else {
            conditions.is_shared = has_other_nodes;
            serving().any(|one| one.pipe == pipe)
                && (!self.header.config.single_active || self.sole_consumer().is_some())
        };
        let fits = self.pools.iter().all(|pool| {
            pool.pipe != pipe
                && (pool.conditions.is_overtaken
                    || (pool.conditions.is_shared && conditions.is_shared))
        });
        (has_equal_consumers && is_suitable && fits).then_some(conditions)
    }

    /// Whether the queue is more than half full. Its limit is then likely to need the exact number of messages.
    pub(super) fn is_near_length_limit(&self) -> bool {
        let (waiting, pooled) = (self.limited_size(), self.pools.ready_size());
        self.header
            .config
            .max_length
            .is_some_and(|max| waiting.0 + pooled.0 > max / 2)
            || self
                .header
                .config
                .max_length_bytes
                .is_some_and(|max| waiting.1 + pooled.1 > max / 2)
    }

    pub(super) fn may_pool(&self, level: u8, head: &Piece, context: &QueueContext) -> bool {
        let is_strict = self.header.subscribers.attached().is_empty()
            || context.rules.include(OldRule::OnePoolForPlainQueues);
        let expires_soon = head.run.expires_at <= context.now.plus(Millis(limits::RECALL_WAIT_MS));
        head.receives == 0
            && self.header.config.allows_reserving(level)
            && !(is_strict && expires_soon)
    }
}
