//! A queue's state during a [move](crate::set::model::part).

use super::Queue;
use super::context::QueueContext;
use super::lifecycle::Abandonment;
use super::transfer_history::TransferHistory;
use crate::set::consumers::Consumer;
use crate::set::deduplication::ForwardedMessages;
use crate::set::model::LateReason;
use crate::set::model::{ConsumerChannel, Effects, Overflow, PartChange, PartStatus, Reply};
use leveret_base::{ConsumerId, Position, fields};

/// The replicated flags of a queue partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartFlags {
    /// The epoch of the last change applied.
    epoch: u64,
    sealed: bool,
    held: bool,
    /// The queue was moved here from another broker set.
    moved_in: bool,
}

fields!(PartFlags {
    epoch,
    sealed,
    held,
    moved_in
});

impl PartFlags {
    fn hold(&mut self) {
        (self.sealed, self.held, self.moved_in) = (false, true, true);
    }

    pub fn epoch(self) -> u64 {
        self.epoch
    }

    pub fn is_sealed(self) -> bool {
        self.sealed
    }

    pub fn is_held(self) -> bool {
        self.held
    }

    pub fn has_moved_in(self) -> bool {
        self.moved_in
    }
}

impl Queue {
    /// Refuses the delayed commands of this epoch and of earlier ones from now on.
    pub fn end_epoch(&mut self, epoch: u64) {
        self.part.epoch = self.part.epoch.max(epoch.saturating_add(1));
    }

    pub fn transfer_history(&self) -> Option<&TransferHistory> {
        self.transfer_history.as_deref()
    }

    pub fn transfer_history_mut(&mut self) -> &mut TransferHistory {
        self.transfer_history.get_or_insert_default()
    }

    /// `next_entry` is the first position after the current entry.
    pub fn change_part(
        &mut self,
        (epoch, next_entry): (u64, Position),
        change: PartChange,
        forwarded: &mut ForwardedMessages,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> Reply {
        if epoch < self.part.epoch {
            return Reply::Late(LateReason::StaleEpoch);
        }
        match change {
            PartChange::Hold => {
                let status = self.part_status(context);
                if status.undelivered + status.leased > 0 {
                    return Reply::NotEmpty;
                }
                self.part.hold();
            }
            PartChange::HoldNew => {
                if !self.add_hold(epoch, next_entry) {
                    return Reply::NotEmpty;
                }
                self.part.hold();
            }
            PartChange::Import(entries) if self.config.deduplication.is_some() => {
                let window = self.deduplication.get_or_insert_default();
                for entry in &entries {
                    window.import(entry, context.now);
                }
            }
            PartChange::Import(_) => {}
            PartChange::ImportForwarded(entries) => {
                forwarded.import(self.id, &entries, context.now)
            }
            PartChange::CountOthers { size } => self.count_others(size, context, effects),
            PartChange::Release { active } => self.release_holds(u64::MAX, active, context),
            PartChange::ReleaseUpTo { hold, active } => self.release_holds(hold, active, context),
            PartChange::AwaitGroups(groups) => self.await_groups(groups),
            PartChange::Abandon if self.abandonment == Some(Abandonment::NeverUsed) => {
                self.abandon(Abandonment::ByClient)
            }
            PartChange::Abandon => {}
            PartChange::ExportKeys(from) => {
                return Reply::Keys(Box::new(self.export_keys(from, context.now)));
            }
            PartChange::ImportKeys { keys, is_partial } => {
                self.import_keys(&keys, is_partial, context.now)
            }
            PartChange::Survey { set, active } => {
                return Reply::Survey(Box::new(self.survey(set, &active, context)));
            }
            PartChange::Seal => self.part.sealed = true,
            PartChange::Open => self.part.sealed = false,
        }
        self.part.epoch = epoch;
        self.dispatch(context, effects);
        Reply::Part(self.part_status(context))
    }

    fn release_holds(
        &mut self,
        hold: u64,
        active: Option<ConsumerChannel>,
        context: &mut QueueContext,
    ) {
        let Some(is_still_held) = self.remove_holds(hold) else {
            return;
        };
        self.part.held = is_still_held;
        self.others_size.take_if(|_| !is_still_held);
        if let Some(id) = active.and_then(|active| self.consumer_on(active, context)) {
            self.subscribers.activate(id);
            self.elect_active(context);
        }
    }

    fn count_others(
        &mut self,
        size: (u64, u64),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let drops_head = self.config.overflow == Overflow::DropHead;
        self.others_size = (self.part.held && !drops_head).then_some(size);
        if drops_head
            && !(self.is_stream() || self.is_rescued || context.unfinished.requeues_to(self.id))
        {
            self.drop_overflow(context.step_runs(), size, context, effects);
        }
    }

    pub fn part_status(&self, context: &QueueContext) -> PartStatus {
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
            active: active.and_then(Consumer::channel_key),
            pause: self.config.pause,
        }
    }

    fn consumer_on(&self, channel: ConsumerChannel, context: &QueueContext) -> Option<ConsumerId> {
        self.subscribers.attached().iter().copied().find(|id| {
            let consumer = context.consumers.get(id);
            consumer.is_some_and(|consumer| consumer.channel_key() == Some(channel))
        })
    }
}
