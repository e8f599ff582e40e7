//! The steps of a connection's consumers in a [handover](crate::connection::handover).

use leveret_base::{ConsumerId, QueueId};
use leveret_topology::QueueTransfer;

use crate::consume::consumers::Consumers;
use crate::work::ClientIo;

impl Consumers {
    pub fn suspend(&mut self, io: &ClientIo, transfer: &QueueTransfer) {
        self.all
            .values_mut()
            .for_each(|one| one.suspend(&io.node, transfer));
    }

    /// Returns the consumers that a committed transfer has moved.
    pub fn follow(&mut self, transfer: &QueueTransfer, adoption_seq: u64) -> Vec<ConsumerId> {
        self.has_followed_transfer = true;
        let mut moved = Vec::new();
        for (id, consumer) in &mut self.all {
            if !consumer.follow(transfer, adoption_seq) {
                continue;
            }
            moved.push(*id);
            // The transfer has copied the limit.
            self.channel_limits
                .add_set(consumer.leases().channel(), transfer.to);
            if let Some(subscriber) = self.subscribers.get_mut(&consumer.main())
                && subscriber.remove_part(*id).is_some()
            {
                subscriber.add_part(transfer.to, *id);
            }
        }
        moved
    }

    /// Lets the consumers of a queue continue after its handover.
    pub fn continue_after(&mut self, io: &mut ClientIo, queue: QueueId, moved: Vec<ConsumerId>) {
        self.handovers = self.handovers.wrapping_add(1);
        for id in moved {
            if let Some(one) = self.all.get_mut(&id) {
                one.repeat_unsent(io);
            }
        }
        // A front end may have granted credit while the queue was frozen.
        for (main, _) in self
            .queues()
            .filter(|(_, of)| *of == queue)
            .collect::<Vec<_>>()
        {
            self.request_leases(io, main, None);
        }
    }
}
