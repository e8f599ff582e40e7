//! A queue's side of [receiving over HTTP](crate::set::machine::receive).

use super::WorkQueue;
use super::deliver::DeliveryWait;
use super::waiting_nodes::WaitingNodes;
use crate::set::consumers::Consumer;
use crate::set::index::Piece;
use crate::set::model::{DeathReason, Effects, ReceiveOptions, ReceivedRun};
use crate::set::queue::context::QueueContext;
use leveret_base::{ConsumerId, Position, Timestamp, limits};

impl WorkQueue {
    /// Leases the next messages to `holder`. Also returns whether there were more messages to drop first than one step allows.
    pub fn receive(
        &mut self,
        holder: ConsumerId,
        options: ReceiveOptions,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> (Vec<ReceivedRun>, bool) {
        let received = self.lease_next(holder, options, context, effects);
        self.backlog.set_receiving_group(None);
        received
    }

    pub fn waiting_nodes_mut(&mut self) -> &mut WaitingNodes {
        &mut self.waiting_nodes
    }

    pub fn mark_returned(&mut self, piece: &Piece, first_no: u64) {
        self.tracked.mark_returned(piece, first_no);
    }

    fn lease_next(
        &mut self,
        holder: ConsumerId,
        options: ReceiveOptions,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> (Vec<ReceivedRun>, bool) {
        let mut runs = Vec::new();
        match self.delivery_wait(context) {
            Some(DeliveryWait::Stopped) => return (runs, false),
            Some(DeliveryWait::Requeue) => return (runs, true),
            Some(DeliveryWait::Recall | DeliveryWait::Decision) | None => {}
        }
        let credit = context
            .consumers
            .get(&holder)
            .map_or(0, Consumer::available_credit);
        let count_max = options.count.min(limits::RECEIVE_BATCH_MAX);
        let (mut remaining, mut bytes) = (
            u64::from(count_max)
                .min(credit)
                .min(self.allowance(context)),
            options.bytes,
        );
        let mut budget = limits::DEADLINES_PER_APPLY_MAX.get();
        // This also runs after the last message, so that expired messages behind it do not count as ready.
        while let Some(level) = self.next_priority(context, effects) {
            let Some(head) = self.backlog.head(level, &mut context.backlog()) else {
                break;
            };
            let limit = self.header.config.receive_limit;
            if remaining > 0 && limit.is_some_and(|limit| head.receives >= limit) {
                if budget == 0 {
                    let unfinished = runs.is_empty();
                    return (runs, unfinished);
                }
                budget -= 1;
                if let Some(piece) = self.backlog.take(level, u64::MAX, &mut context.backlog()) {
                    self.dead_letter(piece, DeathReason::DeliveryLimit, context, effects);
                }
                continue;
            }
            let fits = bytes.checked_div(u64::from(head.run.size));
            let fits = fits.unwrap_or(u64::MAX).max(u64::from(runs.is_empty()));
            if remaining.min(fits) == 0 {
                break;
            }
            let Some(mut piece) = self.backlog.take_next(
                level,
                remaining.min(fits),
                &self.header.config,
                &mut context.backlog(),
            ) else {
                break;
            };
            self.backlog.set_receiving_group(Some(piece.run.group));
            self.take_tokens(&piece, context);
            remaining -= u64::from(piece.run.count);
            bytes = bytes.saturating_sub(piece.run.bytes());
            if piece.receives == 0 {
                piece.received = context.now;
            }
            piece.receives = piece.receives.saturating_add(1);
            let count = u64::from(piece.run.count);
            context.totals.got_manual += count;
            self.header.counters.got += count;
            runs.push(ReceivedRun {
                delivery: self.lease(holder, piece, context),
                receives: piece.receives,
                first: piece.received,
            });
        }
        (runs, false)
    }

    /// Deletes a returned message, whether it is ready or delayed.
    pub fn delete_waiting(
        &mut self,
        position: Position,
        due: Timestamp,
        context: &mut QueueContext,
    ) {
        let piece = match due {
            Timestamp(0) => self
                .backlog
                .remove_returned(position, &mut context.backlog()),
            due => self.take_delayed(due, position, context),
        };
        let Some(piece) = piece else { return };
        self.forget(&piece, context.store.get_mut());
        context.totals.acked += 1;
        self.header.counters.acked += 1;
        context.live.remove(position, 1);
    }
}
