//! Delivery: choosing the next consumer, leasing messages to it, and dropping messages from a full queue.
//!
//! After [`Queue::dispatch`], no consumer that is eligible for a ready message has spare capacity, unless more messages have expired at the
//! head than one step may drop. The order of messages is kept in [`crate::set::backlog`].

use super::Queue;
use super::context::QueueContext;
use super::movers::Recipients;
use super::timers::QueueTimer;
use crate::set::consumers::LeasedRun;
use crate::set::index::{NEVER, Piece, Timer};
use crate::set::model::{Credit, DeathReason, Delivery, Effect, Effects, OldRule, Overflow};
use crate::set::tier::Admission;
use leveret_base::{ConsumerId, Millis, limits};

impl Queue {
    /// Whether the queue is paused or being rescued, or this partition waits for the messages in the queue's previous broker set.
    pub fn is_paused_or_held(&self) -> bool {
        self.config.pause.is_paused() || self.part.is_held() || self.is_rescued
    }

    /// Like [`Self::is_paused_or_held`], unless the partition still delivers its older messages.
    pub fn is_stopped(&self) -> bool {
        self.config.pause.is_paused() || self.is_wholly_held() || self.is_rescued
    }

    /// Whether the queue is stopped, or waits for messages that were leased ahead, pooled or requeued.
    pub fn withholds_deliveries(&self, context: &QueueContext) -> bool {
        self.is_stopped()
            || self.awaits_recall(context)
            || self.pools.withhold_all()
            || context.unfinished.requeues_to(self.id)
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
        if allowed == 0 || self.withholds_deliveries(context) {
            return None;
        }
        let movers = self.movers.as_deref().filter(|_| self.limits_workers());
        let is_eligible = among.filter(movers, &self.pools);
        let (id, capacity, alone) =
            self.subscribers
                .next_with_capacity(&self.config, is_eligible, context)?;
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
        if !self.config.limits_leases() || context.rules.include(OldRule::FreeSlotGoesToNextInTurn)
        {
            return next;
        }
        let movers = self.movers.as_deref().filter(|_| self.limits_workers());
        let is_eligible = among.filter(movers, &self.pools);
        self.subscribers
            .prefer_least_busy(next, is_eligible, context)
            .unwrap_or(next)
    }

    fn limits_workers(&self) -> bool {
        self.config.groups || self.limiter.is_some()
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
                    .take_next(level, max, &self.config, &mut context.backlog())
            else {
                break;
            };
            if among == Recipients::Workers {
                self.take_tokens(&piece, context);
            }
            self.deliver(id, piece, None, context, effects);
            if !alone {
                self.subscribers.rotate(context.consumers.priority_of(id));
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
        let mut budget = limits::DEADLINES_PER_APPLY_MAX;
        loop {
            let (level, head) = self.released_head(context)?;
            let has_expired = head.run.expires_at <= context.now;
            if !has_expired {
                match context.tier.admit(self.id, &head.run) {
                    Admission::Lease => return Some(level),
                    Admission::AwaitFetch => return None,
                    Admission::Drop => self.arm(
                        QueueTimer::MessageExpiry,
                        context.now.plus(Millis(1)),
                        context,
                    ),
                }
            }
            budget = budget.checked_sub(1)?;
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
                context.tier.admit(self.id, &head.run) == Admission::AwaitFetch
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
                self.subscribers.rotate(context.consumers.priority_of(id));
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
        let is_idle = |id| {
            context
                .consumers
                .get(&id)
                .is_none_or(|one| one.unsettled == 0)
        };
        self.subscribers.hand_over(is_idle);
        if !self.pools.is_empty() {
            self.check_pools(context, effects);
        }
        if self.is_stream() {
            self.dispatch_stream(context, effects);
            return;
        }
        self.backlog.refill_buckets(&mut context.backlog());
        self.deliver_backlog(Recipients::Workers, context, effects);
        if self.movers.is_some() && self.limits_workers() {
            self.backlog.ignore_locks(true);
            self.deliver_backlog(Recipients::Movers, context, effects);
            self.backlog.ignore_locks(false);
        }
        if !(self.is_rescued || context.unfinished.requeues_to(self.id)) {
            if !self.pools.is_empty() {
                self.fill_pools(context, effects);
            }
            if self.pools.is_empty() {
                self.dispatch_read_ahead(context, effects);
            }
            if self.config.overflow == Overflow::DropHead {
                self.drop_overflow(context.step_runs(), (0, 0), context, effects);
            }
        }
        self.arm_expiry_timer(context);
        self.dispatch_to_readers(context, effects);
        if !self.waiting_nodes.is_empty() && self.deliverable(context) > 0 {
            self.waiting_nodes.notify(self.id, effects);
        }
        if self.backlog.is_sorted() || self.limiter.is_some() {
            self.arm_limits_timer(context);
            self.clear_keys_if_empty(context);
        }
    }

    /// Returns the number of messages and of bytes by which the queue exceeds its limits, if these are raised by `allowed`.
    fn excess(&self, newer: (u64, u64), allowed: (u64, u64)) -> (u64, u64) {
        let (length, bytes) = self.limited_size();
        let over = |size: u64, max: Option<u64>, allowed| {
            max.map_or(0, |max| size.saturating_sub(max).saturating_sub(allowed))
        };
        (
            over(length + newer.0, self.config.max_length, allowed.0),
            over(bytes + newer.1, self.config.max_length_bytes, allowed.1),
        )
    }

    /// Returns whether the queue may be longer than its limit, because of a rescue, a requeue or a drop that takes several entries.
    #[cfg(any(test, feature = "sim"))]
    pub fn may_exceed_limit(&self, context: &QueueContext) -> bool {
        let continues = self
            .timers
            .due(QueueTimer::MessageExpiry)
            .is_some_and(|at| at <= context.now.plus(Millis(1)));
        self.is_rescued
            || self.has_raised_limits()
            || context.unfinished.requeues_to(self.id)
            || continues
            || self.protects_held_messages()
    }

    /// Drops the messages beyond the length limits that earlier steps have left.
    pub fn drop_whole_overflow(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        if !(self.is_rescued || self.is_stream())
            && self.timers.due(QueueTimer::MessageExpiry).is_some()
        {
            self.drop_overflow(usize::MAX, (0, 0), context, effects);
        }
    }

    /// Drops the messages beyond the length limits. If a new limit makes that too many for one step, the expiry timer continues.
    /// `newer` is the number and the size of the messages in newer partitions.
    pub(super) fn drop_overflow(
        &mut self,
        mut budget: usize,
        newer: (u64, u64),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        if self.excess(newer, (0, 0)) == (0, 0) {
            self.rescued_size = (0, 0);
            return;
        }
        while self.backlog.regular_size().0 > 0 {
            let (over, over_bytes) = self.excess(newer, self.rescued_size);
            if (over, over_bytes) == (0, 0) || self.would_drop_held_message(context) {
                return;
            }
            if budget == 0 {
                return self.arm(
                    QueueTimer::MessageExpiry,
                    context.now.plus(Millis(1)),
                    context,
                );
            }
            budget -= 1;
            let Some((level, max)) = self.backlog.level_to_drop(&self.config) else {
                return;
            };
            let head = self.backlog.regular_head(level, context.store.get_mut());

            let size = head.map_or(1, |piece| u64::from(piece.run.size)).max(1);
            let over = over.max(over_bytes.div_ceil(size)).clamp(1, max);
            let Some(piece) = self
                .backlog
                .take_regular(level, over, &mut context.backlog())
            else {
                return;
            };
            self.dead_letter(piece, DeathReason::MaxLen, context, effects);
        }
    }

    pub(super) fn arm_expiry_timer(&mut self, context: &mut QueueContext) {
        for level in 0..self.backlog.levels().len() {
            if self.backlog.levels()[level].is_empty() {
                continue;
            }
            let head =
                self.backlog
                    .expiring_head(level as u8, &self.config, &mut context.backlog());
            if let Some(piece) = head {
                let at = piece.run.expires_at;
                self.arm(QueueTimer::MessageExpiry, at, context);
            }
        }
    }

    pub fn deliver(
        &mut self,
        id: ConsumerId,
        piece: Piece,
        offset: Option<u64>,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.number_from_pool(id, piece.run.count, context);
        let consumer = context.consumers.get(&id);
        let ahead = consumer.is_some_and(|consumer| consumer.available_credit() == 0);
        let delivery = Delivery {
            read_ahead: ahead,
            offset,
            ..self.lease(id, piece, context)
        };
        let consumer = context.consumers.get(&id);
        let manual = consumer.is_some_and(|consumer| !consumer.no_ack);
        let count = u64::from(piece.run.count);
        if consumer.is_some_and(|consumer| consumer.read_only) {
            // A reader removes no messages, so it is not counted.
        } else if manual {
            self.count_acknowledged_deliveries(count, context);
        } else {
            context.totals.delivered_auto += count;
            self.counters.delivered_auto += count;
        }
        if let Some(Effect::Deliver(last)) = effects.last_mut()
            && last.consumer == id
            && last.first_no + u64::from(last.count) == delivery.first_no
            && last.first.0 + u64::from(last.count) == delivery.first.0
            && last.size == delivery.size
            && last.offset.map(|offset| offset + u64::from(last.count)) == delivery.offset
            && (
                last.redelivered,
                last.acquired,
                last.failed,
                last.read_ahead,
            ) == (
                delivery.redelivered,
                delivery.acquired,
                delivery.failed,
                delivery.read_ahead,
            )
        {
            last.count += delivery.count;
            return;
        }
        effects.push(Effect::Deliver(delivery));
    }

    /// Leases a run that has left the index to a consumer, or consumes it if the consumer does not acknowledge. Stream and retained
    /// messages stay in their index. Their lease has no deadline, and holds its own reference to the log entry.
    pub fn lease(&mut self, id: ConsumerId, piece: Piece, context: &mut QueueContext) -> Delivery {
        let count = u64::from(piece.run.count);
        let mut delivery = piece.delivery(id, 0);
        if piece.acquired > 0 {
            context.totals.redelivered += count;
            self.counters.redelivered += count;
        }
        let Some(consumer) = context.consumers.get_mut(&id) else {
            return delivery;
        };
        delivery.first_no = consumer.next_no;
        consumer.next_no += count;
        if let Credit::Window(window) = &mut consumer.credit {
            *window = window.saturating_sub(piece.run.count);
        }
        let read_only = consumer.read_only;
        match consumer.no_ack {
            true => self.forget(&piece, context.store.get_mut()),
            false => self.tracked.invalidate_receipts(&piece),
        }
        let deadline = match (self.config.stream.is_some() || read_only, consumer.no_ack) {
            (true, true) => return delivery,
            (true, false) => {
                context.live.add(piece.run.first, count);
                NEVER
            }
            (false, true) => {
                if consumer.until_sent && matches!(consumer.credit, Credit::Window(_)) {
                    consumer.in_flight.push(piece);
                } else {
                    context.live.remove(piece.run.first, count);
                }
                return delivery;
            }
            (false, false) => {
                let visibility = consumer.visibility.unwrap_or(self.config.visibility);
                context.now.plus(visibility)
            }
        };
        let lease = LeasedRun {
            queue: self.id,
            piece,
            deadline,
        };
        consumer.leases.push(delivery.first_no, lease);
        consumer.unsettled += count;
        if read_only {
            return delivery;
        }
        context
            .deadlines
            .arm(&mut consumer.armed, deadline, Timer::Leases(id));
        if let Some(channel) = consumer.limited_channel() {
            context.consumers.count_leased(channel, count);
        }
        self.begin_lease(id, &piece, context);
        if !self.holders.contains(&id) {
            self.holders.insert(id);
        }
        delivery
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
        let piece = self
            .backlog
            .take_next(level, 1, &self.config, &mut context.backlog())?;
        self.take_tokens(&piece, context);
        if let Some(holder) = context.consumers.get_mut(&id) {
            holder.no_ack = no_ack;
            if no_ack && keeps_unsent && holder.queue == self.id {
                holder.in_flight.push(piece);
                context.live.add(piece.run.first, 1);
                self.holders.insert(id);
            }
        }
        self.count_get(no_ack, context);
        Some(self.lease(id, piece, context))
    }

    /// Counts deliveries to a consumer that acknowledges.
    pub(super) fn count_acknowledged_deliveries(&mut self, count: u64, context: &mut QueueContext) {
        let count = self.recalls.count_new_deliveries(count);
        context.totals.delivered_manual += count;
        self.counters.delivered += count;
    }

    pub(super) fn count_get(&mut self, no_ack: bool, context: &mut QueueContext) {
        if no_ack {
            context.totals.got_auto += 1;
            self.counters.got_auto += 1;
        } else {
            context.totals.got_manual += 1;
            self.counters.got += 1;
        }
    }
}
