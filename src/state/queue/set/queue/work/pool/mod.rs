//! Lease pools: messages that are reserved for one node, which hands them to its clients without waiting for a commit.
//!
//! While none of a node's consumers has capacity, the queue moves its next messages into that node's pool. The node sends the first of
//! them to whichever client becomes free, and then reports that with [`Command::Claim`](crate::set::Command::Claim). From there on it is
//! an ordinary lease of that client.
//!
//! Pools are *shared* if clients on several nodes take messages at the same time. Otherwise a queue has at most one.
//!
//! Invariants:
//! - While a pool holds messages, the queue leases nothing to the clients of its node. A node that sends a pooled message therefore knows
//!   all of that consumer's leases.
//! - Unless the pool is shared, or while it is being recalled, the queue leases nothing at all. Messages are then delivered in order.
//! - A pool is not refilled while a consumer on its node has capacity, so one that does not claim gets its turn when the pool is empty.
//! - While a pool is open, its node's consumers share one sequence of delivery numbers. A claimed message keeps its number.
//! - Pooled messages count as ready. They return unmarked when the node closes the pool.
//! - A node that does not respond to a recall keeps its pool for as long as its leases, because it may have sent the messages. The queue
//!   continues without them, so they return as redelivered.

mod admission;
mod table;

pub(crate) use self::table::{Pool, QueuePools};

use super::WorkQueue;
use crate::set::consumers::Consumer;
use crate::set::index::Timer;
use crate::set::model::{Credit, Effect, Effects, OldRule};
use crate::set::queue::context::QueueContext;
use leveret_base::{ConsumerId, Millis, PipeId, Timestamp, limits};

impl WorkQueue {
    pub fn open_pool(
        &mut self,
        pipe: PipeId,
        id: ConsumerId,
        size: u32,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let Some(conditions) = self.pool_conditions(pipe, context) else {
            return effects.push(Effect::Cancelled(id));
        };
        // Any consumer or get holder may claim, so the numbers start above all of theirs.
        let next_no = if context.rules.include(OldRule::OnePoolForPlainQueues) {
            context.consumers.values().map(|one| one.next_no).max()
        } else {
            let known = self
                .header
                .holders
                .iter()
                .filter_map(|id| context.consumers.get(id));
            known
                .filter(|one| one.queue == self.header.id && !one.read_only)
                .map(|one| one.next_no)
                .max()
        };
        let mut pool = Pool::new(id, pipe, size, next_no.unwrap_or(1), conditions);
        pool.mark_used(context);
        self.pools.all.push(pool);
        self.dispatch(context, effects);
    }

    pub fn resize_pool(
        &mut self,
        id: ConsumerId,
        size: u32,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        match self.pools.all.iter_mut().find(|pool| pool.id == id) {
            None => return,
            Some(_) if size == 0 => self.close_pools(|pool| pool.id == id, false, context, effects),
            Some(pool) => pool.size = size.min(limits::POOLED_MESSAGES_MAX.get()),
        }
        self.dispatch(context, effects);
    }

    /// Leases `count` pooled messages, from delivery number `no` on.
    pub fn claim(
        &mut self,
        pipe: PipeId,
        (id, mut no, mut count): (ConsumerId, u64, u32),
        no_ack: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let first = no;
        let is_valid = context.consumers.get(&id).is_some_and(|one| {
            let takes_leases = one.is_get_holder() || !(one.no_ack || one.read_only);
            one.queue == self.header.id && one.next_no <= no && takes_leases && !one.is_closed()
        });
        while count > 0
            && let Some(pool) = self.pools.of(pipe).filter(|pool| pool.first_no() == no)
            && let Some(piece) = pool.take(count, &mut context.totals)
        {
            pool.mark_used(context);
            if let Some(consumer) = context.consumers.get_mut(&id).filter(|_| is_valid) {
                consumer.next_no = no;
                if consumer.is_get_holder() {
                    consumer.no_ack = no_ack;
                    self.header.touch(context);
                    self.header.count_get(no_ack, context);
                } else {
                    self.count_acknowledged_deliveries(piece.run.count.into(), context);
                }
                self.lease(id, piece, context);
            } else {
                // The consumer was removed after its client had been sent the messages.
                self.requeue(piece, false, context, effects);
            }
            no += u64::from(piece.run.count);
            count -= piece.run.count;
        }
        if no > first {
            self.dispatch(context, effects);
        } else if let Some(holder) = context
            .consumers
            .get_mut(&id)
            .filter(|one| is_valid && one.is_get_holder())
        {
            // The pool was closed first. The client holds this number, so it must not be used again.
            holder.next_no = no.saturating_add(1);
            if !context.rules.include(OldRule::OnePoolForPlainQueues) {
                self.header.add_holder(id);
            }
        }
    }

    /// The number of ready messages in its pools.
    #[inline]
    pub fn pooled(&self) -> u64 {
        self.pools.ready_size().0
    }

    /// Moves ready messages into the pools that have room.
    pub(super) fn fill_pools(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        while !self.backlog.is_empty()
            && let Some((at, max)) = self.pool_to_fill(context)
            && let Some(level) = self.next_priority(context, effects)
            && let Some(head) = self.backlog.head(level, &mut context.backlog())
        {
            if !self.may_pool(level, &head, context) {
                return self.recall_pools(|_| true, context, effects);
            }
            let piece = if context.rules.include(OldRule::OnePoolForPlainQueues) {
                self.backlog.take(level, max, &mut context.backlog())
            } else {
                self.backlog
                    .take_next(level, max, &self.header.config, &mut context.backlog())
            };
            let Some(piece) = piece else { return };
            let pool = &mut self.pools.all[at];
            effects.push(Effect::Deliver(piece.delivery(pool.id, pool.next_no)));
            pool.push(piece, &mut context.totals);
        }
    }

    /// Returns the emptiest pool that can be filled, and how many messages it gets before the choice is made again.
    fn pool_to_fill(&mut self, context: &mut QueueContext) -> Option<(usize, u64)> {
        if self.pools.deadlines().next().is_some() {
            return None;
        }
        let mut best: Option<(usize, u64)> = None;
        for at in 0..self.pools.all.len() {
            let (pipe, room) = (
                self.pools.all[at].pipe,
                self.pools.all[at].room(&self.header.config, context.now),
            );
            if room > 0
                && self
                    .header
                    .subscribers
                    .next_with_capacity(&self.header.config, |_, one| one.pipe == pipe, context)
                    .is_none()
            {
                let filled = |at: &usize| {
                    self.pools.all[*at].count() * 1024 / u64::from(self.pools.all[*at].size)
                };
                best = Some(best.map_or((at, room), |(other, _)| {
                    (std::cmp::min_by_key(other, at, filled), 1)
                }));
            }
        }
        best
    }

    /// Recalls the pools whose conditions have expired, and removes those whose node has claimed the last message instead of closing them.
    pub(super) fn check_pools(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        let now = context.now;
        self.recall_pools(
            |pool| pool.is_ending() || pool.has_expired(now),
            context,
            effects,
        );
    }

    /// Recalls the pools of polling clients when a publish outranks their messages, or has brought the queue near its length limit.
    #[inline]
    pub fn check_pools_after_publish(
        &mut self,
        priority: Option<u8>,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        if self.pools.is_empty()
            || !self.header.subscribers.attached().is_empty()
            || context.rules.include(OldRule::OnePoolForPlainQueues)
        {
            return;
        }
        let outranks = priority.is_some()
            && self
                .pools
                .messages()
                .any(|piece| piece.level < self.header.config.level_of(priority));
        if outranks || self.is_near_length_limit() {
            self.recall_pools(|_| true, context, effects);
        }
    }

    /// Recalls the pools that a get from this node must not overtake.
    pub fn recall_pools_for_get(
        &mut self,
        holder: ConsumerId,
        pipe: PipeId,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let (now, needs_all) = (context.now, self.backlog.is_empty());
        self.recall_pools(
            |pool| {
                needs_all
                    || pool.pipe == pipe
                    || !pool.conditions.is_shared
                    || pool.has_expired(now)
            },
            context,
            effects,
        );
        if !context.rules.include(OldRule::OnePoolForPlainQueues) {
            self.pools.record_get(
                (holder, pipe.node),
                self.pools.withhold_all() && !self.header.is_stopped(),
                now,
            );
        }
    }

    /// Ends pools, because someone else wants messages or the queue changes. If one holds messages, its node is asked to close it.
    pub fn recall_pools(
        &mut self,
        is_selected: impl Fn(&Pool) -> bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.close_pools(
            |pool| pool.count() == 0 && is_selected(pool),
            false,
            context,
            effects,
        );
        for pool in self
            .pools
            .all
            .iter_mut()
            .filter(|pool| !pool.is_ending() && is_selected(pool))
        {
            let until = *pool
                .recalled
                .insert(context.now.plus(Millis(limits::RECALL_WAIT_MS)));
            context
                .deadlines
                .insert(until, Timer::PoolRecall(self.header.id));
            effects.push(Effect::Recalled(pool.id));
        }
    }

    /// Stops waiting for the pools whose nodes had until `at` to close them.
    pub fn end_pool_recall(
        &mut self,
        at: Timestamp,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        if context.rules.include(OldRule::OnePoolForPlainQueues) {
            self.close_pools(|_| true, true, context, effects);
        }
        for pool in &mut self.pools.all {
            pool.conditions.is_overtaken |= pool.recalled.take_if(|until| *until <= at).is_some();
        }
        self.dispatch(context, effects);
    }

    /// Removes the pooled messages, and returns their number. Those that a node has already sent still become leases.
    pub fn purge_pools(&mut self, context: &mut QueueContext, effects: &mut Effects) -> u64 {
        if context.rules.include(OldRule::OnePoolForPlainQueues) {
            self.close_pools(|_| true, false, context, effects);
        }
        let count = self.pooled();
        self.recall_pools(|_| true, context, effects);
        self.pools
            .all
            .iter_mut()
            .for_each(|pool| pool.purge(&mut context.totals));
        count
    }

    /// Removes all pools without waiting for their nodes, and returns the number of ready messages that go with them.
    pub fn discard_pools(&mut self, context: &mut QueueContext, effects: &mut Effects) -> u64 {
        let count = self.purge_pools(context, effects);
        self.close_pools(|_| true, false, context, effects);
        count
    }

    /// Removes pools and returns their messages to the queue, as redelivered if they `may_be_sent`.
    pub fn close_pools(
        &mut self,
        is_selected: impl Fn(&Pool) -> bool,
        may_be_sent: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        while let Some(at) = self.pools.all.iter().position(&is_selected) {
            let mut pool = self.pools.all.remove(at);
            self.pools.all.shrink_to_fit();
            if let Some(until) = pool
                .recalled
                .filter(|until| self.pools.deadlines().all(|other| other != *until))
            {
                context
                    .deadlines
                    .remove(until, Timer::PoolRecall(self.header.id));
            }
            effects.push(Effect::Cancelled(pool.id));
            // Clients may hold pooled numbers whose claims have not arrived.
            let is_old = context.rules.include(OldRule::OnePoolForPlainQueues);
            let may_hold = |one: &&mut Consumer| {
                !one.no_ack
                    && (is_old
                        || (one.pipe == pool.pipe && matches!(one.credit, Credit::Prefetch(_))))
            };
            for id in self.header.subscribers.attached() {
                if let Some(consumer) = context.consumers.get_mut(id).filter(may_hold) {
                    consumer.next_no = consumer.next_no.max(pool.next_no);
                }
            }
            while let Some(mut piece) = pool.take(u32::MAX, &mut context.totals) {
                if pool.conditions.is_purged && !may_be_sent {
                    self.discard(&piece, context);
                } else if may_be_sent || pool.conditions.is_overtaken {
                    context.tier.mark_if_tiered(&mut piece);
                    self.requeue(piece, false, context, effects);
                } else {
                    self.put_back(piece, context);
                }
            }
        }
    }

    /// Gives a consumer the next `count` numbers of its node's pool, if that has one.
    #[inline]
    pub(super) fn number_from_pool(
        &mut self,
        id: ConsumerId,
        count: u32,
        context: &mut QueueContext,
    ) {
        if !self.pools.is_empty()
            && let Some(consumer) = context.consumers.get_mut(&id).filter(|one| !one.read_only)
            && let Some(pool) = self.pools.of(consumer.pipe)
        {
            consumer.next_no = consumer.next_no.max(pool.next_no);
            pool.next_no = consumer.next_no + u64::from(count);
        }
    }
}
