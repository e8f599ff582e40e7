//! Removes a queue's waiting messages for a [purge](crate::set::purge) or a deletion.

use crate::set::queue::{Queue, QueueContext, QueueTimer};

impl Queue {
    /// Removes all ready messages. Reads every cold page.
    pub fn purge(&mut self, context: &mut QueueContext) -> u64 {
        let count = self.backlog.len();
        if let Some(stream) = &mut self.stream {
            let live = &mut context.live;
            stream.drain(context.store.get_mut(), |run| {
                live.remove(run.first, u64::from(run.count))
            });
        }
        for piece in self.backlog.purge(context) {
            self.tracked.forget(&piece);
        }
        count
    }

    /// Removes all delayed messages, including those that wait for a retry.
    pub fn purge_delayed(&mut self, context: &mut QueueContext) {
        for (_, piece) in std::mem::take(&mut self.delayed).runs().iter() {
            if piece.acquired > 0 {
                self.backlog.unlock_group(&piece);
            }
            self.tracked.forget(&piece);
            context.release_entries(&piece);
        }
        self.timers
            .disarm(&mut context.timers, self.id, QueueTimer::Delayed);
    }
}
