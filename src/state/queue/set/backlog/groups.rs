//! Queues with message groups (`x-message-groups`): the messages of a group are delivered one at a time.
//!
//! This keeps the messages about one customer or order in publish order, while different groups are processed in parallel. A group is
//! *locked* while one of its messages is leased or waiting for a retry. When a message of a locked group reaches the head, it is skipped:
//! it moves from the ready index to the returned messages, where the first message of each unlocked group is indexed. The eligible message
//! that was published first is delivered next.
//!
//! A consumer gets one message of a group at a time. An HTTP receive gets as many as are available, in order, and the group stays locked
//! until all of them are deleted or visible again.
//!
//! Returned and skipped messages are stored individually. Only those before their first page are indexed by group, and that page is read
//! when none of them can be delivered. The ready index has no message after `last`. The messages behind [`limits::GROUP_BLOCKED_MAX`]
//! blocked ones wait, whatever their group.
//!
//! Two groups may have the same key, and then block each other. A queue with groups has one priority level and retains no messages. The
//! broker computes group keys (`leveret_core`).

use std::collections::{BTreeMap, BTreeSet};

use super::Backlog;
use super::level::PriorityLevel;
use crate::set::command::QueueConfig;
use crate::set::lease::Piece;
use crate::set::page_access::PageContext;
use crate::set::pages::Run;
use crate::set::queue::QueueContext;
use crate::set::sorted::{AT_ONCE, SortedRuns};
use crate::set::stored::{In, Out, Stored};
use leveret_base::coding::Truncated;
use leveret_base::{Position, limits};

/// The message group state of one queue.
#[derive(Debug, Default)]
pub(super) struct MessageGroups {
    /// For each locked group, the number of messages that lock it.
    locked: BTreeMap<u32, u64>,
    /// The groups that are locked because they have older messages in another partition.
    awaited: BTreeSet<u32>,
    /// The position at which the pages of the returned messages begin.
    paged_from: Option<Position>,
    /// The returned and skipped messages before that, by group.
    waiting: BTreeSet<(u32, Position)>,
    /// The first waiting message of each unlocked group.
    eligible: BTreeSet<Position>,
    /// The last message that was appended to the ready index.
    last: Position,
    /// The group from which the current receive has taken a message. It may take more, although the group is locked.
    receiving: Option<u32>,
}

/// Returns the returned or skipped message at this position.
fn waiting_piece(level: &PriorityLevel, at: Option<Position>) -> Option<Piece> {
    let (_, piece) = level.returned.front().at_or_before((AT_ONCE, at?))?;
    (Some(piece.run.first) == at).then_some(piece)
}

impl MessageGroups {
    /// Whether no message of this group can be delivered.
    pub fn is_locked(&self, group: u32) -> bool {
        self.locked.contains_key(&group) || self.awaited.contains(&group)
    }

    fn first(&self, group: u32) -> Option<Position> {
        let all = (group, Position(0))..=(group, Position(u64::MAX));
        self.waiting.range(all).next().map(|(_, at)| *at)
    }

    /// Applies a change to a group, and then updates its entry in `eligible`.
    fn change(&mut self, group: u32, change: impl FnOnce(&mut Self)) {
        if let Some(at) = self.first(group) {
            self.eligible.remove(&at);
        }
        change(self);
        if let Some(at) = self.first(group).filter(|_| !self.is_locked(group)) {
            self.eligible.insert(at);
        }
    }

    /// Updates the index after returned messages may have moved to or from pages.
    fn follow_paging(&mut self, returned: &SortedRuns) {
        let paged_from = returned.front_end().map(|(_, at)| at);
        match (
            std::mem::replace(&mut self.paged_from, paged_from),
            paged_from,
        ) {
            (before, Some(now)) if before.is_none_or(|before| now < before) => {
                self.waiting.retain(|(_, at)| *at < now);
                self.eligible.retain(|at| *at < now);
            }
            (Some(before), now) if now != Some(before) => self.index_from(before, returned),
            _ => {}
        }
    }

    fn index_from(&mut self, start: Position, returned: &SortedRuns) {
        for (_, piece) in returned.front().iter_from((AT_ONCE, start)) {
            self.add_waiting(piece.run.group, piece.run.first);
        }
    }

    fn add_waiting(&mut self, group: u32, at: Position) {
        if self.paged_from.is_some_and(|paged_from| at >= paged_from) {
            return;
        }
        self.change(group, |groups| {
            groups.waiting.insert((group, at));
        });
    }

    fn remove_waiting(&mut self, group: u32, at: Position) {
        self.change(group, |groups| {
            groups.waiting.remove(&(group, at));
        });
    }

    /// Adds `count` messages to a group's lock. Messages without a group lock nothing.
    fn lock(&mut self, group: u32, count: u64) {
        if group > 0 {
            self.change(group, |groups| {
                *groups.locked.entry(group).or_default() += count
            });
        }
    }

    fn unlock(&mut self, group: u32, count: u64) {
        if group > 0 {
            self.change(group, |groups| {
                let remaining = groups.locked.remove(&group).unwrap_or_default();
                assert!(
                    remaining >= count,
                    "{remaining} messages of a group are in flight, but {count} are released"
                );
                if remaining > count {
                    groups.locked.insert(group, remaining - count);
                }
            });
        }
    }

    /// Moves the first message of the ready index to the returned messages.
    fn skip_message(&mut self, level: &mut PriorityLevel, run: Run, store: &mut PageContext) {
        level.ready.advance(1);
        level.trim(store);
        let one = Piece::new(Run { count: 1, ..run }, 0);
        level.returned.insert(AT_ONCE, one, store);
        self.add_waiting(run.group, run.first);
    }

    /// The next message: from the group that the current receive is taking, or else from any unlocked group.
    fn next(&mut self, level: &mut PriorityLevel, store: &mut PageContext) -> Option<Piece> {
        let more = self
            .receiving
            .and_then(|group| self.next_in(Some(group), level, store));
        more.or_else(|| self.next_in(None, level, store))
    }

    /// The next message of this group, or of any unlocked one.
    fn next_in(
        &mut self,
        group: Option<u32>,
        level: &mut PriorityLevel,
        store: &mut PageContext,
    ) -> Option<Piece> {
        let skipped_max = group.map_or(limits::GROUP_BLOCKED_MAX, |_| limits::GROUP_LOOKAHEAD_MAX);
        loop {
            let waiting =
                group.map_or_else(|| self.eligible.first().copied(), |group| self.first(group));
            let end = waiting.or(self.paged_from);
            let may_skip = level.returned.front().len() < skipped_max;
            match level
                .ready
                .front(store)
                .filter(|run| end.is_none_or(|end| run.first < end))
            {
                Some(run)
                    if group.map_or(!self.is_locked(run.group), |group| run.group == group) =>
                {
                    return Some(Piece::new(run, 0));
                }
                Some(run) if may_skip => self.skip_message(level, run, store),
                None if may_skip && waiting.is_none() && self.paged_from.is_some() => {
                    level.returned.extend_front(store);
                    self.follow_paging(&level.returned);
                }
                _ => return waiting_piece(level, waiting),
            }
        }
    }
}

impl QueueConfig {
    /// Removes the settings that cannot be combined with message groups, and fair queuing where it is unsupported.
    /// A stream has no groups.
    #[must_use]
    pub fn normalized(mut self) -> Self {
        self.groups &= self.stream.is_none();
        if self.groups {
            (self.max_priority, self.retain) = (None, None);
        }
        self.fair &= self.supports_fair_queuing();
        self
    }
}

impl Backlog {
    /// Whether no message of this group can be delivered now.
    pub(in crate::set) fn is_group_locked(&self, group: u32) -> bool {
        let groups = self.groups.as_ref();
        groups.is_some_and(|groups| groups.is_locked(group))
    }

    /// The next deliverable run of a priority level.
    pub(in crate::set) fn head(&mut self, level: u8, store: &mut PageContext) -> Option<Piece> {
        let slot = self.levels.get_mut(usize::from(level))?;
        match &mut self.groups {
            Some(groups) => groups.next(slot, store),
            None => slot.head(level, store),
        }
    }

    /// The first run of a priority level, ignoring group locks and messages restored by a rewind.
    pub(in crate::set) fn regular_head(
        &mut self,
        level: u8,
        store: &mut PageContext,
    ) -> Option<Piece> {
        let slot = self.levels.get_mut(usize::from(level))?;
        if self.groups.is_none() {
            return slot.regular_head(level, store);
        }
        let ready = slot.ready.front(store).map(|run| Piece::new(run, 0));
        let waiting = slot.returned.first().map(|(_, piece)| piece);
        let both = ready.into_iter().chain(waiting);
        both.min_by_key(|piece| piece.run.first)
    }

    /// Takes up to `max` messages from the start of `piece`, which is a head of a queue with groups.
    pub(super) fn take_piece(
        &mut self,
        mut piece: Piece,
        max: u64,
        context: &mut QueueContext,
    ) -> Piece {
        piece.run.count = u64::from(piece.run.count).min(max) as u32;
        let (group, first) = (piece.run.group, piece.run.first);
        if let (Some(groups), Some(level)) = (&mut self.groups, self.levels.first_mut()) {
            if level
                .returned
                .remove(AT_ONCE, first, context.store.get_mut())
                .is_some()
            {
                groups.remove_waiting(group, first);
                groups.follow_paging(&level.returned);
            } else {
                level.ready.advance(piece.run.count);
                level.trim(context.store.get_mut());
            }
        }
        self.count_out(&piece, context);
        piece
    }

    /// Inserts messages among the returned ones, in publish order. Returns false if the queue has no groups.
    pub(super) fn insert_waiting(&mut self, mut piece: Piece, store: &mut PageContext) -> bool {
        if self.groups.is_none() {
            return false;
        }
        loop {
            let more = piece.run.count > 1;
            let one = if more { piece.split(1) } else { piece };
            self.level(0).returned.insert(AT_ONCE, one, store);
            if let Some(groups) = &mut self.groups {
                groups.add_waiting(one.run.group, one.run.first);
            }
            if !more {
                return true;
            }
        }
    }

    /// Whether a newly visible run can be appended to the ready index, which it cannot if later messages are there. Advances `last` if so.
    pub(super) fn try_extend_ready(&mut self, run: &Run) -> bool {
        let Some(groups) = &mut self.groups else {
            return true;
        };
        let last = run.first > groups.last;
        if last {
            groups.last = run.first.plus(run.count - 1);
        }
        last
    }

    /// Updates the groups after a returned message was removed from any position.
    pub(super) fn on_returned_removed(&mut self, piece: &Piece) {
        if let Some(groups) = &mut self.groups {
            groups.remove_waiting(piece.run.group, piece.run.first);
        }
    }

    /// Updates the groups after returned messages may have moved to or from pages.
    pub(in crate::set) fn follow_paging(&mut self) {
        if let Some((groups, level)) = self.groups.as_mut().zip(self.levels.first()) {
            groups.follow_paging(&level.returned);
        }
    }

    /// Clears the waiting messages when the queue is purged.
    pub(super) fn clear_waiting(&mut self) {
        if let Some(groups) = &mut self.groups {
            groups.waiting.clear();
            groups.eligible.clear();
            groups.paged_from = None;
        }
    }

    /// Locks the group of these messages.
    pub(in crate::set) fn lock_group(&mut self, piece: &Piece) {
        if let Some(groups) = &mut self.groups {
            groups.lock(piece.run.group, u64::from(piece.run.count));
        }
    }

    /// Releases these messages' lock on their group.
    pub(in crate::set) fn unlock_group(&mut self, piece: &Piece) {
        if let Some(groups) = &mut self.groups {
            groups.unlock(piece.run.group, u64::from(piece.run.count));
        }
    }

    /// Replaces the groups that wait for another partition.
    pub(in crate::set) fn await_groups(&mut self, awaited: &[u32]) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let old = std::mem::replace(&mut groups.awaited, awaited.iter().copied().collect());
        for group in &old ^ &groups.awaited {
            groups.change(group, |_| {});
        }
    }

    /// Returns at least the groups of the ready and leased messages before `end`, or `None` if some of those are not indexed by group.
    pub(in crate::set) fn groups_before(
        &mut self,
        end: Position,
        store: &mut PageContext,
    ) -> Option<BTreeSet<u32>> {
        self.head(0, store);
        let groups = self.groups.as_ref()?;
        let unread = self
            .levels
            .first_mut()
            .and_then(|level| level.ready.front(store))
            .map(|run| run.first);
        let known = groups
            .waiting
            .iter()
            .map(|(group, _)| group)
            .chain(groups.locked.keys());
        unread
            .into_iter()
            .chain(groups.paged_from)
            .all(|at| at >= end)
            .then(|| known.copied().collect())
    }

    /// Sets the group from which the current receive may take messages despite its lock. `None` ends that.
    pub(in crate::set) fn set_receiving_group(&mut self, group: Option<u32>) {
        if let Some(groups) = &mut self.groups {
            groups.receiving = group.filter(|group| *group > 0);
        }
    }

    pub(in crate::set) fn has_groups(&self) -> bool {
        self.groups.is_some()
    }

    /// Whether the queue has groups, and none of its messages can be delivered.
    pub(in crate::set) fn is_blocked(&mut self, store: &mut PageContext) -> bool {
        self.has_groups() && self.head(0, store).is_none()
    }

    /// The last message in the ready index of a queue with groups.
    pub(in crate::set) fn last_grouped(&self) -> Option<Position> {
        Some(self.groups.as_ref()?.last)
    }

    /// Rebuilds the group state from the queue's messages. `locked` are those that are leased or wait for a retry.
    pub(in crate::set) fn rebuild_groups(&mut self, last: Position, locked: &[Piece]) {
        self.groups = Some(Box::new(MessageGroups {
            last,
            ..MessageGroups::default()
        }));
        locked.iter().for_each(|piece| self.lock_group(piece));
        self.index_returned();
    }

    fn index_returned(&mut self) {
        self.clear_waiting();
        if let Some((groups, level)) = self.groups.as_mut().zip(self.levels.first()) {
            groups.follow_paging(&level.returned);
            groups.index_from(Position(0), &level.returned);
        }
    }

    /// Encodes the locks, which cannot be rebuilt without reading the pages of the delayed messages.
    pub(super) fn put_group_locks(&self, out: &mut Out) {
        if let Some(groups) = &self.groups {
            groups.locked.put(out);
        }
    }

    pub(super) fn get_group_locks(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        if let Some(groups) = &mut self.groups {
            groups.locked = Stored::get(from)?;
        }
        self.index_returned();
        Ok(())
    }
}

#[cfg(test)]
impl Backlog {
    /// Panics if the group state does not match the queue's messages. `locking` are those that are leased or wait for a retry.
    pub(in crate::set) fn check_groups(&self, locking: &[Piece]) {
        let Some(groups) = &self.groups else { return };
        let mut locked: BTreeMap<u32, u64> = BTreeMap::new();
        for piece in locking.iter().filter(|piece| piece.run.group > 0) {
            *locked.entry(piece.run.group).or_default() += u64::from(piece.run.count);
        }
        assert_eq!((&groups.locked, groups.receiving), (&locked, None));
        let returned = self
            .levels
            .iter()
            .flat_map(|level| level.returned.front().iter());
        let returned: Vec<_> = returned.map(|(_, piece)| piece).collect();
        assert!(returned.iter().all(|piece| piece.run.count == 1));
        let waiting = returned
            .iter()
            .map(|piece| (piece.run.group, piece.run.first));
        assert_eq!(groups.waiting, waiting.collect());
        let mut firsts: BTreeMap<u32, Position> = BTreeMap::new();
        for (group, at) in groups
            .waiting
            .iter()
            .filter(|(group, _)| !groups.is_locked(*group))
        {
            firsts.entry(*group).or_insert(*at);
        }
        assert_eq!(groups.eligible, firsts.into_values().collect());
    }
}
