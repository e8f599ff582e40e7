//! The commands and queries of a [queue move](crate::set::model::part).

use super::SetMachine;
use super::work_queue;
use crate::set::machine::parts::QueueView;
use crate::set::model::{Effects, PartChange, PartStatus, Reply};
use leveret_base::{Position, QueueId, limits};

impl<'a> QueueView<'a> {
    /// Returns the state of a queue's partition in this broker set. O(consumers).
    #[must_use]
    pub fn part_status(self, queue: QueueId) -> Option<PartStatus> {
        Some(self.queues.get(&queue)?.part_status(self.context))
    }

    /// Returns whether a partition has a released ready message. This reads no page, so it may miss one.
    #[must_use]
    pub fn shows_released_backlog(self, queue: QueueId) -> bool {
        work_queue(self.queues, queue).is_some_and(|queue| queue.shows_released_backlog())
    }

    /// Returns whether a consumer has exclusive use of a queue's partition.
    #[must_use]
    pub fn has_exclusive_consumer(self, queue: QueueId) -> bool {
        self.queues
            .get(&queue)
            .is_some_and(|queue| queue.header().subscribers().exclusive().is_some())
    }

    /// For every queue in this broker set, whether its partition is sealed and whether it is held.
    pub fn part_flags(self) -> impl Iterator<Item = (QueueId, (bool, bool))> + 'a {
        let queues = self.queues.iter();
        queues.map(|(id, queue)| {
            (
                *id,
                (
                    queue.header().part().is_sealed(),
                    queue.header().part().is_held(),
                ),
            )
        })
    }

    pub(super) fn export_window(self, id: QueueId, after: Option<u128>) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            return Reply::NoQueue;
        };
        let (max, now) = (
            limits::DEDUPLICATION_KEYS_PER_COMMAND.get(),
            self.context.now,
        );
        let window = queue.header().deduplication();
        Reply::Window(window.map_or_else(Vec::new, |window| window.export(after, max, now)))
    }
}

impl SetMachine {
    pub(super) fn change_part(
        &mut self,
        id: QueueId,
        epoch: u64,
        change: PartChange,
        effects: &mut Effects,
    ) -> Reply {
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        queue.change_part(
            (epoch, Position::new(self.index + 1, 0)),
            change,
            &mut self.forwarded,
            &mut self.context,
            effects,
        )
    }
}
