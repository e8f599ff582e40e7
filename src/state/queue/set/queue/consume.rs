//! The consumers of a queue of any kind, and the ends of their leases. A stream keeps its messages, so there an ended lease only releases
//! its own reference to the log entry.

use super::Queue;
use super::context::QueueContext;
use crate::set::index::Piece;
use crate::set::model::{ConsumerConfig, DeathReason, Effects};
use leveret_base::ConsumerId;

impl Queue {
    pub fn attach(&mut self, id: ConsumerId, config: &ConsumerConfig, context: &mut QueueContext) {
        match self {
            Self::Work(queue) if config.is_mover => queue.add_mover(id),
            Self::Stream(stream) => stream.signal_groups(context),
            _ => {}
        }
        self.header_mut().attach(id, config, context);
    }

    /// Detaches a consumer. Its leases remain.
    pub fn detach(&mut self, id: ConsumerId, context: &mut QueueContext) {
        match self {
            Self::Work(queue) => queue.expire_pools(context.rules),
            Self::Stream(stream) => {
                stream.index.remove_waiting(id);
                stream.signal_groups(context);
            }
            Self::Shard(_) => {}
        }
        self.header_mut().detach(id, context);
    }

    /// Forgets a consumer that is detached and has no leases.
    pub fn remove_consumer(&mut self, id: ConsumerId) {
        self.header_mut().remove_holder(id);
        if let Self::Work(queue) = self {
            queue.remove_mover(id);
        }
    }

    /// Delivers messages while a consumer has capacity, enforces the queue's limits and arms its timers.
    #[inline]
    pub fn dispatch(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        match self {
            Self::Work(queue) => queue.dispatch(context, effects),
            Self::Stream(stream) => stream.dispatch(context, effects),
            Self::Shard(_) => {}
        }
    }

    /// Stops counting a lease. One of the following methods must then take its messages.
    #[inline]
    pub fn end_lease(&mut self, id: ConsumerId, piece: &Piece, context: &mut QueueContext) {
        self.header_mut().end_lease(piece, context);
        if let Self::Work(queue) = self {
            queue.free_slots(id, piece);
        }
    }

    #[inline]
    pub fn acknowledge(&mut self, piece: &Piece, context: &mut QueueContext) {
        if let Self::Work(queue) = self {
            queue.forget(piece, context.store.get_mut());
        }
        self.header_mut().acknowledge(piece, context);
    }

    pub fn requeue(
        &mut self,
        piece: Piece,
        failed: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        match self {
            Self::Work(queue) => queue.requeue(piece, failed, context, effects),
            _ => context.release_entries(&piece),
        }
    }

    pub fn reject(&mut self, piece: Piece, context: &mut QueueContext, effects: &mut Effects) {
        match self {
            Self::Work(queue) => queue.dead_letter(piece, DeathReason::Rejected, context, effects),
            _ => context.release_entries(&piece),
        }
    }

    pub fn expire_lease(
        &mut self,
        piece: Piece,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.header_mut().counters.leases_expired += u64::from(piece.run.count);
        self.requeue(piece, false, context, effects);
    }

    /// Removes a run whose lease a purge has ended.
    pub fn discard(&mut self, piece: &Piece, context: &mut QueueContext) {
        match self {
            Self::Work(queue) => queue.discard(piece, context),
            _ => context.release_entries(piece),
        }
    }
}
