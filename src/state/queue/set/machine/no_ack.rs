//! At-most-once delivery to consumers without acknowledgements (feature level 7).
//!
//! The queue keeps such a consumer's messages until its node reports them as sent. The node announces deliveries before it sends them. If
//! the node is lost, the announced ones may have reached the client and are dropped, and the others return to the queue.
//!
//! The message of a get counts as announced. Its node reports it as sent once it has read it.

use crate::set::machine::parts::Deliveries;
use crate::set::model::{Effects, OldRule, Outcome, Reply, SendState};
use leveret_base::ConsumerId;

impl Deliveries<'_> {
    pub(super) fn announce_send(&mut self, id: ConsumerId, until: u64) -> Reply {
        let Some(consumer) = self
            .context
            .consumers
            .get_mut(&id)
            .filter(|one| !one.is_closed())
        else {
            return Reply::NoQueue;
        };
        consumer.announced = consumer.announced.max(until);
        Reply::Done
    }

    /// Keeps the announced deliveries of a lost consumer from returning to the queue, and the others from counting as delivered.
    pub(super) fn give_up_announced(&mut self, id: ConsumerId, effects: &mut Effects) {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        let unannounced = match consumer.is_get_holder() {
            true => 0,
            false => (consumer.next_no - 1).saturating_sub(consumer.announced),
        };
        let announced = consumer.in_flight.messages().saturating_sub(unannounced);
        consumer.purged_unsent = consumer.purged_unsent.max(announced);
        // An AMQP 1.0 link with settled deliveries has leases, which its node acknowledges after sending.
        let (until, late_settles) = (consumer.announced, self.context.totals.late_settles);
        if until > 0 {
            self.settle(id, 1, until, Outcome::Ack, effects);
            self.context.totals.late_settles = late_settles;
            self.mark_leases(id, until.saturating_add(1), u64::MAX, SendState::Uncertain);
        }
    }

    pub(super) fn detach_and_requeue(&mut self, id: ConsumerId, effects: &mut Effects) {
        let consumer = self.context.consumers.get(&id);
        let Some(queue) = consumer.map(|consumer| consumer.queue) else {
            return;
        };
        self.detach(id);
        self.requeue_unsent(id, effects);
        self.dispatch(queue, effects);
        self.remove_if_idle(id);
    }

    /// Requeues the deliveries of a no-ack consumer that its node has not reported as sent, except those that were purged.
    pub(super) fn requeue_unsent(&mut self, id: ConsumerId, effects: &mut Effects) {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return;
        };
        while consumer.purged_unsent > 0
            && let Some(purged) = consumer
                .in_flight
                .take(u32::try_from(consumer.purged_unsent).unwrap_or(u32::MAX))
        {
            let count = u64::from(purged.run.count);
            consumer.purged_unsent -= count;
            self.context.live.remove(purged.run.first, count);
        }
        if self.context.rules.include(OldRule::UnsentMessagesAreLost) {
            return;
        }
        let unsent = std::mem::take(&mut consumer.in_flight);
        // If the queue was deleted, its unsent messages were released with it.
        if let Some(queue) = self.queues.get_mut(&consumer.queue) {
            for piece in unsent.0 {
                queue.requeue(piece, false, self.context, effects);
            }
        }
    }
}
