//! The three kinds of purge. None of them changes a stream.
//!
//! AMQP's `queue.purge` removes the ready messages. An operator can ask for the delayed messages too.
//!
//! SQS's `PurgeQueue` and CMQ's `ClearQueue` remove every message that could be delivered later: ready, delayed, leased and retained ones.
//! A lease ends as if it had timed out, so its holder's credit returns and a late settlement changes nothing. A queue with groups then also
//! forgets its deduplication keys.
//!
//! The purged messages in index pages are released by later entries, so that a long backlog does not hold up the other queues.

use super::SetMachine;
use super::{work_queue, work_queue_mut};
use crate::set::consumers::{PurgedMessages, TakenLeases, receiver_of};
use crate::set::machine::parts::Deliveries;
use crate::set::model::{Effects, OldRule, Outcome, Reply};
use leveret_base::{ConsumerId, QueueId};

impl Deliveries<'_> {
    /// Removes the ready messages, and replies with their number.
    pub(super) fn purge_ready(&mut self, id: QueueId, effects: &mut Effects) -> Reply {
        self.dead_letter_overflow(id, effects);
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        let Some(queue) = queue.as_work_mut() else {
            return Reply::Count(0);
        };
        if queue.config().at_least_once {
            queue.dead_letters_mut().clear(self.context);
        }
        let count = queue.purge_pools(self.context, effects) + queue.purge(self.context);
        let has_groups = queue.backlog().has_groups();
        let count = count + self.purge_requeues(id, PurgedMessages::Ready);
        self.release_purged_pages();
        if has_groups {
            // Otherwise the groups would stay locked for an HTTP client that may have finished.
            self.purge_leases(receiver_of(id), id, effects);
        }
        Reply::Count(count)
    }

    /// Acts as [`Self::purge_ready`], and then removes the delayed messages. Replies with the number of both.
    pub(super) fn purge_waiting(&mut self, id: QueueId, effects: &mut Effects) -> Reply {
        let reply = self.purge_ready(id, effects);
        let queue = work_queue(self.queues, id);
        let (Reply::Count(ready), Some(queue)) = (&reply, queue) else {
            return reply;
        };
        let count = ready + queue.delayed().count();
        // A requeue can delay messages for a retry. This comes after the first step, which would remove the dead letters of a rejection.
        self.complete_settlements(id, effects);
        if let Some(queue) = work_queue_mut(self.queues, id) {
            let leased = queue.leased_keys(self.context);
            queue.purge_delayed(self.context);
            queue.restore_keys(leased, self.context);
        }
        self.release_purged_pages();
        Reply::Count(count)
    }

    /// Starts to release the pages that a purge or a deletion has left.
    pub(super) fn release_purged_pages(&mut self) {
        if self.context.rules.include(OldRule::PurgeReadsAllPages) {
            let context = &mut *self.context;
            context
                .garbage
                .release_pages(usize::MAX, &mut context.live, context.store.get_mut());
        } else if !self.context.garbage.purged_pages().is_empty() {
            self.context.arm_garbage_timer();
        }
    }

    /// Deletes the messages of a queue that are leased to `holder`.
    fn purge_leases(&mut self, holder: ConsumerId, queue: QueueId, effects: &mut Effects) {
        let mut taken = TakenLeases::new();
        if let Some(holder) = self.context.consumers.get_mut(&holder) {
            holder.leases.take_queue(queue, &mut taken);
        }
        self.discard_leases(holder, &taken, effects);
    }

    pub(super) fn discard_leases(
        &mut self,
        holder: ConsumerId,
        taken: &TakenLeases,
        effects: &mut Effects,
    ) {
        self.end_leases(holder, taken, effects, |queue, piece, context, _| {
            queue.discard(&piece, context);
        });
    }
}

impl SetMachine {
    /// Removes all messages, and replies with the number of ready, delayed and leased ones.
    pub(super) fn purge_all(&mut self, id: QueueId, effects: &mut Effects) -> Reply {
        self.deliveries().dead_letter_overflow(id, effects);
        let Some(queue) = work_queue_mut(&mut self.queues, id) else {
            return self.deliveries().purge_ready(id, effects);
        };
        let count = queue.ready() + queue.delayed().count() + queue.header().unsettled().count();
        if queue.config().groups
            && !self
                .context
                .rules
                .include(OldRule::PurgeKeepsDeduplicationKeys)
        {
            queue.header_mut().forget_deduplication_keys();
        }
        queue.purge_delayed(&mut self.context);
        queue.discard_history(&mut self.context);
        queue.discard_pools(&mut self.context, effects);
        let holders = queue.header().holders().clone();
        self.deliveries().purge_ready(id, effects);
        self.unprepare(id);
        let mut budget = self.context.step_runs();
        for holder in holders {
            let consumer = self.context.consumers.get_mut(&holder);
            let Some(consumer) = consumer.filter(|consumer| !consumer.read_only) else {
                continue;
            };
            consumer.purged_unsent = consumer.in_flight.messages();
            if !consumer.leases.all().any(|(_, lease)| lease.queue == id) {
                continue;
            }
            if consumer.is_get_holder() && !self.context.unfinished.has_consumer(id, holder) {
                self.deliveries().purge_leases(holder, id, effects);
            } else {
                let mut taken = TakenLeases::new();
                self.deliveries().begin_settlement(
                    holder,
                    (0, u64::MAX),
                    Outcome::Requeue { failed: false },
                    &mut budget,
                    &mut taken,
                );
                self.deliveries().discard_leases(holder, &taken, effects);
            }
        }
        self.deliveries().purge_requeues(id, PurgedMessages::All);
        Reply::Count(count)
    }
}
