//! Withholds a partition's newer messages until other partitions have delivered the older ones (feature level 7).
//!
//! A *hold* begins at a position. The partition gets one each time that publishers switch to it, and delivers only the messages before
//! the first. The coordinator releases the holds of all partitions in the order of their IDs.
//!
//! In a queue with message groups, the first hold can be narrowed to the groups that have older messages elsewhere.

use std::collections::BTreeMap;

use super::Queue;
use super::context::QueueContext;
use crate::set::index::Piece;
use crate::set::model::{PartSurvey, partition_of_group};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, SetId, fields};

const HOLDS_MAX: usize = 1024;
/// The most groups that a survey lists.
const LEAVING_GROUPS_MAX: usize = 131_072;
const NO_HOLD: Position = Position(u64::MAX);

/// The holds of a partition. One that was held below level 7 has no entry for that, and withholds everything.
#[derive(Default)]
pub(crate) struct PartHolds {
    /// The first position of each hold, by its ID.
    starts: BTreeMap<u64, Position>,
    last_release: Option<u64>,
    /// The only groups to which the first hold still applies.
    awaited_groups: Option<Vec<u32>>,
}

fields!(PartHolds {
    starts,
    last_release,
    awaited_groups
});

impl Queue {
    fn first_hold(&self) -> Option<(u64, Position)> {
        self.part.is_held().then(|| {
            let first = self
                .holds
                .as_ref()
                .and_then(|holds| holds.starts.first_key_value());
            first.map_or((0, Position(0)), |(id, start)| (*id, *start))
        })
    }

    fn awaited_groups(&self) -> Option<&Vec<u32>> {
        self.holds.as_ref()?.awaited_groups.as_ref()
    }

    /// Returns the position from which no message is delivered.
    #[inline]
    fn withheld_from(&self) -> Position {
        match &self.holds {
            Some(holds) if holds.awaited_groups.is_some() => {
                holds.starts.values().nth(1).copied().unwrap_or(NO_HOLD)
            }
            _ => self.first_hold().map_or(NO_HOLD, |(_, start)| start),
        }
    }

    #[inline]
    pub(super) fn withholds(&self, piece: &Piece) -> bool {
        piece.run.first >= self.withheld_from()
    }

    /// Whether the partition has only a hold from before level 7.
    pub(super) fn is_wholly_held(&self) -> bool {
        self.part.is_held()
            && self
                .holds
                .as_ref()
                .is_none_or(|holds| holds.starts.is_empty())
    }

    /// Returns the level and the run to deliver next, ignoring expiry.
    #[inline]
    pub(super) fn released_head(&mut self, context: &mut QueueContext) -> Option<(u8, Piece)> {
        let (level, head) = self
            .backlog
            .next_head(&self.config, &mut context.backlog())?;
        if !self.withholds(&head) || self.is_wholly_held() {
            return Some((level, head));
        }
        let levels: Vec<u8> = self
            .backlog
            .levels_by_priority(&self.config)
            .iter()
            .map(|(level, _)| *level)
            .collect();
        levels.into_iter().find_map(|level| {
            Some((
                level,
                self.backlog
                    .head(level, &mut context.backlog())
                    .filter(|head| !self.withholds(head))?,
            ))
        })
    }

    #[inline]
    pub(super) fn protects_held_messages(&self) -> bool {
        self.withheld_from() != NO_HOLD && !self.is_wholly_held()
    }

    /// Whether the next message that `drop-head` would drop is held. In an empty partition, that is the next one published.
    #[inline]
    pub(super) fn would_drop_held_message(&mut self, context: &mut QueueContext) -> bool {
        if !self.protects_held_messages() {
            return false;
        }
        let level = self.backlog.level_to_drop(&self.config);
        let head =
            level.and_then(|(level, _)| self.backlog.regular_head(level, context.store.get_mut()));
        head.is_none_or(|head| self.withholds(&head))
    }

    fn has_released(&mut self, context: &mut QueueContext) -> bool {
        !self.is_wholly_held() && self.released_head(context).is_some()
    }

    /// Whether the partition has ready messages, and may deliver none before the next release.
    pub fn awaits_release(&mut self, context: &mut QueueContext) -> bool {
        self.withheld_from() != NO_HOLD && !self.backlog.is_empty() && !self.has_released(context)
    }

    pub fn shows_released_backlog(&self) -> bool {
        let end = self.first_hold().map_or(NO_HOLD, |(_, start)| start);
        let counts_returned = end == NO_HOLD && !self.backlog.has_groups();
        self.backlog.levels().iter().any(|level| {
            (counts_returned && !level.returned.is_empty()) || level.ready.starts_before(end)
        })
    }

    /// Adds a hold. Returns false if there are too many.
    pub(super) fn add_hold(&mut self, id: u64, start: Position) -> bool {
        let first = self.first_hold();
        // The queue is returning to a partition that is sealed.
        let last_release = (first.is_none() && self.part.is_sealed()).then_some(0);
        let holds = self.holds.get_or_insert_with(|| {
            Box::new(PartHolds {
                last_release,
                ..PartHolds::default()
            })
        });
        if holds.starts.len() >= HOLDS_MAX {
            return false;
        }
        holds.starts.extend(first);
        holds.starts.entry(id).or_insert(start);
        true
    }

    /// Removes the holds up to this ID. Returns `None` if there was none, and otherwise whether any is left.
    pub(super) fn remove_holds(&mut self, last: u64) -> Option<bool> {
        self.first_hold().filter(|(first, _)| *first <= last)?;
        let Some(holds) = &mut self.holds else {
            return Some(false);
        };
        while let Some(hold) = holds
            .starts
            .first_entry()
            .filter(|hold| *hold.key() <= last)
        {
            holds.last_release = Some(hold.remove_entry().0);
        }
        holds.awaited_groups = None;
        self.backlog.await_groups(&[]);
        Some(!holds.starts.is_empty())
    }

    pub(super) fn await_groups(&mut self, groups: Vec<u32>) {
        if let Some(holds) = self
            .holds
            .as_mut()
            .filter(|holds| !holds.starts.is_empty() && self.backlog.has_groups())
        {
            self.backlog.await_groups(&groups);
            holds.awaited_groups = Some(groups);
        }
    }

    /// Decodes the holds. The queue's message groups must have been decoded.
    pub(super) fn get_holds(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.holds = Stored::get(from)?;
        if let Some(groups) = self.awaited_groups().cloned() {
            self.await_groups(groups);
        }
        Ok(())
    }

    pub(super) fn survey(
        &mut self,
        set: SetId,
        active: &[SetId],
        context: &mut QueueContext,
    ) -> PartSurvey {
        let (status, first) = (self.part_status(context), self.first_hold());
        let (end, delayed) = (
            first.map_or(NO_HOLD, |(_, start)| start),
            self.delayed.runs(),
        );
        PartSurvey {
            status,
            first_hold: first.map(|(id, _)| id),
            has_later_hold: self
                .holds
                .as_ref()
                .is_some_and(|holds| holds.starts.len() > 1),
            last_release: self
                .holds
                .as_ref()
                .map_or(first.is_none().then_some(0), |holds| holds.last_release),
            has_delayed: delayed.pages().any(|page| page.positions().start < end)
                || delayed.in_memory().any(|(_, one)| one.run.first < end),
            has_undelivered: status.undelivered > self.backlog.len() || self.has_released(context),
            size: self.limited_size(),
            stream_end: self.stream().map_or(0, |stream| stream.next_offset()),
            handover: self
                .transfer_history()
                .map_or(0, |history| history.departure_from(set)),
            leaving_groups: match active.contains(&set) && first.is_none() {
                true => Some(Vec::new()),
                false => self.leaving_groups(
                    end,
                    |group| partition_of_group(group, active) != Some(set),
                    context,
                ),
            },
        }
    }

    fn leaving_groups(
        &mut self,
        end: Position,
        is_leaving: impl Fn(u32) -> bool,
        context: &mut QueueContext,
    ) -> Option<Vec<u32>> {
        let mut groups = self.backlog.groups_before(end, &mut context.backlog())?;
        let holders = self
            .holders
            .iter()
            .filter_map(|id| context.consumers.get(id))
            .filter(|one| one.queue == self.id);
        groups.extend(
            holders
                .flat_map(|one| one.in_flight.iter())
                .map(|piece| piece.run.group),
        );
        groups.retain(|group| *group > 0 && is_leaving(*group));
        (groups.len() <= LEAVING_GROUPS_MAX).then(|| groups.into_iter().collect())
    }
}
