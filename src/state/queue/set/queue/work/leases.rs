//! The beginning and the end of a work queue's leases. A returned message becomes ready again, is delayed, or is dead-lettered.

use super::WorkQueue;
use crate::set::index::Piece;
use crate::set::model::{DeathReason, Delivery, Effect, Effects, OldRule, QueueConfig, SendState};
use crate::set::queue::context::QueueContext;
use crate::set::queue::header::holders::{Recipient, push_delivery};
use leveret_base::{ConsumerId, Millis, Timestamp};

/// The delay of a message that stays beyond its delivery limit. It doubles with each further return.
const BACKOFF_MIN: Millis = Millis(1000);
const BACKOFF_MAX: Millis = Millis(3_600_000);

/// Returns by how many returns a message exceeds the delivery limit, after a return that counts.
fn returns_beyond_limit(config: &QueueConfig, piece: &Piece, failed: bool) -> u32 {
    let counted = if config.count_every_return {
        piece.acquired
    } else {
        piece.failed
    };
    let limit = (config.delivery_limit).filter(|_| failed || config.count_every_return);
    limit.map_or(0, |limit| counted.saturating_sub(limit))
}

impl WorkQueue {
    /// Leases a run that has left the index, and sends it to the consumer.
    pub(super) fn deliver(
        &mut self,
        id: ConsumerId,
        piece: Piece,
        offset: Option<u64>,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.number_from_pool(id, piece.run.count, context);
        let (delivery, recipient) = self.lease_to(id, piece, context);
        let count = u64::from(piece.run.count);
        match recipient {
            // A reader removes no messages, so it is not counted.
            Some(Recipient {
                read_only: true, ..
            }) => {}
            Some(Recipient { no_ack: false, .. }) => {
                self.count_acknowledged_deliveries(count, context)
            }
            _ => self.header.count_deliveries(count, true, context),
        }
        let read_ahead = recipient.is_some_and(|recipient| recipient.is_ahead);
        push_delivery(
            Delivery {
                read_ahead,
                offset,
                ..delivery
            },
            effects,
        );
    }

    /// Leases a run that has left the index, or consumes it if the consumer does not acknowledge.
    pub fn lease(&mut self, id: ConsumerId, piece: Piece, context: &mut QueueContext) -> Delivery {
        self.lease_to(id, piece, context).0
    }

    fn lease_to(
        &mut self,
        id: ConsumerId,
        piece: Piece,
        context: &mut QueueContext,
    ) -> (Delivery, Option<Recipient>) {
        let (delivery, recipient) = self.header.lease(id, piece, context);
        match recipient {
            Some(Recipient { no_ack: true, .. }) => self.forget(&piece, context.store.get_mut()),
            Some(Recipient { read_only, .. }) => {
                self.tracked.invalidate_receipts(&piece);
                if !read_only {
                    self.occupy_slots(id, &piece, context.now);
                }
            }
            None => {}
        }
        (delivery, recipient)
    }

    /// Counts deliveries to a consumer that acknowledges.
    pub(super) fn count_acknowledged_deliveries(&mut self, count: u64, context: &mut QueueContext) {
        let count = self.recalls.count_new_deliveries(count);
        self.header.count_deliveries(count, false, context);
    }

    /// Removes a run whose lease a purge has ended.
    pub fn discard(&mut self, piece: &Piece, context: &mut QueueContext) {
        self.forget(piece, context.store.get_mut());
        context.release_entries(piece);
    }

    /// Adds a run to the pending dead letters, or drops it if there is no dead-letter exchange.
    pub fn dead_letter(
        &mut self,
        piece: Piece,
        reason: DeathReason,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let count = u64::from(piece.run.count);
        self.forget(&piece, context.store.get_mut());
        *match reason {
            DeathReason::Rejected => &mut context.totals.died_rejected,
            DeathReason::Expired => &mut context.totals.died_expired,
            DeathReason::MaxLen => &mut context.totals.died_max_len,
            DeathReason::DeliveryLimit => &mut context.totals.died_delivery_limit,
        } += count;
        if !self.header.config.dead_letters {
            self.header.count_discarded(reason.into(), count);
            context.live.remove(piece.run.first, count);
            return;
        }
        let expired_at = match reason {
            DeathReason::Expired => piece.run.expires_at.min(context.now),
            _ => Timestamp(0),
        };
        for slot in 0..piece.run.count {
            let message = (piece.run.first.plus(slot), piece.run.size);
            let letter =
                self.dead_letters
                    .push(self.header.id, message, (reason, expired_at), context);
            effects.push(Effect::DeadLetter(letter));
        }
    }

    /// Returns an unsettled run from a consumer. It becomes visible again, is delayed, or is dead-lettered.
    pub fn requeue(
        &mut self,
        piece: Piece,
        failed: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.requeue_unless_purged(piece, failed, false, context, effects);
    }

    /// Like [`Self::requeue`]. With `is_purged`, a message that would become ready is removed instead.
    pub fn requeue_unless_purged(
        &mut self,
        mut piece: Piece,
        failed: bool,
        is_purged: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let send_state = std::mem::take(&mut piece.send_state);
        if send_state != SendState::Sent {
            if is_purged {
                return self.discard(&piece, context);
            }
            // Other consumers may have received later messages, so these are out of order.
            let competes =
                !self.header.config.single_active && !self.header.subscribers.attached().is_empty();
            if piece.acquired == 0 && (competes || send_state == SendState::Uncertain) {
                (piece.acquired, piece.is_uncounted) = (1, true);
            }
            return self.put_back_unsent(piece, context);
        }
        (piece.acquired, piece.is_uncounted) = (piece.counted_returns().saturating_add(1), false);
        piece.failed = piece.failed.saturating_add(u32::from(failed));
        let config = &self.header.config;
        if !config.backs_off && returns_beyond_limit(config, &piece, failed) > 0 {
            self.dead_letter(piece, DeathReason::DeliveryLimit, context, effects);
            return;
        }
        while self.tracked.has_picked() && piece.run.count > 1 {
            let one = piece.split(1);
            self.delay_or_put_back(one, failed, is_purged, context);
        }
        self.delay_or_put_back(piece, failed, is_purged, context);
    }

    /// The last step of [`Self::requeue`]. A message that was picked before its due time is delayed again.
    fn delay_or_put_back(
        &mut self,
        piece: Piece,
        failed: bool,
        is_purged: bool,
        context: &mut QueueContext,
    ) {
        if let Some(due) = self.tracked.take_picked(piece.run.first)
            && due > context.now
        {
            let is_postponed = !context.rules.include(OldRule::NoDeliveryLimits);
            self.delay(
                Piece {
                    is_postponed,
                    ..piece
                },
                due,
                context,
            );
            return;
        }
        let config = &self.header.config;
        let retry = (config.delayed_retry).filter(|r| if failed { r.failed } else { r.returned });
        let configured = retry.map_or(0, |retry| {
            retry
                .min
                .0
                .saturating_mul(u64::from(piece.failed.max(1)))
                .min(retry.max.0)
        });
        let backoff = match returns_beyond_limit(config, &piece, failed) {
            0 => 0,
            beyond => BACKOFF_MIN
                .0
                .saturating_mul(2_u64.saturating_pow(beyond - 1))
                .min(BACKOFF_MAX.0),
        };
        if backoff > 0 {
            self.header.count_backoffs(piece.run.count.into());
        }
        if let span @ 1.. = configured.max(backoff) {
            let piece = Piece {
                is_postponed: false,
                ..piece
            };
            return self.delay(piece, context.now.plus(Millis(span)), context);
        }
        if is_purged {
            self.discard(&piece, context);
        } else {
            self.put_back(piece, context);
        }
    }
}
