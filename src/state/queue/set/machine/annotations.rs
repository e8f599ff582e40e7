//! The commands and queries of [annotations](crate::set::consumers::annotations).

use std::collections::BTreeMap;

use super::work_queue_mut;
use crate::set::consumers::AnnotatedMessages;
use crate::set::machine::parts::{Deliveries, QueueView};
use crate::set::model::{Annotations, Delivery};
use leveret_base::{ConsumerId, Position, QueueId};

impl Deliveries<'_> {
    pub(super) fn annotate(&mut self, id: ConsumerId, no: u64, added: Annotations) {
        let context = &mut *self.context;
        // Messages also leave by expiry, purges and dead-lettering. Their annotations are removed here.
        while context
            .annotations
            .remove_oldest_if(|position| !context.live.any(position.index(), position.index()))
        {
        }
        let consumer = context
            .consumers
            .get(&id)
            .filter(|consumer| !consumer.read_only);
        if let Some((queue, position)) =
            consumer.and_then(|consumer| Some((consumer.queue, consumer.leases.position(no)?)))
        {
            context.annotations.merge(queue, position, added);
        }
    }

    pub(super) fn delay_requeue(&mut self, id: ConsumerId, no: u64, delay: leveret_base::Millis) {
        if let Some(consumer) = self
            .context
            .consumers
            .get(&id)
            .filter(|consumer| !(consumer.read_only || consumer.is_get_holder()))
            && let Some(position) = consumer.leases.position(no)
            && let Some(queue) = work_queue_mut(self.queues, consumer.queue)
        {
            queue.delay_requeue(position, self.context.now.plus(delay));
        }
    }
}

impl<'a> QueueView<'a> {
    /// Returns the annotations of this broker set's messages.
    #[must_use]
    pub fn annotations(self) -> &'a AnnotatedMessages {
        &self.context.annotations
    }

    /// Returns a delivery's queue, and the annotations of its messages.
    #[must_use]
    pub fn annotations_of(
        self,
        delivery: &Delivery,
    ) -> Option<(QueueId, BTreeMap<Position, Annotations>)> {
        let queue = self.context.consumers.get(&delivery.consumer)?.queue;
        Some((
            queue,
            self.context
                .annotations
                .of(queue, delivery.first, delivery.count),
        ))
    }
}
