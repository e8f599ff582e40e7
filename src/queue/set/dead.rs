//! Dead letters of a queue that have not gone yet: the queue keeps each until it was published elsewhere.

use super::effect::{DeadLetter, DeathReason};
use super::queue::{Ground, Queue};
use leveret_base::Position;

impl Queue {
    /// The dead letter has gone.
    pub fn forget_dead(&mut self, id: u64, ground: &mut Ground) {
        if let Some((position, _, size)) = self.outbox.remove(&id) {
            self.outbox_bytes -= u64::from(size);
            ground.live.remove(position, 1);
        }
    }

    /// Dead letters that have not gone yet are dropped.
    pub fn forget_all_dead(&mut self, ground: &mut Ground) {
        for (position, ..) in std::mem::take(&mut self.outbox).into_values() {
            ground.live.remove(position, 1);
        }
        self.outbox_bytes = 0;
    }

    /// Dead letters after the one with this id, in order.
    pub fn letters_after(&self, id: u64, max: usize) -> Vec<DeadLetter> {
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
