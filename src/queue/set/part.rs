//! One broker set's side of a queue move (feature level 6).
//!
//! The part of a queue in the old broker set is *sealed*: it refuses publishes and delivers its backlog. The part in the new set is
//! *held*: it stores publishes and delivers nothing until it is released. The deduplication window is copied in between.
//!
//! Invariant: a change whose epoch is lower than the last one applied does nothing, so a former coordinator cannot undo the work
//! of its successor. The coordinator is in `leveret_cluster`.

use super::deduplication::WindowEntry;
use super::effect::{Effects, Reply};
use super::machine::SetMachine;
use super::queue::{Ground, Queue};
use leveret_base::{ClusterLevel, ConsumerId, QueueId, SessionId, limits};

/// The channel of a consumer. A consumer has a different id in each part of its queue, and the same channel.
pub type ConsumerChannel = (SessionId, u16);

/// A change of the part of a queue in one broker set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartChange {
    /// Accept publishes and stop delivering. Fails with `Reply::NotEmpty` if the part has ready or leased messages of its own.
    Hold,
    /// Add keys to the deduplication window.
    Import(Vec<WindowEntry>),
    /// Deliver again. The consumer on this channel, if there is one, becomes the single active consumer.
    Release { active: Option<ConsumerChannel> },
    /// Refuse publishes.
    Seal,
    /// Accept publishes again.
    Open,
}

/// The state of a queue's part, as a move needs it.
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
}

/// The replicated flags of a queue's part.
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
    /// Returns the state of a queue's part in this set. O(consumers).
    #[must_use]
    pub fn part_status(&self, queue: QueueId) -> Option<PartStatus> {
        Some(self.queues.get(&queue)?.part_status(&self.ground))
    }

    /// For every queue in this set, whether its part is sealed and whether it is held.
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
        if self.level < ClusterLevel::SIXTH || epoch < queue.part.epoch {
            return Reply::Late;
        }
        let ground = &mut self.ground;
        match change {
            PartChange::Hold => {
                let status = queue.part_status(ground);
                if status.undelivered + status.leased > 0 {
                    return Reply::NotEmpty;
                }
                (queue.part.sealed, queue.part.held) = (false, true);
                queue.part.moved_in = true;
            }
            PartChange::Import(entries) if queue.config.once.is_some() => {
                let known = queue.known.get_or_insert_default();
                for entry in &entries {
                    known.import(entry, ground.now);
                }
            }
            PartChange::Import(_) => {}
            PartChange::Release { active } => {
                if std::mem::take(&mut queue.part.held)
                    && let Some(id) = active.and_then(|active| queue.consumer_on(active, ground))
                {
                    queue.active = Some(id);
                    queue.elect(ground);
                }
            }
            PartChange::Seal => queue.part.sealed = true,
            PartChange::Open => queue.part.sealed = false,
        }
        queue.part.epoch = epoch;
        queue.settle_down(ground, effects);
        Reply::Part(queue.part_status(ground))
    }

    pub(super) fn export_window(&self, id: QueueId, after: Option<u128>) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            return Reply::NoQueue;
        };
        let (max, now) = (limits::WINDOW_ENTRIES_AT_ONCE, self.ground.now);
        let known = queue.known.as_deref();
        Reply::Window(known.map_or_else(Vec::new, |known| known.export(after, max, now)))
    }
}

impl Queue {
    fn part_status(&self, ground: &Ground) -> PartStatus {
        let holders = self.holders.iter();
        let holders = holders.filter_map(|id| ground.consumers.get(id));
        let (mut ahead, mut unwritten) = (0, 0);
        for consumer in holders {
            ahead += consumer.leased_ahead();
            let runs = consumer.on_way.iter();
            unwritten += runs.map(|piece| u64::from(piece.run.count)).sum::<u64>();
        }
        let active = self.active.filter(|_| self.config.single_active);
        let active = active.and_then(|id| ground.consumers.get(&id));
        PartStatus {
            sealed: self.part.sealed,
            held: self.part.held,
            undelivered: self.ready + ahead,
            leased: self.unsettled + unwritten,
            delayed: self.delayed_count,
            dead_letters: self.outbox.len() as u64,
            retained: self.kept(),
            active: active.map(|consumer| (consumer.session, consumer.channel)),
        }
    }

    fn consumer_on(&self, channel: ConsumerChannel, ground: &Ground) -> Option<ConsumerId> {
        self.attached.iter().copied().find(|id| {
            let consumer = ground.consumers.get(id);
            consumer.is_some_and(|consumer| (consumer.session, consumer.channel) == channel)
        })
    }
}
