//! The commands of a [move](crate::set::model::part), for a queue of any kind.

use super::Queue;
use super::context::QueueContext;
use super::header::expiry::Abandonment;
use crate::set::consumers::Consumer;
use crate::set::deduplication::ForwardedMessages;
use crate::set::model::{
    ConsumerChannel, Effects, LateReason, Overflow, PartChange, PartStatus, PartSurvey, Reply,
    partition_of_group,
};
use leveret_base::{Position, SetId};

impl Queue {
    /// `next_entry` is the first position after the current entry.
    pub fn change_part(
        &mut self,
        (epoch, next_entry): (u64, Position),
        change: PartChange,
        forwarded: &mut ForwardedMessages,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> Reply {
        let header = self.header_mut();
        if epoch < header.part.epoch() {
            return Reply::Late(LateReason::StaleEpoch);
        }
        match change {
            PartChange::Hold => {
                let status = self.part_status(context);
                if status.undelivered + status.leased > 0 {
                    return Reply::NotEmpty;
                }
                self.header_mut().part.hold();
            }
            PartChange::HoldNew => {
                if !header.part.add_hold(epoch, next_entry) {
                    return Reply::NotEmpty;
                }
            }
            PartChange::Import(entries) => header.import_window(&entries, context.now),
            PartChange::ImportForwarded(entries) => {
                forwarded.import(header.id, &entries, context.now);
                for entry in entries.iter().filter(|entry| !entry.gaps.is_empty()) {
                    header
                        .sources_mut()
                        .import(entry, context.now, context.rules);
                }
            }
            PartChange::CountOthers { size } => self.count_others(size, context, effects),
            PartChange::Release { active } => self.release_holds(u64::MAX, active, context),
            PartChange::ReleaseUpTo { hold, active } => self.release_holds(hold, active, context),
            PartChange::AwaitGroups(groups) => {
                if let Some(queue) = self.as_work_mut()
                    && queue.backlog().has_groups()
                    && queue.header.part.await_groups(groups)
                {
                    queue.follow_awaited_groups();
                }
            }
            PartChange::Abandon if header.abandonment == Some(Abandonment::NeverUsed) => {
                header.abandon(Abandonment::ByClient)
            }
            PartChange::Abandon => {}
            PartChange::ExportKeys(from) => {
                return Reply::Keys(Box::new(header.export_keys(from, context.now)));
            }
            PartChange::ImportKeys { keys, is_partial } => {
                header.import_keys(&keys, is_partial, context.now)
            }
            PartChange::Survey { set, active } => {
                return Reply::Survey(Box::new(self.survey(set, &active, context)));
            }
            PartChange::ExportSources => {
                return Reply::Sources(Box::new(header.sources().cloned().unwrap_or_default()));
            }
            PartChange::ImportSources(sources) => {
                header
                    .sources_mut()
                    .merge(&sources, context.now, context.rules)
            }
            PartChange::Seal => header.part.set_sealed(true),
            PartChange::Open => header.part.set_sealed(false),
        }
        self.header_mut().part.enter_epoch(epoch);
        self.dispatch(context, effects);
        Reply::Part(self.part_status(context))
    }

    fn release_holds(
        &mut self,
        hold: u64,
        active: Option<ConsumerChannel>,
        context: &QueueContext,
    ) {
        let header = self.header_mut();
        if !header.part.release(hold) {
            return;
        }
        if let Some(channel) = active {
            header.activate_consumer_on(channel, context);
        }
        if let Self::Work(queue) = self
            && queue.header.part.has_had_start()
        {
            queue.follow_awaited_groups();
        }
    }

    fn count_others(
        &mut self,
        size: (u64, u64),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let drops_head = self.config().overflow == Overflow::DropHead;
        self.header_mut()
            .part
            .count_others((!drops_head).then_some(size));
        if let Self::Work(queue) = self
            && queue.may_drop_head(context)
        {
            queue.drop_overflow(context.step_runs(), size, context, effects);
        }
    }

    pub fn part_status(&self, context: &QueueContext) -> PartStatus {
        let (header, stats) = (self.header(), self.stats());
        let (mut ahead, mut unwritten) = (0, 0);
        for consumer in header
            .holders
            .iter()
            .filter_map(|id| context.consumers.get(id))
        {
            ahead += consumer.leased_ahead();
            unwritten += consumer.in_flight.messages();
        }
        let active = stats.active.filter(|_| header.config.single_active);
        let active = active.and_then(|id| context.consumers.get(&id));
        PartStatus {
            sealed: header.part.is_sealed(),
            held: header.part.is_held(),
            undelivered: stats.ready + ahead,
            leased: stats.unsettled + unwritten,
            delayed: stats.delayed,
            dead_letters: stats.dead_letters,
            retained: stats.retained,
            active: active.and_then(Consumer::channel_key),
            pause: header.config.pause,
        }
    }

    fn survey(&mut self, set: SetId, active: &[SetId], context: &mut QueueContext) -> PartSurvey {
        let (header, status) = (self.header(), self.part_status(context));
        let end = header.part.released_until();
        let mut survey = PartSurvey {
            status,
            first_hold: header.part.first_hold().map(|(id, _)| id),
            has_later_hold: header.part.hold_count() > 1,
            last_release: header.part.last_release(),
            has_delayed: self
                .delayed()
                .is_some_and(|delayed| delayed.has_any_before(end)),
            has_undelivered: false,
            size: (0, 0),
            stream_end: 0,
            handover: header
                .transfer_history()
                .map_or(0, |history| history.departure_from(set)),
            leaving_groups: (active.contains(&set) && !status.held).then(Vec::new),
        };
        match self {
            Self::Work(queue) => {
                survey.has_undelivered =
                    status.undelivered > queue.backlog().len() || queue.has_released(context);
                survey.size = queue.limited_size();
                let is_leaving = |group| partition_of_group(group, active) != Some(set);
                survey.leaving_groups = survey
                    .leaving_groups
                    .or_else(|| queue.leaving_groups(end, is_leaving, context));
            }
            Self::Stream(stream) => {
                (survey.size, survey.stream_end) =
                    (stream.waiting_size(), stream.index().next_offset())
            }
            Self::Shard(_) => {}
        }
        survey
    }
}
