//! `basic.get`, and the holder of a channel's leases from it.

use crate::set::consumers::Consumer;
use crate::set::machine::parts::Deliveries;
use crate::set::model::LateReason;
use crate::set::model::{Effects, OldRule, Reply};
use leveret_base::{ConsumerId, PipeId, QueueId, SessionId};

impl Deliveries<'_> {
    pub(super) fn get(
        &mut self,
        pipe: PipeId,
        queue_id: QueueId,
        (holder, session, channel): (ConsumerId, SessionId, u16),
        no_ack: bool,
        effects: &mut Effects,
    ) -> Reply {
        if !self.queues.contains_key(&queue_id) {
            return Reply::NoQueue;
        }
        if !self.ensure_holder(pipe, queue_id, (holder, session, channel), no_ack) {
            return Reply::GotNothing;
        }
        let Some(queue) = self.queues.get_mut(&queue_id) else {
            return Reply::NoQueue;
        };
        queue.header_mut().touch(self.context);
        let Some(queue) = queue
            .as_work_mut()
            .filter(|queue| !queue.config().pause.is_paused())
        else {
            self.context.totals.got_nothing += 1;
            return Reply::GotNothing;
        };
        if !self
            .context
            .rules
            .include(OldRule::CompetitorsOvertakeReadAhead)
        {
            queue.start_contention(self.context);
        }
        if queue.awaits_recall(self.context)
            || queue.pools().withhold_all()
            || queue.pools().serve(pipe)
            || self.context.unfinished.requeues_to(queue_id)
            || queue.awaits_release(self.context)
        {
            return Reply::Late(LateReason::Withheld);
        }
        let keeps_unsent = !self
            .context
            .rules
            .include(OldRule::NoAckGetRemovesUnreadMessage);
        let got = queue.get(holder, (no_ack, keeps_unsent), self.context, effects);
        if got.is_some() {
            // Drop the expired messages right behind it, so that they do not count as ready.
            queue.next_priority(self.context, effects);
        }
        queue.dispatch(self.context, effects);
        if let Some(delivery) = got {
            return Reply::Got {
                delivery,
                ready: queue.ready(),
            };
        }
        if queue.backlog().is_skipping(&mut self.context.backlog())
            || (queue.awaits_fetch(self.context) && !self.context.tier.windows.has_failed(queue_id))
        {
            return Reply::Late(LateReason::Withheld);
        }
        self.context.totals.got_nothing += 1;
        Reply::GotNothing
    }

    /// Creates the holder of a channel's basic.get leases on first use. Returns false if the ID belongs to a consumer.
    pub(super) fn ensure_holder(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        (holder, session, channel): (ConsumerId, SessionId, u16),
        no_ack: bool,
    ) -> bool {
        let (consumers, key) = (&mut self.context.consumers, (session, channel));
        let limited = consumers.limit_of(key).is_some();
        let new = || Consumer {
            no_ack,
            limited,
            ..Consumer::holder(queue, pipe, Some(key))
        };
        // A node never uses one ID for both a consumer and a holder.
        if !consumers.get_or_insert_with(holder, new).is_get_holder() {
            return false;
        }
        consumers.join(holder, pipe, key);
        true
    }
}
