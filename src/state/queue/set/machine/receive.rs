//! Messages received over HTTP, and the lifecycle of their leases.
//!
//! An HTTP client disconnects before it has processed its messages. Each queue therefore has its own holder for such leases. No session
//! owns it, so only a receipt or the deadline ends them. A receive that finds nothing can register its node, which is notified once when
//! messages arrive and then retries for its waiting requests.
//!
//! One step drops at most `limits::DEADLINES_PER_APPLY_MAX` runs that have reached the receive limit. Receipts and waiting requests are in
//! `leveret_core`.

use super::work_queue_mut;
use crate::set::consumers::{Consumer, LeasedRun, queue_of, receiver_of};
use crate::set::machine::parts::Deliveries;
use crate::set::model::{
    Credit, Effect, Effects, EndedLease, Outcome, ReceiptClaim, ReceiveOptions, Reply,
    TimeoutAction,
};
use leveret_base::{ConsumerId, Millis, NodeId, PipeId, QueueId, limits};

fn new_receiver(queue: QueueId) -> Consumer {
    let no_pipe = PipeId {
        node: NodeId(0),
        incarnation: 0,
    };
    Consumer {
        credit: Credit::Prefetch(u32::MAX),
        timeout_action: Some(TimeoutAction::Nothing),
        ..Consumer::holder(queue, no_pipe, None)
    }
}

impl Deliveries<'_> {
    pub(super) fn receive(
        &mut self,
        pipe: PipeId,
        id: QueueId,
        options: ReceiveOptions,
        effects: &mut Effects,
    ) -> Reply {
        let Some(queue) = work_queue_mut(self.queues, id) else {
            return Reply::NoQueue;
        };
        let context = &mut *self.context;
        queue.header_mut().touch(context);
        let visibility = options.visibility.unwrap_or(queue.config().visibility);
        let holder = receiver_of(id);
        let receiver_entry = context
            .consumers
            .get_or_insert_with(holder, || new_receiver(id));
        receiver_entry.visibility = Some(visibility.min(Millis(limits::VISIBILITY_TIMEOUT_MS_MAX)));
        let (runs, unfinished) = queue.receive(holder, options, context, effects);
        queue.dispatch(context, effects);
        let remaining = queue.deliverable(context);
        if options.wait && unfinished {
            // Make the waiting node retry.
            effects.push(Effect::Available(pipe, id));
        } else if options.wait && (remaining == 0 || runs.is_empty()) {
            queue.waiting_nodes_mut().register(pipe);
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
        let queue = queue_of(id).and_then(|queue| work_queue_mut(self.queues, queue));
        let Some(queue) = queue else {
            return Reply::EndedLease(EndedLease::Removed);
        };
        match queue.tracked().receipts().get(&claim.position) {
            None => Reply::EndedLease(EndedLease::Removed),
            Some(track) if track.no != no => Reply::EndedLease(EndedLease::Redelivered),
            Some(_) if outcome != Outcome::Delete => Reply::EndedLease(EndedLease::Requeued),
            Some(track) => {
                let due = track.due;
                queue.delete_waiting(claim.position, due, self.context);
                queue.dispatch(self.context, effects);
                Reply::Done
            }
        }
    }

    /// Tracks the messages of ended leases that return to the queue, if they were received over HTTP.
    pub(in crate::set) fn track_returned(
        &mut self,
        holder: ConsumerId,
        ended: &[(u64, LeasedRun)],
    ) {
        let queue = queue_of(holder).and_then(|queue| work_queue_mut(self.queues, queue));
        let Some(queue) = queue else { return };
        for (first, lease) in ended {
            queue.mark_returned(&lease.piece, *first);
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
        for queue in self
            .queues
            .values_mut()
            .filter_map(|queue| queue.as_work_mut())
        {
            if let Some(pipe) = queue.waiting_nodes_mut().unregister(node, incarnation) {
                effects.extend(notify.then_some(Effect::Available(pipe, queue.header().id())));
            }
        }
    }
}
