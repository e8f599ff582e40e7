//! A queue's side of [leasing ahead](crate::set::legacy::machine::read_ahead).

use crate::set::consumers::Consumer;
use crate::set::index::Timer;
use crate::set::model::Effects;
use crate::set::queue::{QueueContext, WorkQueue};
use leveret_base::{ConsumerId, Millis, limits};

impl WorkQueue {
    /// Ends the wait for a recall, and returns the consumer that the queue waited for.
    pub fn end_contention(&mut self) -> Option<ConsumerId> {
        self.recalls.end_wait()
    }

    /// Starts the wait for messages leased ahead, if there are any. Called before a competitor takes messages.
    pub fn start_contention(&mut self, context: &mut QueueContext) {
        let is_ahead = |id: &ConsumerId| {
            let consumer = context.consumers.get(id);
            consumer.is_some_and(|consumer| consumer.read_ahead > 0 && consumer.leased_ahead() > 0)
        };
        if self.recalls.awaited().is_none()
            && let Some(id) = self.sole_consumer().filter(is_ahead)
        {
            let until = context.now.plus(Millis(limits::RECALL_WAIT_MS));
            self.recalls.wait_for(id, until);
            context
                .deadlines
                .insert(until, Timer::Recall(self.header().id()));
        }
    }

    /// Whether the queue is contended and the messages leased ahead are still out.
    pub fn awaits_recall(&self, context: &QueueContext) -> bool {
        let consumer = self
            .recalls
            .awaited()
            .and_then(|(id, _)| context.consumers.get(&id));
        consumer.is_some_and(|consumer| consumer.leased_ahead() > 0)
    }

    /// Leases the remaining ready messages to the sole consumer, up to its read-ahead limit.
    pub fn dispatch_read_ahead(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        while !self.backlog().is_empty()
            && self.recalls.awaited().is_none()
            && !self.header().part().is_held()
            && self.delivery_wait(context).is_none()
            && let Some(id) = self.sole_consumer()
        {
            let capacity = context
                .consumers
                .get(&id)
                .map_or(0, Consumer::read_ahead_capacity);
            if capacity == 0 || !self.reserve_next_run(id, capacity, context, effects) {
                break;
            }
        }
    }
}
