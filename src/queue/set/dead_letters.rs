//! A queue's pending dead letters. The queue keeps each one until it has been published to its destination.

use super::effect::{DeadLetter, DeathReason};
use super::queue::{Queue, QueueContext};
use leveret_base::Position;

impl Queue {
    /// Removes a dead letter that has been forwarded.
    pub fn remove_dead_letter(&mut self, id: u64, context: &mut QueueContext) {
        if let Some((position, _, size)) = self.outbox.remove(&id) {
            self.outbox_bytes -= u64::from(size);
            context.live.remove(position, 1);
        }
    }

    /// Drops all pending dead letters.
    pub fn clear_dead_letters(&mut self, context: &mut QueueContext) {
        for (position, ..) in std::mem::take(&mut self.outbox).into_values() {
            context.live.remove(position, 1);
        }
        self.outbox_bytes = 0;
    }

    /// Returns up to `max` dead letters after the one with this ID, in order.
    pub fn dead_letters_after(&self, id: u64, max: usize) -> Vec<DeadLetter> {
        let from = id.saturating_add(1);
        let later = self.outbox.range(from..).take(max);
        let letter =
            |(&id, &(position, reason, _)): (&u64, &(Position, DeathReason, u32))| DeadLetter {
                queue: self.id,
                id,
                position,
                reason,
            };
        later.map(letter).collect()
    }
}
