//! Read-ahead: messages leased to a consumer beyond its prefetch, so that its node has the next one ready. Lease pools have replaced it,
//! so only releases 0.2 and 0.3 request it.
//!
//! Credit returns only when a settlement is committed, so a fast client with a small prefetch would wait for a commit after each message.
//! Its node therefore requests extra leases ([`crate::set::Command::ReadAhead`]), and gets them while the consumer is the queue's
//! only one. The node recalls the messages that its client does not reach in time.
//!
//! When a second consumer or a basic.get arrives, the queue is *contended* (from feature level 6 on). It delivers nothing until the
//! read-ahead messages are settled or recalled, so that the newcomer gets them in order and unmarked. The wait ends after
//! [`limits::RECALL_WAIT_MS`], because the first consumer's node may be dead.
//!
//! After `dispatch`, no message is left that could be leased ahead.

use crate::set::consumers::{Consumer, TakenLeases};
use crate::set::machine::parts::Deliveries;
use crate::set::machine::{work_queue, work_queue_mut};
use crate::set::model::{Effect, Effects};
use leveret_base::{ConsumerId, QueueId, limits};

impl Deliveries<'_> {
    /// Returns the consumer if it can use read-ahead: it removes messages from a queue.
    fn read_ahead_consumer(&mut self, id: ConsumerId) -> Option<&mut Consumer> {
        let consumer = self.context.consumers.get_mut(&id)?;
        let consumes =
            !consumer.is_get_holder() && consumer.cursor.is_none() && !consumer.read_only;
        consumes.then_some(consumer)
    }

    pub(crate) fn set_read_ahead(&mut self, id: ConsumerId, count: u32, effects: &mut Effects) {
        let Some(consumer) = self.read_ahead_consumer(id) else {
            return;
        };
        consumer.read_ahead = count.min(limits::LEASES_AHEAD_MAX);
        let mut touched = Vec::new();
        self.unpark(id, &mut touched);
        for queue in touched {
            self.dispatch(queue, effects);
        }
    }

    pub(crate) fn recall(&mut self, id: ConsumerId, first: u64, effects: &mut Effects) {
        let queue = self
            .context
            .consumers
            .get(&id)
            .map(|consumer| consumer.queue);
        let awaited = queue
            .and_then(|queue| work_queue(self.queues, queue))
            .is_some_and(|queue| {
                queue.awaits_recall(self.context)
                    && queue
                        .recalls()
                        .awaited()
                        .is_some_and(|(holder, _)| holder == id)
            });
        let Some(consumer) = self.read_ahead_consumer(id) else {
            return;
        };
        consumer.read_ahead = 0;
        let mut taken = TakenLeases::new();
        consumer.leases.take(first, u64::MAX, &mut taken);
        effects.push(Effect::Recalled(id));
        self.track_returned(id, &taken);
        self.end_leases(id, &taken, effects, |queue, piece, context, effects| {
            let competes = queue
                .header()
                .subscribers()
                .attached()
                .iter()
                .any(|other| *other != id);
            // If another consumer may have received later messages, these are out of order.
            let is_in_order = !competes || queue.config().single_active || awaited;
            match queue.as_work_mut() {
                Some(queue) if is_in_order => queue.put_back_unsent(piece, context),
                _ => queue.requeue(piece, false, context, effects),
            }
        });
    }

    /// Ends the wait for read-ahead messages. A consumer that still has some gets no more until its node requests read-ahead again.
    pub(crate) fn end_contention(&mut self, id: QueueId, effects: &mut Effects) {
        let Some(queue) = work_queue_mut(self.queues, id) else {
            return;
        };
        if let Some(consumer) = queue.end_contention()
            && let Some(consumer) = self.context.consumers.get_mut(&consumer)
            && consumer.leased_ahead() > 0
        {
            consumer.read_ahead = 0;
        }
        queue.dispatch(self.context, effects);
    }
}
