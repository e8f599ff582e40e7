//! Lets a node learn at once whose turn it is, among single active consumers or in a stream's consumer group.

use crate::set::machine::parts::QueueView;
use leveret_base::{ConsumerId, QueueId, SessionId};

impl QueueView<'_> {
    /// Returns whether a consumer is a queue's single active one, or `None` if this replica lacks the queue. In a later partition, the
    /// consumer has another ID, and its connection stands for it.
    #[must_use]
    pub fn is_active_consumer(
        self,
        queue: QueueId,
        consumer: ConsumerId,
        session: SessionId,
    ) -> Option<bool> {
        let (active, consumers) = (
            self.queues.get(&queue)?.header().subscribers().active(),
            &self.context.consumers,
        );
        let owner = active
            .and_then(|active| consumers.get(&active))
            .and_then(|active| active.session);
        Some(
            active == Some(consumer)
                || (owner == Some(session) && !consumers.contains_key(&consumer)),
        )
    }
}
