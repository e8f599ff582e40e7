//! Ends leases, by settlement or by timeout, and uses the freed credit for further deliveries.
//!
//! Credit freed on a limited channel is offered to every consumer of that channel in this broker set, so a step costs at most O(consumers
//! of one channel). The handling of returned messages is in queue/work/leases.rs.

use super::SetMachine;
use super::work_queue_mut;
use crate::set::consumers::SubscriptionStage;
use crate::set::consumers::{Consumer, LeasedRun, TakenLeases, receiver_of};
use crate::set::index::{Piece, Timer};
use crate::set::machine::parts::Deliveries;
use crate::set::model::LateReason;
use crate::set::model::{
    Effect, Effects, OldRule, Outcome, ReceiptClaim, Reply, SendState, TimedOut, TimeoutAction,
};
use crate::set::queue::{Queue, QueueContext};
use leveret_base::{ConsumerId, Millis, QueueId, SessionId, Timestamp, limits};

impl Deliveries<'_> {
    /// Ends or extends the leases `first ..= last` of a consumer.
    pub(super) fn settle(
        &mut self,
        id: ConsumerId,
        first: u64,
        last: u64,
        outcome: Outcome,
        effects: &mut Effects,
    ) {
        if let Outcome::Mark(state) = outcome {
            return self.mark_leases(id, first, last, state);
        }
        let requested = last.checked_sub(first).map_or(0, |n| n.saturating_add(1));
        let (mut budget, mut taken) = (self.context.step_runs(), TakenLeases::new());
        if requested > 0
            && !self.begin_settlement(id, (first, last), outcome, &mut budget, &mut taken)
        {
            let count: u64 = taken
                .iter()
                .map(|(_, lease)| u64::from(lease.piece.run.count))
                .sum();
            let late = &mut self.context.totals.late_settles;
            *late = late.saturating_add(requested - count);
        }
        self.apply_outcome(id, &taken, outcome, effects);
    }

    pub(super) fn mark_leases(&mut self, id: ConsumerId, first: u64, last: u64, state: SendState) {
        let Some(consumer) = self
            .context
            .consumers
            .get_mut(&id)
            .filter(|_| first <= last)
        else {
            return;
        };
        if state == SendState::Uncertain {
            consumer.announced = consumer.announced.min(first.saturating_sub(1));
        }
        let is_receiver = id == receiver_of(consumer.queue);
        consumer.leases.change_pieces(first, last, |piece| {
            if piece.mark(state) && is_receiver {
                piece.receives = piece.receives.saturating_sub(1);
                if piece.receives == 0 {
                    piece.received = Timestamp(0);
                }
            }
        });
        for piece in &mut consumer.in_flight.0 {
            piece.mark(state);
        }
    }

    /// Ends or extends leases that were taken from a consumer.
    pub(super) fn apply_outcome(
        &mut self,
        id: ConsumerId,
        taken: &[(u64, LeasedRun)],
        outcome: Outcome,
        effects: &mut Effects,
    ) {
        if let Outcome::Extend { visibility } = outcome
            && let Some(consumer) = self
                .context
                .consumers
                .get_mut(&id)
                .filter(|one| !one.read_only)
        {
            let deadline = self.context.now.plus(visibility);
            for &(no, lease) in taken {
                consumer
                    .leases
                    .push_extended(no, LeasedRun { deadline, ..lease });
                self.context
                    .deadlines
                    .arm(&mut consumer.armed, deadline, Timer::Leases(id));
            }
            return;
        }
        if let Outcome::Requeue { .. } = outcome {
            self.track_returned(id, taken);
        }
        self.end_leases(
            id,
            taken,
            effects,
            |queue, piece, context, effects| match outcome {
                Outcome::Requeue { failed } => queue.requeue(piece, failed, context, effects),
                Outcome::Reject => queue.reject(piece, context, effects),
                Outcome::Ack | Outcome::Delete | Outcome::Extend { .. } | Outcome::Mark(_) => {
                    queue.acknowledge(&piece, context)
                }
            },
        );
    }

    /// Ends or extends one lease by its receipt, and notifies the consumer that held it.
    pub(super) fn settle_by_receipt(
        &mut self,
        id: ConsumerId,
        no: u64,
        mut outcome: Outcome,
        claim: Option<ReceiptClaim>,
        effects: &mut Effects,
    ) -> Reply {
        let held = |one: &&mut Consumer| {
            let is_settled = self.context.unfinished.overlaps((one.queue, id), no, no);
            let position = one
                .leases
                .position(no)
                .filter(|_| !(one.read_only || is_settled));
            position.is_some_and(|position| claim.is_none_or(|claim| claim.position == position))
        };
        let Some(consumer) = self.context.consumers.get_mut(&id).filter(held) else {
            return claim.map_or(Reply::Late(LateReason::LeaseEnded), |claim| {
                self.settle_expired_receipt(id, no, outcome, claim, effects)
            });
        };
        if let (Outcome::Extend { visibility }, Some(claim)) = (&mut outcome, claim) {
            let end = claim.at.plus(Millis(limits::VISIBILITY_TIMEOUT_MS_MAX));
            *visibility = end.since(self.context.now).min(*visibility);
        }
        if consumer.session.is_some() && !matches!(outcome, Outcome::Extend { .. }) {
            effects.push(Effect::SettledByReceipt(id, no));
        }
        self.settle(id, no, no, outcome, effects);
        Reply::Done
    }

    /// Applies the timeout action after a lease of this consumer timed out, before the message can be delivered to it again. Returns the
    /// queue if that must now be auto-deleted.
    fn time_out(&mut self, id: ConsumerId, effects: &mut Effects) -> Option<QueueId> {
        let consumer = self.context.consumers.get(&id)?;
        let queue = self.queues.get(&consumer.queue)?;
        let config = queue.config();
        let close = match consumer.timeout_action.unwrap_or(config.timeout_action) {
            TimeoutAction::Nothing => return None,
            // A basic.get lease has no consumer to cancel, so its channel is closed.
            TimeoutAction::Cancel if consumer.is_get_holder() => true,
            TimeoutAction::Cancel if !consumer.is_subscribed() => return None,
            TimeoutAction::Cancel => false,
            TimeoutAction::Close => true,
        };
        effects.push(Effect::TimedOut(TimedOut {
            consumer: id,
            close,
            timeout: Some(consumer.visibility.unwrap_or(config.visibility)),
        }));
        // The lease may have ended during an outage. If the consumer's node is running, it cancels the consumer itself.
        let auto_delete = config.auto_delete;
        if auto_delete
            && queue.header().subscribers().attached() == [id]
            && !self.context.rules.include(OldRule::OutageCountsAsDisuse)
        {
            return None;
        }
        self.detach(id).filter(|_| auto_delete)
    }

    /// Passes each ended lease to `each`, then returns the credit and dispatches further messages.
    pub(in crate::set) fn end_leases(
        &mut self,
        id: ConsumerId,
        taken: &[(u64, LeasedRun)],
        effects: &mut Effects,
        mut each: impl FnMut(&mut Queue, Piece, &mut QueueContext, &mut Effects),
    ) {
        let mut touched: Vec<QueueId> = Vec::new();
        let mut count = 0;
        let read_only = self
            .context
            .consumers
            .get(&id)
            .is_some_and(|one| one.read_only);
        for (_, lease) in taken {
            count += u64::from(lease.piece.run.count);
            if read_only {
                self.context.release_entries(&lease.piece);
            } else if let Some(queue) = self.queues.get_mut(&lease.queue) {
                queue.end_lease(id, &lease.piece, self.context);
                each(queue, lease.piece, self.context, effects);
            }
            if touched.last() != Some(&lease.queue) {
                touched.push(lease.queue);
            }
        }
        self.return_credit(id, count, &mut touched);
        if touched.len() > 1 {
            touched.sort_unstable();
            touched.dedup();
        }
        for id in touched {
            self.dispatch(id, effects);
        }
        self.remove_if_idle(id);
    }

    pub(in crate::set) fn dispatch(&mut self, id: QueueId, effects: &mut Effects) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.dispatch(self.context, effects);
        }
    }

    /// Returns the credit of `count` settled messages.
    pub(super) fn return_credit(&mut self, id: ConsumerId, count: u64, touched: &mut Vec<QueueId>) {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        consumer.unsettled -= count;
        let limited = consumer.limited_channel().filter(|_| count > 0);
        self.unpark(id, touched);
        if let Some(key @ (session, channel)) = limited {
            self.context.consumers.count_settled(key, count);
            self.unpark_channel(session, channel, touched);
        }
    }

    pub(super) fn unpark_channel(
        &mut self,
        session: SessionId,
        channel: u16,
        touched: &mut Vec<QueueId>,
    ) {
        for id in self.context.consumers.members_of(session, Some(channel)) {
            self.unpark(id, touched);
        }
    }

    pub(in crate::set) fn unpark(&mut self, id: ConsumerId, touched: &mut Vec<QueueId>) {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        if !consumer.is_subscribed() {
            return;
        }
        if !touched.contains(&consumer.queue) {
            touched.push(consumer.queue);
        }
        if consumer.read_only {
            if let Some(queue) = work_queue_mut(self.queues, consumer.queue) {
                queue.resume_reader(id);
            }
            return;
        }
        let Some(queue) = self.queues.get_mut(&consumer.queue) else {
            return;
        };
        if consumer.parked {
            consumer.parked = false;
            queue.header_mut().resume_consumer(id, consumer.priority);
        }
    }

    /// Removes a cancelled consumer whose last lease has ended.
    pub(super) fn remove_if_idle(&mut self, id: ConsumerId) {
        let keeps_in_flight = !self.context.rules.include(OldRule::UnsentMessagesAreLost);
        let idle = |c: &Consumer| {
            let all_sent = !keeps_in_flight || c.in_flight.is_empty();
            c.stage == SubscriptionStage::Cancelled && c.leases.is_empty() && all_sent
        };
        if self.context.consumers.get(&id).is_some_and(idle) {
            self.remove_consumer(id);
        }
    }

    pub(super) fn remove_consumer(&mut self, id: ConsumerId) {
        let Some(consumer) = self.context.consumers.remove(&id) else {
            return;
        };
        if let Some(at) = consumer.armed {
            self.context.deadlines.remove(at, Timer::Leases(id));
        }
        for piece in consumer.in_flight.iter() {
            let count = u64::from(piece.run.count);
            self.context.live.remove(piece.run.first, count);
        }

        if let Some(queue) = self.queues.get_mut(&consumer.queue) {
            queue.remove_consumer(id);
        }
    }
}

impl SetMachine {
    pub(super) fn expire_leases(
        &mut self,
        id: ConsumerId,
        at: Timestamp,
        budget: &mut usize,
        effects: &mut Effects,
    ) {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        consumer.armed = None;
        if self.context.unfinished.has_consumer(consumer.queue, id) {
            // The end of the settlement arms the timer again.
            return;
        }
        let mut taken = TakenLeases::new();
        while *budget > 0
            && let Some(lease) = consumer.leases.take_due(at)
        {
            *budget -= 1;
            self.context.totals.leases_expired += u64::from(lease.1.piece.run.count);
            taken.push(lease);
        }
        if let Some(next) = consumer.leases.earliest() {
            self.context
                .deadlines
                .arm(&mut consumer.armed, next, Timer::Leases(id));
        }
        self.deliveries().track_returned(id, &taken);
        let deleted_queue = if taken.is_empty() {
            None
        } else {
            self.deliveries().time_out(id, effects)
        };
        self.deliveries()
            .end_leases(id, &taken, effects, |queue, piece, context, effects| {
                queue.expire_lease(piece, context, effects);
            });
        if let Some(deleted_queue) = deleted_queue {
            self.delete(deleted_queue, effects);
            effects.push(Effect::QueueDeleted(deleted_queue));
        }
    }
}
