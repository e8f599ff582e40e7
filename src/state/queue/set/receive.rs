//! Messages received over HTTP, and the lifecycle of their leases.
//!
//! An HTTP client disconnects before it has processed its messages. Each queue therefore has its own holder for such leases. No session
//! owns it, so only a receipt or the deadline ends them. A receive that finds nothing can register its node, which is notified once when
//! messages arrive and then retries for its waiting requests.
//!
//! One step drops at most `limits::DEADLINES_PER_APPLY_MAX` runs that have reached the receive limit. Receipts and waiting requests are in
//! `leveret_core`.

use super::command::{Credit, Outcome, ReceiptClaim, ReceiveOptions, TimeoutAction};
use super::effect::{DeathReason, Effect, Effects, EndedLease, ReceivedRun, Reply};
use super::lease::{Consumer, InFlightRuns, LeasedRun, Leases};
use super::machine::SetMachine;
use super::queue::{Queue, QueueContext};
use leveret_base::{ConsumerId, Millis, NodeId, PipeId, Position, QueueId, SessionId, limits};

/// Marks the ID of a queue's own holder, whose lower bits are the queue ID. Nodes never generate such IDs.
const RECEIVER_BIT: u64 = 1 << 53;

/// The ID of the holder of a queue's HTTP receives.
#[must_use]
pub fn receiver_of(queue: QueueId) -> ConsumerId {
    ConsumerId(RECEIVER_BIT | queue.0)
}

/// The inverse of [`receiver_of`].
pub(super) fn queue_of(receiver: ConsumerId) -> Option<QueueId> {
    let queue = receiver.0 ^ RECEIVER_BIT;
    (queue < RECEIVER_BIT).then_some(QueueId(queue))
}

fn new_receiver(queue: QueueId) -> Consumer {
    let no_pipe = PipeId {
        node: NodeId(0),
        incarnation: 0,
    };
    Consumer {
        queue,
        session: SessionId(0),
        channel: 0,
        pipe: no_pipe,
        attached: false,
        is_get_holder: true,
        no_ack: false,
        until_sent: false,
        priority: 0,
        credit: Credit::Prefetch(u32::MAX),
        visibility: None,
        timeout_action: Some(TimeoutAction::Nothing),
        parked: false,
        limited: false,
        next_no: 1,
        unsettled: 0,
        leases: Leases::default(),
        in_flight: InFlightRuns::default(),
        armed: None,
        cursor: None,
        read_only: false,
        keep_leases: false,
        read_ahead: 0,
        purged_unsent: 0,
        announced: 0,
        is_overtaken: false,
    }
}

impl SetMachine {
    pub(super) fn receive(
        &mut self,
        pipe: PipeId,
        id: QueueId,
        options: ReceiveOptions,
        effects: &mut Effects,
    ) -> Reply {
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| !queue.is_stream()) else {
            return Reply::NoQueue;
        };
        let context = &mut self.context;
        queue.touch(context);
        let visibility = options.visibility.unwrap_or(queue.config.visibility);
        let holder = receiver_of(id);
        let receiver_entry = context.consumers.entry(holder);
        let receiver_entry = receiver_entry.or_insert_with(|| new_receiver(id));
        receiver_entry.visibility = Some(visibility.min(Millis(limits::VISIBILITY_TIMEOUT_MS_MAX)));
        let (runs, unfinished) = queue.receive(holder, options, context, effects);
        queue.backlog.set_receiving_group(None);
        queue.dispatch(context, effects);
        let remaining = queue.deliverable(context);
        if options.wait && unfinished {
            // Make the waiting node retry.
            effects.push(Effect::Available(pipe, id));
        } else if options.wait && (remaining == 0 || runs.is_empty()) {
            queue.waiting_nodes.register(pipe);
        }
        if runs.is_empty() {
            context.totals.got_nothing += 1;
        }
        Reply::Received {
            runs,
            at: context.now,
            ready: remaining,
        }
    }

    /// Handles a receipt whose lease has ended.
    pub(super) fn settle_expired_receipt(
        &mut self,
        id: ConsumerId,
        no: u64,
        outcome: Outcome,
        claim: ReceiptClaim,
        effects: &mut Effects,
    ) -> Reply {
        let queue = queue_of(id).and_then(|queue| self.queues.get_mut(&queue));
        let Some(queue) = queue else {
            return Reply::EndedLease(EndedLease::Removed);
        };
        match queue.tracked.receipts().get(&claim.position) {
            None => Reply::EndedLease(EndedLease::Removed),
            Some(track) if track.no != no => Reply::EndedLease(EndedLease::Redelivered),
            Some(_) if outcome != Outcome::Delete => Reply::EndedLease(EndedLease::Requeued),
            Some(track) => {
                let due = track.due;
                queue.delete_waiting(claim.position, due, &mut self.context);
                queue.dispatch(&mut self.context, effects);
                Reply::Done
            }
        }
    }

    /// Tracks the messages of ended leases that return to the queue, if they were received over HTTP.
    pub(super) fn track_returned(&mut self, holder: ConsumerId, ended: &[(u64, LeasedRun)]) {
        let queue = queue_of(holder).and_then(|queue| self.queues.get_mut(&queue));
        let Some(queue) = queue else { return };
        for (first, lease) in ended {
            queue.tracked.mark_returned(&lease.piece, *first);
        }
    }

    /// Unregisters `node`, up to this incarnation, from all queues. With `notify`, also wakes it in case it is still alive. O(queues).
    pub(super) fn stop_waiting(
        &mut self,
        node: NodeId,
        incarnation: u64,
        notify: bool,
        effects: &mut Effects,
    ) {
        for (id, queue) in &mut self.queues {
            if let Some(pipe) = queue.waiting_nodes.unregister(node, incarnation) {
                effects.extend(notify.then_some(Effect::Available(pipe, *id)));
            }
        }
    }
}

impl Queue {
    /// Leases the next messages to `holder`. Also returns whether there were more messages to drop first than one step allows.
    fn receive(
        &mut self,
        holder: ConsumerId,
        options: ReceiveOptions,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> (Vec<ReceivedRun>, bool) {
        let mut runs = Vec::new();
        if self.is_paused_or_held() {
            return (runs, false);
        }
        let credit = context
            .consumers
            .get(&holder)
            .map_or(0, Consumer::available_credit);
        let count_max = options.count.min(limits::RECEIVE_BATCH_MAX);
        let (mut remaining, mut bytes) = (u64::from(count_max).min(credit), options.bytes);
        let mut budget = limits::DEADLINES_PER_APPLY_MAX;
        // This also runs after the last message, so that expired messages behind it do not count as ready.
        while let Some(level) = self.next_priority(context, effects) {
            let Some(head) = self.backlog.head(level, context.store.get_mut()) else {
                break;
            };
            let limit = self.config.receive_limit;
            if remaining > 0 && limit.is_some_and(|limit| head.receives >= limit) {
                if budget == 0 {
                    let unfinished = runs.is_empty();
                    return (runs, unfinished);
                }
                budget -= 1;
                if let Some(piece) = self.backlog.take(level, u64::MAX, context) {
                    self.dead_letter(piece, DeathReason::DeliveryLimit, context, effects);
                }
                continue;
            }
            let fits = bytes.checked_div(u64::from(head.run.size));
            let fits = fits.unwrap_or(u64::MAX).max(u64::from(runs.is_empty()));
            if remaining.min(fits) == 0 {
                break;
            }
            let Some(mut piece) =
                self.backlog
                    .take_next(level, remaining.min(fits), &self.config, context)
            else {
                break;
            };
            self.backlog.set_receiving_group(Some(piece.run.group));
            remaining -= u64::from(piece.run.count);
            bytes = bytes.saturating_sub(piece.run.bytes());
            if piece.receives == 0 {
                piece.received = context.now;
            }
            piece.receives = piece.receives.saturating_add(1);
            let count = u64::from(piece.run.count);
            context.totals.got_manual += count;
            self.counters.got += count;
            runs.push(ReceivedRun {
                delivery: self.lease(holder, piece, context),
                receives: piece.receives,
                first: piece.received,
            });
        }
        (runs, false)
    }

    /// Deletes a returned message, whether it is ready or delayed.
    fn delete_waiting(&mut self, position: Position, due: Millis, context: &mut QueueContext) {
        let piece = match due {
            Millis(0) => self.backlog.remove_returned(position, context),
            due => self
                .delayed
                .remove(due, position)
                .inspect(|piece| self.backlog.unlock_group(piece)),
        };
        let Some(piece) = piece else { return };
        self.tracked.forget(&piece);
        context.totals.acked += 1;
        self.counters.acked += 1;
        context.live.remove(position, 1);
    }
}
