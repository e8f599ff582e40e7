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
use super::queue::{Queue, QueueContext};
use leveret_base::{ConsumerId, QueueId, SessionId, limits};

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

/// The replicated flags of a queue partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PartFlags {
    /// The epoch of the last change applied.
    pub epoch: u64,
    pub sealed: bool,
    pub held: bool,
    /// The queue was moved here from another broker set.
    pub moved_in: bool,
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
            .is_some_and(|queue| queue.subscribers.has_exclusive())
    }

    /// For every queue in this broker set, whether its partition is sealed and whether it is held.
    pub fn part_flags(&self) -> impl Iterator<Item = (QueueId, (bool, bool))> + '_ {
        let queues = self.queues.iter();
        queues.map(|(id, queue)| (*id, (queue.part.sealed, queue.part.held)))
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
        if epoch < queue.part.epoch {
            return Reply::Late;
        }
        let context = &mut self.context;
        match change {
            PartChange::Hold => {
                let status = queue.part_status(context);
                if status.undelivered + status.leased > 0 {
                    return Reply::NotEmpty;
                }
                (queue.part.sealed, queue.part.held) = (false, true);
                queue.part.moved_in = true;
            }
            PartChange::Import(entries) if queue.config.deduplication.is_some() => {
                let window = queue.deduplication.get_or_insert_default();
                for entry in &entries {
                    window.import(entry, context.now);
                }
            }
            PartChange::Import(_) => {}
            PartChange::ImportForwarded(entries) => {
                self.forwarded.import(id, &entries, context.now)
            }
            PartChange::Release { active } => {
                if std::mem::take(&mut queue.part.held)
                    && let Some(id) = active.and_then(|active| queue.consumer_on(active, context))
                {
                    queue.subscribers.activate(id);
                    queue.elect_active(context);
                }
            }
            PartChange::Seal => queue.part.sealed = true,
            PartChange::Open => queue.part.sealed = false,
        }
        queue.part.epoch = epoch;
        queue.dispatch(context, effects);
        Reply::Part(queue.part_status(context))
    }

    pub(super) fn export_window(&self, id: QueueId, after: Option<u128>) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            return Reply::NoQueue;
        };
        let (max, now) = (limits::DEDUPLICATION_KEYS_PER_COMMAND, self.context.now);
        let window = queue.deduplication.as_deref();
        Reply::Window(window.map_or_else(Vec::new, |window| window.export(after, max, now)))
    }
}

impl Queue {
    fn part_status(&self, context: &QueueContext) -> PartStatus {
        let holders = self.holders.iter();
        let holders = holders.filter_map(|id| context.consumers.get(id));
        let (mut ahead, mut unwritten) = (0, 0);
        for consumer in holders {
            ahead += consumer.leased_ahead();
            let runs = consumer.in_flight.iter();
            unwritten += runs.map(|piece| u64::from(piece.run.count)).sum::<u64>();
        }
        let active = self
            .subscribers
            .active()
            .filter(|_| self.config.single_active);
        let active = active.and_then(|id| context.consumers.get(&id));
        PartStatus {
            sealed: self.part.sealed,
            held: self.part.held,
            undelivered: self.backlog.len() + self.pooled() + ahead,
            leased: self.unsettled.count() + unwritten,
            delayed: self.delayed.count(),
            dead_letters: self.dead_letters.count(),
            retained: self.backlog.retained_count(),
            active: active.map(|consumer| (consumer.session, consumer.channel)),
            pause: self.config.pause,
        }
    }

    fn consumer_on(&self, channel: ConsumerChannel, context: &QueueContext) -> Option<ConsumerId> {
        self.subscribers.attached().iter().copied().find(|id| {
            let consumer = context.consumers.get(id);
            consumer.is_some_and(|consumer| (consumer.session, consumer.channel) == channel)
        })
    }
}
