//! Queues with message groups (`x-message-groups`): the messages of a group are handed out one after another.
//!
//! Need: what concerns one customer or one order is done in the order in which it was published, by as many workers as there are
//! groups. Shape: while a message of a group is out, all others of the group stand back. What of them would be next is passed over:
//! it goes from the ready index to those that came back, where the first message of each group that may go is at hand.
//! Of all that may go, the one that was published first is next.
//!
//! A consumer gets one message of a group at a time. A receive without a connection gets as many as there are, in their order,
//! and then the group is out until all of them are deleted or visible again.
//! Invariants: a message is out while somebody has it and will say what became of it, or while it waits for its next try. What
//! came back or was passed over stands there one by one. Behind `last` there is nothing in the ready index.
//! Limits: [`limits::GROUPS_AHEAD_MAX`] messages are passed over; who stands behind them waits, whatever its group. Two groups may
//! have the same key, and then wait for each other. Such a queue has one level of priority, and keeps nothing of the past.
//! Not here: which key a group has (`leveret_core`).

use std::collections::{BTreeMap, BTreeSet};

use super::command::QueueConfig;
use super::lease::Piece;
use super::level::Level;
use super::pages::Run;
use super::queue::{Ground, Queue};
use super::ready::Store;
use leveret_base::{Position, limits};

/// See the module's head.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// Of each group, messages that are out.
    out: BTreeMap<u32, u64>,
    /// What came back or was passed over.
    back: BTreeSet<(u32, Position)>,
    /// Of each group that is not out, the first of those.
    free: BTreeSet<Position>,
    /// The last message that went to the ready index.
    pub last: Position,
    /// The group of which a receive under way has a message: it may have more of them.
    open: Option<u32>,
}

impl Groups {
    /// Whether nobody may have a message of this group.
    pub fn is_out(&self, group: u32) -> bool {
        self.out.contains_key(&group)
    }

    fn first(&self, group: u32) -> Option<Position> {
        let all = (group, Position(0))..=(group, Position(u64::MAX));
        self.back.range(all).next().map(|(_, at)| *at)
    }

    /// Changes what is known of a group, and after it which of its messages may go.
    fn change(&mut self, group: u32, change: impl FnOnce(&mut Self)) {
        if let Some(at) = self.first(group) {
            self.free.remove(&at);
        }
        change(self);
        if let Some(at) = self.first(group).filter(|_| !self.is_out(group)) {
            self.free.insert(at);
        }
    }

    fn stands(&mut self, group: u32, at: Position) {
        self.change(group, |groups| {
            groups.back.insert((group, at));
        });
    }

    fn goes(&mut self, group: u32, at: Position) {
        self.change(group, |groups| {
            groups.back.remove(&(group, at));
        });
    }

    /// So many more messages are out; what has no group never is.
    fn add_out(&mut self, group: u32, count: u64) {
        if group > 0 {
            self.change(group, |groups| {
                *groups.out.entry(group).or_default() += count
            });
        }
    }

    fn end_out(&mut self, group: u32, count: u64) {
        if group > 0 {
            self.change(group, |groups| {
                let left = groups.out.remove(&group).unwrap_or_default();
                assert!(left >= count, "{left} of a group are out, {count} end");
                if left > count {
                    groups.out.insert(group, left - count);
                }
            });
        }
    }

    /// Puts the first message of the ready index to those that came back.
    fn pass_over(&mut self, level: &mut Level, run: Run, store: &mut Store) {
        level.ready.advance(1);
        level.trim(store);
        let one = Piece::new(Run { count: 1, ..run }, 0);
        level.returned.insert(run.first, one);
        self.stands(run.group, run.first);
    }

    /// What is next: of the group of which a receive has a message, or else of any that may go.
    fn next(&mut self, level: &mut Level, store: &mut Store) -> Option<Piece> {
        let more = self
            .open
            .and_then(|group| self.next_of(group, level, store));
        more.or_else(|| self.next_of_any(level, store))
    }

    fn next_of(&mut self, group: u32, level: &mut Level, store: &mut Store) -> Option<Piece> {
        loop {
            let back = self.first(group);
            let ready = level.ready.front(store);
            let Some(run) = ready.filter(|run| back.is_none_or(|at| run.first < at)) else {
                return back.and_then(|at| level.returned.get(&at).copied());
            };
            if run.group == group {
                return Some(Piece::new(run, 0));
            }
            if level.returned.len() >= limits::GROUP_MORE_MAX {
                return back.and_then(|at| level.returned.get(&at).copied());
            }
            self.pass_over(level, run, store);
        }
    }

    fn next_of_any(&mut self, level: &mut Level, store: &mut Store) -> Option<Piece> {
        loop {
            let back = self.free.first().copied();
            let ready = level.ready.front(store);
            let Some(run) = ready.filter(|run| back.is_none_or(|at| run.first < at)) else {
                return back.and_then(|at| level.returned.get(&at).copied());
            };
            if !self.is_out(run.group) {
                return Some(Piece::new(run, 0));
            }
            if level.returned.len() >= limits::GROUPS_AHEAD_MAX {
                return back.and_then(|at| level.returned.get(&at).copied());
            }
            self.pass_over(level, run, store);
        }
    }
}

impl QueueConfig {
    /// Without what a queue with groups does not have. A stream has none.
    #[must_use]
    pub fn consistent(mut self) -> Self {
        self.groups &= self.stream.is_none();
        if self.groups {
            (self.max_priority, self.keeps) = (None, None);
        }
        self
    }
}

impl Queue {
    /// Whether nobody may have a message of this group now.
    pub(super) fn holds_back(&self, group: u32) -> bool {
        let groups = self.groups.as_ref();
        groups.is_some_and(|groups| groups.is_out(group))
    }

    /// What of a level is next for whoever asks.
    pub(super) fn head(&mut self, level: u8, store: &mut Store) -> Option<Piece> {
        let slot = self.levels.get_mut(usize::from(level))?;
        match &mut self.groups {
            Some(groups) => groups.next(slot, store),
            None => slot.head(level, store),
        }
    }

    /// The first message of a level, what a rewind brings again aside, whoever may have it.
    pub(super) fn own_head(&mut self, level: u8, store: &mut Store) -> Option<Piece> {
        let slot = self.levels.get_mut(usize::from(level))?;
        if self.groups.is_none() {
            return slot.own_head(level, store);
        }
        let ready = slot.ready.front(store).map(|run| Piece::new(run, 0));
        let back = slot.returned.first_key_value().map(|(_, piece)| *piece);
        let both = ready.into_iter().chain(back);
        both.min_by_key(|piece| piece.run.first)
    }

    /// Takes up to `max` messages from the beginning of `piece`, a head in a queue with groups.
    pub(super) fn take_piece(&mut self, mut piece: Piece, max: u64, ground: &mut Ground) -> Piece {
        piece.run.count = u64::from(piece.run.count).min(max) as u32;
        let (group, first) = (piece.run.group, piece.run.first);
        if let (Some(groups), Some(level)) = (&mut self.groups, self.levels.first_mut()) {
            if level.returned.remove(&first).is_some() {
                groups.goes(group, first);
            } else {
                level.ready.advance(piece.run.count);
                level.trim(ground.store.get_mut());
            }
        }
        self.shrink(&piece, ground);
        piece
    }

    /// Messages come to where they stand by when they were published. `false`: this queue has no groups.
    pub(super) fn stand_back(&mut self, mut piece: Piece) -> bool {
        if self.groups.is_none() {
            return false;
        }
        loop {
            let more = piece.run.count > 1;
            let one = if more { piece.split(1) } else { piece };
            self.level(0).returned.insert(one.run.first, one);
            if let Some(groups) = &mut self.groups {
                groups.stands(one.run.group, one.run.first);
            }
            if !more {
                return true;
            }
        }
    }

    /// Whether a run that becomes visible may go to the end of the ready index: it does not if later ones are there.
    pub(super) fn is_last(&mut self, run: &Run) -> bool {
        let Some(groups) = &mut self.groups else {
            return true;
        };
        let last = run.first > groups.last;
        if last {
            groups.last = run.first.plus(run.count - 1);
        }
        last
    }

    /// One message was taken from those that came back, wherever it stood.
    pub(super) fn pulled(&mut self, piece: &Piece) {
        if let Some(groups) = &mut self.groups {
            groups.goes(piece.run.group, piece.run.first);
        }
    }

    /// Nothing is ready any more.
    pub(super) fn stand_empty(&mut self) {
        if let Some(groups) = &mut self.groups {
            groups.back.clear();
            groups.free.clear();
        }
    }

    /// These are out from now on.
    pub(super) fn go_out(&mut self, piece: &Piece) {
        if let Some(groups) = &mut self.groups {
            groups.add_out(piece.run.group, u64::from(piece.run.count));
        }
    }

    /// These are not out any more.
    pub(super) fn come_in(&mut self, piece: &Piece) {
        if let Some(groups) = &mut self.groups {
            groups.end_out(piece.run.group, u64::from(piece.run.count));
        }
    }

    /// Messages of this group are for the receive under way, though some are out; or that is over.
    pub(super) fn open_group(&mut self, group: Option<u32>) {
        if let Some(groups) = &mut self.groups {
            groups.open = group.filter(|group| *group > 0);
        }
    }

    /// Ready messages; 0 if nobody may have one.
    pub(super) fn left(&mut self, ground: &mut Ground) -> u64 {
        let blocked = self.groups.is_some() && self.head(0, ground.store.get_mut()).is_none();
        if blocked || self.part.held {
            return 0;
        }
        self.ready
    }

    /// Finds out again what follows from what stands where; `out` is what consumers have.
    pub(super) fn regroup(&mut self, last: Position, out: &[Piece]) {
        self.groups = Some(Box::new(Groups {
            last,
            ..Groups::default()
        }));
        let tries = self.delayed.came_back().filter(|piece| piece.acquired > 0);
        let out: Vec<Piece> = out.iter().chain(tries).copied().collect();
        out.iter().for_each(|piece| self.go_out(piece));
        let Some(groups) = &mut self.groups else {
            return;
        };
        for piece in self.levels.iter().flat_map(|level| level.returned.values()) {
            groups.stands(piece.run.group, piece.run.first);
        }
    }
}

#[cfg(test)]
impl Queue {
    /// Panics if what is at hand does not follow from what stands where; `leased` is what consumers have.
    pub(super) fn check_groups(&self, leased: &[Piece]) {
        let Some(groups) = &self.groups else { return };
        let mut out: BTreeMap<u32, u64> = BTreeMap::new();
        let tries = self.delayed.came_back().filter(|piece| piece.acquired > 0);
        for piece in leased.iter().chain(tries).filter(|p| p.run.group > 0) {
            *out.entry(piece.run.group).or_default() += u64::from(piece.run.count);
        }
        assert_eq!(
            (&groups.out, groups.open),
            (&out, None),
            "queue {}",
            self.id
        );
        let returned = self.levels.iter().flat_map(|level| level.returned.values());
        let returned: Vec<_> = returned.collect();
        assert!(returned.iter().all(|piece| piece.run.count == 1));
        let back = returned
            .iter()
            .map(|piece| (piece.run.group, piece.run.first));
        assert_eq!(groups.back, back.collect());
        let mut firsts: BTreeMap<u32, Position> = BTreeMap::new();
        for (group, at) in groups
            .back
            .iter()
            .filter(|(group, _)| !out.contains_key(group))
        {
            firsts.entry(*group).or_insert(*at);
        }
        assert_eq!(groups.free, firsts.into_values().collect());
    }
}
