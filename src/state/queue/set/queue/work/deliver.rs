//! Delivery from a work queue: choosing the next consumer and the next message.
//!
//! After [`WorkQueue::dispatch`], no consumer that is eligible for a ready message has spare capacity, unless more messages have expired
//! at the head than one step may drop. The order of messages is kept in [`crate::set::backlog`].

use super::WorkQueue;
use super::movers::Recipients;
use crate::set::index::Piece;
use crate::set::model::{DeathReason, Delivery, Effects, OldRule};
use crate::set::queue::context::QueueContext;
use crate::set::queue::header::timers::QueueTimer;
use crate::set::tier::Admission;
use leveret_base::{ConsumerId, Millis, limits};

/// The reason why a work queue delivers nothing, although it may have messages and consumers with capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryWait {
    /// The queue [is stopped](crate::set::queue::header::QueueHeader::is_stopped).
    Stopped,
    /// A node has messages that must not be overtaken, because they were leased ahead or pooled.
    Recall,
    /// A large requeue is not finished.
    Requeue,
    /// A transaction may still requeue messages of a former single active consumer.
    Decision,
}

impl WorkQueue {
    /// Returns why the queue delivers nothing now.
    #[inline]
    pub fn delivery_wait(&self, context: &QueueContext) -> Option<DeliveryWait> {
        if self.header.is_stopped() {
            Some(DeliveryWait::Stopped)
        } else if context.unfinished.requeues_to(self.header.id) {
            Some(DeliveryWait::Requeue)
        } else if self.awaits_decision(context) {
            Some(DeliveryWait::Decision)
        } else {
            (self.awaits_recall(context) || self.pools.withhold_all())
                .then_some(DeliveryWait::Recall)
        }
    }

    /// Returns whether a single active consumer has ended with [prepared](crate::set::machine::prepared) leases.
    #[inline]
    fn awaits_decision(&self, context: &QueueContext) -> bool {
        let holders = self.header.holders();
        let is_in_doubt = |id| {
            let holder = context.consumers.get(id);
            holder.is_some_and(|one| one.session.is_none() && !one.leases.prepared.is_empty())
        };
        self.header.config.single_active
            && holders.len() > self.header.subscribers.attached().len()
            && holders.iter().any(is_in_doubt)
    }

    /// The only consumer that currently gets messages, if there is exactly one.
    pub fn sole_consumer(&self) -> Option<ConsumerId> {
        self.header.subscribers.sole(&self.header.config)
    }

    /// Leases the next run of at most `max` messages to a consumer, unless the queue forbids reserving them. Returns whether it did.
    pub fn reserve_next_run(
        &mut self,
        id: ConsumerId,
        max: u64,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> bool {
        if self.limiter.is_none()
            && let Some(level) = self.next_priority(context, effects)
            && self.header.config.allows_reserving(level)
            && let Some(piece) =
                self.backlog
                    .take_next(level, max, &self.header.config, &mut context.backlog())
        {
            self.deliver(id, piece, None, context, effects);
            return true;
        }
        false
    }

    /// Returns the next consumer, the number of messages that it may get, and whether it may get them all at once.
    fn next_consumer(
        &mut self,
        among: Recipients,
        context: &mut QueueContext,
    ) -> Option<(ConsumerId, u64, bool)> {
        let allowed = match among {
            Recipients::Workers => self.allowance(context),
            Recipients::Movers => u64::MAX,
        };
        if allowed == 0 || self.delivery_wait(context).is_some() {
            return None;
        }
        let movers = self.movers.as_deref().filter(|_| self.limits_workers());
        let is_eligible = among.filter(movers, &self.pools);
        let (id, capacity, alone) = self.header.subscribers.next_with_capacity(
            &self.header.config,
            is_eligible,
            context,
        )?;
        Some((id, capacity.min(allowed), alone))
    }

    /// Returns the consumer that gets a single message in the turn of `next`. A busy worker's prefetch must not collect the slots that
    /// the others wait for. This searches the consumers, so call it only when there is a message.
    fn recipient(
        &mut self,
        next: ConsumerId,
        among: Recipients,
        context: &QueueContext,
    ) -> ConsumerId {
        if !self.header.config.limits_leases()
            || context.rules.include(OldRule::FreeSlotGoesToNextInTurn)
        {
            return next;
        }
        let movers = self.movers.as_deref().filter(|_| self.limits_workers());
        let is_eligible = among.filter(movers, &self.pools);
        self.header
            .subscribers
            .prefer_least_busy(next, is_eligible, context)
            .unwrap_or(next)
    }

    fn limits_workers(&self) -> bool {
        self.header.config.groups || self.limiter.is_some()
    }

    fn deliver_backlog(
        &mut self,
        among: Recipients,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        while !self.backlog.is_empty() {
            let Some((id, capacity, alone)) = self.next_consumer(among, context) else {
                break;
            };
            let Some(level) = self.next_priority(context, effects) else {
                break;
            };
            let (id, max) = if alone {
                (id, self.batch_limit(id, capacity, context))
            } else {
                (self.recipient(id, among, context), 1)
            };
            let Some(piece) =
                self.backlog
                    .take_next(level, max, &self.header.config, &mut context.backlog())
            else {
                break;
            };
            if among == Recipients::Workers {
                self.take_tokens(&piece, context);
            }
            self.deliver(id, piece, None, context, effects);
            if !alone {
                self.header
                    .subscribers
                    .rotate(context.consumers.priority_of(id));
            }
        }
    }

    /// Drops expired heads, and returns the priority level to deliver from. Returns `None` if all are empty, if the next message has not
    /// been fetched from the bucket, or if more has expired than one step may drop.
    pub(crate) fn next_priority(
        &mut self,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> Option<u8> {
        let mut budget = limits::DEADLINES_PER_APPLY_MAX.get();
        loop {
            let (level, head) = self.released_head(context)?;
            let has_expired = head.run.expires_at <= context.now;
            if !has_expired {
                match context.tier.admit(self.header.id, &head.run) {
                    Admission::Lease => return Some(level),
                    Admission::AwaitFetch => return None,
                    Admission::Drop => self.header.arm(
                        QueueTimer::MessageExpiry,
                        context.now.plus(Millis(1)),
                        context,
                    ),
                }
            }
            if budget == 0 {
                // A later search of this step may drop the rest without delivering anything.
                if !context.rules.include(OldRule::DeliveryMayStopAfterExpiry) {
                    self.header
                        .arm(QueueTimer::MessageExpiry, context.now, context);
                }
                return None;
            }
            budget -= 1;
            let piece = self.backlog.take(level, u64::MAX, &mut context.backlog())?;
            if has_expired {
                self.dead_letter(piece, DeathReason::Expired, context, effects);
            } else {
                self.discard(&piece, context);
            }
        }
    }

    /// Returns whether the leader must fetch the next message from the bucket, and asks it to.
    pub fn awaits_fetch(&mut self, context: &mut QueueContext) -> bool {
        !context.tier.is_empty()
            && self.released_head(context).is_some_and(|(_, head)| {
                context.tier.admit(self.header.id, &head.run) == Admission::AwaitFetch
            })
    }

    /// Limits how many of `capacity` messages a consumer gets at once: only one if the queue has groups and the consumer acknowledges.
    fn batch_limit(&self, id: ConsumerId, capacity: u64, context: &QueueContext) -> u64 {
        let no_ack = |id| context.consumers.get(id).is_some_and(|one| one.no_ack);
        match self.backlog.has_groups() && !no_ack(&id) {
            true => 1,
            false => capacity,
        }
    }

    /// Delivers a run directly to consumers, when no other message is waiting. Returns the undelivered remainder.
    pub(super) fn deliver_directly(
        &mut self,
        mut piece: Piece,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> Option<Piece> {
        while let Some((id, capacity, alone)) = self.next_consumer(Recipients::Workers, context) {
            let allowed =
                self.backlog
                    .group_allowance(piece.run.group, context.now, context.store.get_mut());
            if allowed == 0 || self.withholds(&piece) {
                break;
            }
            let (id, max) = if alone {
                (id, self.batch_limit(id, capacity.min(allowed), context))
            } else {
                (self.recipient(id, Recipients::Workers, context), 1)
            };
            let all = max >= u64::from(piece.run.count);
            let part = if all { piece } else { piece.split(max as u32) };
            self.take_tokens(&part, context);
            self.deliver(id, part, None, context, effects);
            if !alone {
                self.header
                    .subscribers
                    .rotate(context.consumers.priority_of(id));
            }
            if all {
                return None;
            }
        }
        Some(piece)
    }

    /// Delivers ready messages while a consumer has capacity. Then enforces the length limit, arms the expiry timer and serves the readers
    /// of retained messages.
    pub fn dispatch(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        self.header.hand_over(context);
        if !self.pools.is_empty() {
            self.check_pools(context, effects);
        }

        self.backlog.refill_buckets(&mut context.backlog());
        self.deliver_backlog(Recipients::Workers, context, effects);
        if self.movers.is_some() && self.limits_workers() {
            self.backlog.ignore_locks(true);
            self.deliver_backlog(Recipients::Movers, context, effects);
            self.backlog.ignore_locks(false);
        }
        if !(self.header.is_rescued
            || context.unfinished.requeues_to(self.header.id)
            || self.awaits_decision(context))
        {
            if !self.pools.is_empty() {
                self.fill_pools(context, effects);
            }
            if self.pools.is_empty() {
                self.dispatch_read_ahead(context, effects);
            }
        }
        if self.may_drop_head(context) {
            self.drop_overflow(context.step_runs(), (0, 0), context, effects);
        }
        self.arm_expiry_timer(context);
        self.dispatch_to_readers(context, effects);
        if !self.waiting_nodes.is_empty() && self.deliverable(context) > 0 {
            self.waiting_nodes.notify(self.header.id, effects);
        }
        if self.backlog.is_sorted() || self.limiter.is_some() {
            self.arm_limits_timer(context);
            self.clear_keys_if_empty(context);
        }
    }

    pub(super) fn arm_expiry_timer(&mut self, context: &mut QueueContext) {
        for level in 0..self.backlog.levels().len() {
            if self.backlog.levels()[level].is_empty() {
                continue;
            }
            let head = self.backlog.expiring_head(
                level as u8,
                &self.header.config,
                &mut context.backlog(),
            );
            if let Some(piece) = head {
                let at = piece.run.expires_at;
                self.header.arm(QueueTimer::MessageExpiry, at, context);
            }
        }
    }

    /// Takes one message for basic.get. With `keeps_unsent`, a holder that does not acknowledge keeps it until its node has read it.
    pub fn get(
        &mut self,
        id: ConsumerId,
        (no_ack, keeps_unsent): (bool, bool),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> Option<Delivery> {
        if self.allowance(context) == 0 {
            return None;
        }
        let level = self.next_priority(context, effects)?;
        let piece =
            self.backlog
                .take_next(level, 1, &self.header.config, &mut context.backlog())?;
        self.take_tokens(&piece, context);
        if let Some(holder) = context.consumers.get_mut(&id) {
            holder.no_ack = no_ack;
            if no_ack && keeps_unsent && holder.queue == self.header.id {
                holder.in_flight.push(piece);
                context.live.add(piece.run.first, 1);
                self.header.holders.insert(id);
            }
        }
        self.header.count_get(no_ack, context);
        Some(self.lease(id, piece, context))
    }
}
