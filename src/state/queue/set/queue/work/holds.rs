//! A work queue's side of its [partition's holds](crate::set::queue::header::partition).

use super::WorkQueue;
use crate::set::index::Piece;
use crate::set::queue::context::QueueContext;
use crate::set::queue::header::partition::NO_HOLD;
use leveret_base::{Limit, Position};

/// The most groups that a survey lists.
const LEAVING_GROUPS_MAX: Limit<usize> = Limit::new(131_072, 1);

impl WorkQueue {
    /// Tells the backlog for which groups the partition waits, after that has changed.
    pub fn follow_awaited_groups(&mut self) {
        self.backlog
            .await_groups(self.header.part.awaited_groups().unwrap_or_default());
    }

    #[inline]
    pub(super) fn withholds(&self, piece: &Piece) -> bool {
        piece.run.first >= self.header.part.withheld_from()
    }

    /// Returns the level and the run to deliver next, ignoring expiry.
    #[inline]
    pub(super) fn released_head(&mut self, context: &mut QueueContext) -> Option<(u8, Piece)> {
        let (level, head) = self
            .backlog
            .next_head(&self.header.config, &mut context.backlog())?;
        if !self.withholds(&head) || self.header.part.is_wholly_held() {
            return Some((level, head));
        }
        let levels: Vec<u8> = self
            .backlog
            .levels_by_priority(&self.header.config)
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

    /// Whether the next message that `drop-head` would drop is held. In an empty partition, that is the next one published.
    #[inline]
    pub(super) fn would_drop_held_message(&mut self, context: &mut QueueContext) -> bool {
        if !self.header.part.is_partly_held() {
            return false;
        }
        let level = self.backlog.level_to_drop(&self.header.config);
        let head =
            level.and_then(|(level, _)| self.backlog.regular_head(level, context.store.get_mut()));
        head.is_none_or(|head| self.withholds(&head))
    }

    pub fn has_released(&mut self, context: &mut QueueContext) -> bool {
        !self.header.part.is_wholly_held() && self.released_head(context).is_some()
    }

    /// Whether the partition has ready messages, and may deliver none before the next release.
    pub fn awaits_release(&mut self, context: &mut QueueContext) -> bool {
        self.header.part.withheld_from() != NO_HOLD
            && !self.backlog.is_empty()
            && !self.has_released(context)
    }

    pub fn shows_released_backlog(&self) -> bool {
        let end = self.header.part.released_until();
        let counts_returned = end == NO_HOLD && !self.backlog.has_groups();
        self.backlog.levels().iter().any(|level| {
            (counts_returned && !level.returned.is_empty()) || level.ready.starts_before(end)
        })
    }

    pub fn leaving_groups(
        &mut self,
        end: Position,
        is_leaving: impl Fn(u32) -> bool,
        context: &mut QueueContext,
    ) -> Option<Vec<u32>> {
        let mut groups = self.backlog.groups_before(end, &mut context.backlog())?;
        let holders = self
            .header
            .holders
            .iter()
            .filter_map(|id| context.consumers.get(id))
            .filter(|one| one.queue == self.header.id);
        groups.extend(
            holders
                .flat_map(|one| one.in_flight.iter())
                .map(|piece| piece.run.group),
        );
        groups.retain(|group| *group > 0 && is_leaving(*group));
        (groups.len() <= LEAVING_GROUPS_MAX.get()).then(|| groups.into_iter().collect())
    }
}
