//! Picks messages by position, anywhere in a queue, and either leases them as basic.get does or only reports them.
//!
//! This lets an operator delete or move a few of a million messages. They are located first, and then each is removed from where it is. The
//! ready index is not rewritten: it records a tombstone until the message reaches the head ([`crate::set::backlog::ready`]). A picked
//! message that is requeued is delivered first, like any returned message, but a delayed one waits for its due time again.
//!
//! A queue has at most [`limits::REMOVED_AHEAD_MAX`] tombstones, after which picks are refused. A pick reads a limited number of the ready
//! index's pages. For messages that it has not found elsewhere, it scans the delayed ones, and may then read all their pages.
//! `leveret_core` decides what happens to picked messages.

use super::work_queue_mut;
use crate::set::index::Piece;
use crate::set::machine::parts::Deliveries;
use crate::set::model::{Effects, Reply};
use crate::set::queue::Location;
use leveret_base::{ConsumerId, PipeId, Position, QueueId, SessionId, limits};

impl Deliveries<'_> {
    /// Leases the unleased messages at `positions` to the holder. Without `take`, only reports them.
    pub(super) fn pick_messages(
        &mut self,
        pipe: PipeId,
        id: QueueId,
        owner: (ConsumerId, SessionId),
        take: bool,
        positions: Vec<Position>,
        effects: &mut Effects,
    ) -> Reply {
        let Some(queue) = work_queue_mut(self.queues, id) else {
            return Reply::NoQueue;
        };
        if take && queue.backlog().tombstone_count() + positions.len() > limits::REMOVED_AHEAD_MAX {
            return Reply::Full;
        }
        let (holder, session) = owner;
        let wanted = positions.into_iter().collect();
        let found = queue.find(wanted, self.context.store.get_mut());
        if !take {
            let name = |(piece, _): (Piece, Location)| piece.delivery(holder, 0);
            return Reply::Picked(found.into_iter().map(name).collect());
        }
        if !self.ensure_holder(pipe, id, (holder, session, 1), false) {
            return Reply::NoQueue;
        }
        let Some(queue) = work_queue_mut(self.queues, id) else {
            return Reply::NoQueue;
        };
        if let Some(holder) = self.context.consumers.get_mut(&holder) {
            holder.no_ack = false;
        }
        let mut picked = Vec::with_capacity(found.len());
        for (piece, location) in found {
            queue.remove_found(&piece, location, self.context);
            picked.push(queue.lease(holder, piece, self.context));
        }
        queue.dispatch(self.context, effects);
        Reply::Picked(picked)
    }
}
