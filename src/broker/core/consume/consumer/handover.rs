//! Continues a consumer in the broker set to which its queue has been transferred.
//!
//! The consumer keeps its ID, its delivery numbers and its leases. Its unsent deliveries name positions in the old set, so it drops them
//! and has the new set report them again.

use leveret_base::SetId;
use leveret_queue::set::TransferAction;
use leveret_topology::QueueTransfer;

use super::announcements::Announcements;
use super::{Flow, LocalConsumer};
use crate::node::Broker;
use crate::work::ClientIo;

impl LocalConsumer {
    pub(in crate::consume) fn suspend(&mut self, node: &Broker, transfer: &QueueTransfer) {
        self.leases.suspend(node, transfer);
    }

    /// Sends its further commands to the new set, which has the consumer once it has applied `adoption_seq`. Returns whether the transfer
    /// has moved this consumer.
    pub(in crate::consume) fn follow(
        &mut self,
        transfer: &QueueTransfer,
        adoption_seq: u64,
    ) -> bool {
        let has_moved = !self.is_revoked && self.leases.follow(transfer);
        if has_moved {
            self.attach_seq = adoption_seq;
        }
        has_moved
    }

    /// Returns whether a delivery from this set is outdated, and will be reported again.
    pub(in crate::consume) fn ignores_deliveries_from(&self, set: SetId) -> bool {
        set != self.leases.set() || self.resume_seq.is_some()
    }

    /// Accepts deliveries again if the command that repeats them is among those up to `applied`.
    pub(in crate::consume) fn end_resumption(&mut self, applied: u64) {
        self.resume_seq.take_if(|seq| *seq <= applied);
    }

    /// Replaces the unsent deliveries. The connection must have taken its events first, because they may end an earlier replacement.
    pub(in crate::consume) fn repeat_unsent(&mut self, io: &mut ClientIo) {
        let (consumer, set) = (self.leases.id(), self.leases.set());
        let first = self.unsent.take_all().iter().map(|run| run.first_no).min();
        self.reads = None;
        io.work.unpark(consumer);
        if let Flow::Cursor(cursor) = &mut self.flow {
            cursor.restart(first.map(|no| no - 1));
            return self.resume(&mut io.work);
        }
        let first = first.into_iter().fold(self.leases.next_no(), u64::min);
        self.leases.set_next_no(first);
        self.announcements
            .set_epoch(Announcements::epoch_in(io, set));
        self.resume_seq = Some(io.context.push(
            set,
            &TransferAction::Resume { consumer, first }.on(self.leases.queue()),
        ));
    }
}
