//! A *sorted* backlog, which a queue with message groups, limits for its groups or message keys has. Each priority level delivers the
//! message that was published first among those whose [group](crate::set::backlog::groups) is not locked.
//!
//! A level's returned messages and its ready index are merged by position. A run whose group is locked moves from there to the
//! [skipped](crate::set::backlog::skipped) ones. Messages that a rewind has restored are never skipped, so they wait for the first of them.
//! With a limit of 1 for each group, so do all later messages.
//!
//! A new run joins the returned messages if it would be out of order in the ready index, or if it has a key. It can be removed from there
//! without a tombstone.

use super::Backlog;
use super::BacklogContext;
use super::groups::MessageGroups;
use super::level::PriorityLevel;
use crate::set::index::{AT_ONCE, PageContext, Piece, SortedRuns};
use crate::set::model::{OldRule, QueueConfig};
use leveret_base::{Limit, Position, Timestamp, limits};

/// The number of runs that leave a ready index for each one that cannot bypass it.
const MOVED_RUNS_MAX: Limit<usize> = Limit::new(256, 1);

fn earliest<const N: usize>(pieces: [Option<Piece>; N]) -> Option<Piece> {
    pieces
        .into_iter()
        .flatten()
        .min_by_key(|piece| piece.run.first)
}

impl MessageGroups {
    /// Whether it has skipped as many runs as one millisecond allows, so that the broker set is not held up.
    pub(super) fn has_used_its_skips(&self, context: &mut BacklogContext<'_>) -> bool {
        self.skips.0 == context.now && self.skips.1 >= context.step_runs() as u64
    }

    pub(super) fn count_skip(&mut self, now: Timestamp) {
        self.skips = (
            now,
            if self.skips.0 == now {
                self.skips.1 + 1
            } else {
                1
            },
        );
    }

    /// Returns a level's next run of the `wanted` group, or of any that is not locked.
    fn search(
        &mut self,
        wanted: Option<u32>,
        (at, level): (u8, &mut PriorityLevel),
        context: &mut BacklogContext<'_>,
    ) -> Option<Piece> {
        let (now, is_old) = (
            context.now,
            context.rules.include(OldRule::SkippedMessagesAreLimited),
        );
        let skipped_max =
            wanted.map_or(limits::GROUP_BLOCKED_MAX, |_| limits::GROUP_LOOKAHEAD_MAX) as u64;
        loop {
            let store = context.store.get_mut();
            let accepts = |piece: &Piece, store: &mut PageContext| {
                wanted.map_or_else(
                    || !self.is_locked(piece.run.group, now, store),
                    |group| piece.run.group == group,
                )
            };
            let skipped = level.skipped.as_mut().and_then(|skipped| match wanted {
                Some(group) => skipped.head_of(group),
                None if self.ignores_locks => skipped.oldest(),
                None => skipped.next(|group| self.is_locked(group, now, store)),
            });
            let replayed = level
                .history
                .as_ref()
                .and_then(|history| history.next_replayed_run(at, store))
                .filter(|piece| accepts(piece, store) || self.limit.keeps_order());
            let ready = level.undelivered_head(at, store).filter(|piece| {
                !is_old || accepts(piece, store) || level.sorted_len() < skipped_max
            });
            let mut next = earliest([
                skipped,
                level.returned.first().map(|(_, piece)| piece),
                replayed,
                ready,
            ])?;
            if accepts(&next, store) {
                return Some(next);
            }
            if Some(next) == replayed {
                return None;
            }
            if is_old {
                next.run.count = 1;
            } else if self.has_used_its_skips(context)
                || (wanted.is_some()
                    && level.sorted_len() - level.returned.messages() >= skipped_max)
            {
                return None;
            } else {
                self.count_skip(now);
            }
            level.remove_head(&next, context.store.get_mut());
            let skipped = level.skipped.get_or_insert_default();
            skipped.are_stored_as_returned = is_old;
            skipped.insert(next, context.store.get_mut());
        }
    }
}

impl PriorityLevel {
    /// Removes the start of a run that is first in its index. Returns true if a rewind has restored it.
    pub(super) fn remove_head(&mut self, piece: &Piece, store: &mut PageContext) -> bool {
        let (run, is_piece) = (piece.run, |other: Piece| other.run.first == piece.run.first);
        if let Some(skipped) = self
            .skipped
            .as_mut()
            .filter(|skipped| skipped.head_of(run.group).is_some_and(is_piece))
        {
            skipped.remove(run.group, run.first, run.count, store);
        } else if self
            .returned
            .first()
            .is_some_and(|(_, first)| is_piece(first))
        {
            self.returned.advance(run.count, store);
        } else if let Some(history) = self.history.as_mut().filter(|_| piece.acquired > 0) {
            history.mark_replayed(piece);
            return true;
        } else {
            self.advance_undelivered(run.count);
            self.trim(store);
        }
        false
    }

    /// Keeps the history's offsets in step with the ready index, which a new run bypasses.
    fn bypass_ready(&mut self, piece: &Piece, page_runs: usize, store: &mut PageContext) {
        if self.history.is_none() {
            return;
        }
        self.ready.push(piece.run, page_runs, store);
        self.ready
            .tombstones
            .extend((0..piece.run.count).map(|slot| piece.run.first.plus(slot)));
        self.trim(store);
        // The tombstones go when the runs before them have left.
        for _ in 0..MOVED_RUNS_MAX.get() * piece.run.count as usize {
            let Some(head) = self.undelivered_head(piece.level, store) else {
                return;
            };
            self.remove_head(&head, store);
            self.returned.insert(AT_ONCE, head, store);
        }
    }

    /// Returns the returned and the skipped messages together, if a snapshot stores them like that.
    pub(crate) fn returned_below_level_7(&self) -> Option<SortedRuns> {
        self.skipped
            .as_ref()
            .filter(|skipped| skipped.are_stored_as_returned)?;
        Some(SortedRuns::of(
            self.sorted()
                .flat_map(SortedRuns::in_memory)
                .map(|(_, piece)| (AT_ONCE, piece)),
        ))
    }
}

impl Backlog {
    #[inline]
    pub(crate) fn is_sorted(&self) -> bool {
        self.groups.is_some()
    }

    /// The next deliverable run of a priority level.
    #[inline]
    pub(crate) fn head(&mut self, at: u8, context: &mut BacklogContext<'_>) -> Option<Piece> {
        if !self.refill_buckets(context) {
            return None;
        }
        let level = self.levels.get_mut(usize::from(at))?;
        let Some(groups) = &mut self.groups else {
            return level.head(at, context.store.get_mut());
        };
        let receiving = groups
            .receiving
            .filter(|group| groups.allowance(*group, context.now, context.store.get_mut()) > 0);
        receiving
            .and_then(|_| groups.search(receiving, (at, level), context))
            .or_else(|| groups.search(None, (at, level), context))
    }

    /// The first run of a priority level, ignoring group locks and messages restored by a rewind.
    pub(crate) fn regular_head(&mut self, at: u8, store: &mut PageContext) -> Option<Piece> {
        let level = self.levels.get_mut(usize::from(at))?;
        if self.groups.is_none() {
            return level.regular_head(at, store);
        }
        earliest([
            level.undelivered_head(at, store),
            level.returned.first().map(|(_, piece)| piece),
            level.skipped.as_ref().and_then(|skipped| skipped.oldest()),
        ])
    }

    /// The next run of a priority level that can expire. A group may be at its limit for long, so the oldest run counts too.
    #[inline]
    pub(crate) fn expiring_head(
        &mut self,
        at: u8,
        config: &QueueConfig,
        context: &mut BacklogContext<'_>,
    ) -> Option<Piece> {
        let head = self.head(at, context);
        if !config.limits.group.is_set() {
            return head;
        }
        self.regular_head(at, context.store.get_mut())
            .into_iter()
            .chain(head)
            .min_by_key(|piece| piece.run.expires_at)
    }

    /// Whether the search for a deliverable message may have to continue in a later entry.
    pub(crate) fn is_skipping(&self, context: &mut BacklogContext<'_>) -> bool {
        self.groups
            .as_ref()
            .is_some_and(|groups| groups.has_used_its_skips(context))
    }

    /// Returns whether the backlog is still sorted when it gets another run.
    #[inline]
    pub(super) fn stays_sorted(&mut self) -> bool {
        if self
            .groups
            .take_if(|groups| groups.is_ending && self.count == 0)
            .is_some()
        {
            self.levels
                .iter_mut()
                .for_each(|level| level.skipped = None);
        }
        self.is_sorted()
    }

    /// Adds a new run to the returned messages, unless it can be appended to its ready index. Returns whether it has done so.
    pub(super) fn insert_out_of_order(
        &mut self,
        piece: Piece,
        context: &mut BacklogContext<'_>,
    ) -> bool {
        if let Some(groups) = self
            .groups
            .as_mut()
            .filter(|groups| piece.run.first > groups.last && piece.run.key == 0)
        {
            groups.last = piece.run.first.plus(piece.run.count - 1);
            return false;
        }
        let page_runs = self.page_runs(piece.level);
        self.level(piece.level)
            .bypass_ready(&piece, page_runs, context.store.get_mut());
        self.insert_sorted(piece, context);
        true
    }

    pub(super) fn insert_sorted(&mut self, mut piece: Piece, context: &mut BacklogContext<'_>) {
        let (returned, store) = (
            &mut self.level(piece.level).returned,
            context.store.get_mut(),
        );
        while piece.run.count > 1 && context.rules.include(OldRule::SkippedMessagesAreLimited) {
            returned.insert(AT_ONCE, piece.split(1), store);
        }
        returned.insert(AT_ONCE, piece, store);
    }

    /// Removes one returned or skipped message, whose level and group are known.
    pub(crate) fn remove_sorted(
        &mut self,
        (level, group): (u8, u32),
        at: Position,
        context: &mut BacklogContext<'_>,
    ) -> Option<Piece> {
        let (level, store) = (
            self.levels.get_mut(usize::from(level))?,
            context.store.get_mut(),
        );
        let piece = level
            .returned
            .remove(AT_ONCE, at, store)
            .or_else(|| level.skipped.as_mut()?.remove(group, at, 1, store))?;
        self.count_out(&piece, context);
        Some(piece)
    }

    /// Removes one message that was put back. O(groups with skipped messages), if it is among those.
    pub(crate) fn remove_returned(
        &mut self,
        at: Position,
        context: &mut BacklogContext<'_>,
    ) -> Option<Piece> {
        let store = context.store.get_mut();
        let piece = self.levels.iter_mut().find_map(|level| {
            level.returned.remove(AT_ONCE, at, store).or_else(|| {
                let skipped = level.skipped.as_mut()?;
                Vec::from_iter(skipped.groups())
                    .into_iter()
                    .find_map(|group| skipped.remove(group, at, 1, store))
            })
        })?;
        self.count_out(&piece, context);
        Some(piece)
    }

    /// Undoes the skipping of an earlier feature level.
    pub(crate) fn return_skipped(&mut self) {
        for level in &mut self.levels {
            if let Some(all) = level.returned_below_level_7() {
                (level.returned, level.skipped) = (all, None);
            }
        }
    }
}
