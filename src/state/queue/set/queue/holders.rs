//! The consumers and holders of a queue, and the end of their leases.

use super::Queue;
use super::context::QueueContext;
use crate::set::index::Piece;
use crate::set::model::{ConsumerConfig, Effects, OldRule};
use leveret_base::ConsumerId;

impl Queue {
    pub fn add_holder(&mut self, id: ConsumerId) {
        self.holders.insert(id);
    }

    pub fn remove_holder(&mut self, id: ConsumerId) {
        self.holders.remove(&id);
    }

    /// Forgets a consumer that is detached and has no leases.
    pub fn remove_consumer(&mut self, id: ConsumerId) {
        self.remove_holder(id);
        self.movers
            .take_if(|movers| movers.ids.remove(&id) && movers.ids.is_empty());
    }

    pub fn attach(&mut self, id: ConsumerId, config: &ConsumerConfig, context: &mut QueueContext) {
        context.totals.consumers += 1;
        self.abandonment = None;
        if config.is_mover && !self.is_stream() {
            self.movers.get_or_insert_default().ids.insert(id);
        }
        self.subscribers
            .attach(id, config.priority, config.exclusive);
        self.elect_active(context);
        if self.config.single_active || self.tracking.is_some() {
            context.signal_turn(self.id);
        }
    }

    /// Selects the active consumer, after a consumer was added or removed.
    pub(super) fn elect_active(&mut self, context: &QueueContext) {
        self.subscribers
            .elect(&self.config, |id| context.consumers.priority_of(id));
    }

    /// Detaches a consumer. Its leases remain.
    pub fn detach(&mut self, id: ConsumerId, context: &mut QueueContext) {
        self.subscribers.detach(id);
        if !context.rules.include(OldRule::OnePoolForPlainQueues) {
            // Their conditions depend on the consumers.
            self.pools.expire();
        }
        if let Some(stream) = &mut self.stream {
            stream.remove_waiting(id);
        }
        self.elect_active(context);
        if self.config.single_active || self.tracking.is_some() {
            context.signal_turn(self.id);
        }
        context.totals.consumers -= 1;
        self.touch(context);
    }

    /// Puts a parked consumer back into the rotation.
    pub fn resume_consumer(&mut self, id: ConsumerId, priority: i32) {
        self.subscribers.resume(id, priority);
    }

    /// Removes a run whose lease has ended with an acknowledgement.
    pub fn acknowledge(&mut self, piece: &Piece, context: &mut QueueContext) {
        let count = u64::from(piece.run.count);
        self.forget(piece, context.store.get_mut());
        context
            .annotations
            .remove(self.id, piece.run.first, piece.run.count);
        context.totals.acked += count;
        self.counters.acked += count;
        context.live.remove(piece.run.first, count);
    }

    /// Removes a run whose lease a purge has ended.
    pub fn discard(&mut self, piece: &Piece, context: &mut QueueContext) {
        self.forget(piece, context.store.get_mut());
        context.release_entries(piece);
    }

    pub fn expire_lease(
        &mut self,
        piece: Piece,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.counters.leases_expired += u64::from(piece.run.count);
        self.requeue(piece, false, context, effects);
    }
}
