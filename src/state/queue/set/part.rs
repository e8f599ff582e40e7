//! One broker set's side of a queue move (feature level 6).
//!
//! The part of a queue in the old broker set is *sealed*: it refuses publishes and delivers its backlog. The part in the new set is
//! *held*: it stores publishes and delivers nothing until it is released. The deduplication window and the numbers of the last
//! [forwarded messages](super::deduplication) are copied in between.
//!
//! Invariant: a change whose epoch is lower than the last one applied does nothing, so a former coordinator cannot undo the work
//! of its successor. The coordinator is in `leveret_cluster`.

use super::deduplication::WindowEntry;
use super::effect::{Effects, Reply};
use super::machine::SetMachine;
use super::pause::PauseState;
use leveret_base::{QueueId, SessionId, limits};

/// The channel of a consumer. A consumer has a different ID in each partition of its queue, but the same channel.
pub type ConsumerChannel = (SessionId, u16);

/// A change to a queue's partition in one broker set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartChange {
    /// Accept publishes and stop delivering. Fails with `Reply::NotEmpty` if the partition has ready or leased messages.
    Hold,
    /// Add keys to the deduplication window.
    Import(Vec<WindowEntry>),
    /// Remember forwarded messages, as `Command::ExportForwarded` has returned them.
    ImportForwarded(Vec<WindowEntry>),
    /// Deliver again. The consumer on this channel, if there is one, becomes the single active consumer.
    Release { active: Option<ConsumerChannel> },
    /// Refuse publishes.
    Seal,
    /// Accept publishes again.
    Open,
    /// Count this number and size of messages in other partitions towards the length limit (from feature level 7 on). A partition drops its
    /// head once for newer ones, and refuses publishes beyond the limit while it is held. `Reply::Size` has what the next one must add.
    CountOthers { are_newer: bool, size: (u64, u64) },
}

/// The state of a queue partition, as needed by a move or a pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartStatus {
    /// Whether it refuses publishes.
    pub sealed: bool,
    /// Whether it withholds deliveries.
    pub held: bool,
    /// Messages that are ready, or leased ahead and possibly not yet sent to a client.
    pub undelivered: u64,
    /// Messages that are delivered and not yet acknowledged or, without acknowledgements, not yet written to the socket.
    pub leased: u64,
    /// Delayed messages.
    pub delayed: u64,
    /// Dead letters that have not reached their target queue yet.
    pub dead_letters: u64,
    /// Messages retained for rewind.
    pub retained: u64,
    /// The channel of the single active consumer.
    pub active: Option<ConsumerChannel>,
    /// The newest pause state that has reached it.
    pub pause: PauseState,
}

impl SetMachine {
    /// Returns the state of a queue's partition in this broker set. O(consumers).
    #[must_use]
    pub fn part_status(&self, queue: QueueId) -> Option<PartStatus> {
        Some(self.queues.get(&queue)?.part_status(&self.context))
    }

    /// Returns whether a consumer has exclusive use of a queue's partition.
    #[must_use]
    pub fn has_exclusive_consumer(&self, queue: QueueId) -> bool {
        self.queues
            .get(&queue)
            .is_some_and(|queue| queue.subscribers().exclusive().is_some())
    }

    /// For every queue in this broker set, whether its partition is sealed and whether it is held.
    pub fn part_flags(&self) -> impl Iterator<Item = (QueueId, (bool, bool))> + '_ {
        let queues = self.queues.iter();
        queues.map(|(id, queue)| (*id, (queue.part().is_sealed(), queue.part().is_held())))
    }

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
            epoch,
            change,
            &mut self.forwarded,
            &mut self.context,
            effects,
        )
    }

    pub(super) fn export_window(&self, id: QueueId, after: Option<u128>) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            return Reply::NoQueue;
        };
        let (max, now) = (limits::DEDUPLICATION_KEYS_PER_COMMAND, self.context.now);
        let window = queue.deduplication();
        Reply::Window(window.map_or_else(Vec::new, |window| window.export(after, max, now)))
    }
}
