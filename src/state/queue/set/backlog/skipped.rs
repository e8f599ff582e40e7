//! The messages of one priority level that were passed over because their [group](crate::set::backlog::groups) was locked.
//!
//! They are sorted by group and then by position, and are paged like returned messages. Only the first run of each group must be in memory.

use std::collections::{BTreeMap, BTreeSet};

use crate::set::index::{LostPages, PageContext, Piece, SortedRuns};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, Timestamp};

/// The skipped runs. The group takes the place of the due time.
#[derive(Default)]
pub(crate) struct SkippedRuns {
    pub runs: SortedRuns,
    /// Whether a snapshot stores them as returned messages, as it does below feature level 7.
    pub are_stored_as_returned: bool,
    /// A copy of each group's first run.
    heads: BTreeMap<u32, Piece>,
    oldest: BTreeSet<(Position, u32)>,
    /// Includes the head of every group that is not locked. This is not replicated state.
    candidates: BTreeSet<(Position, u32)>,
}

impl SkippedRuns {
    pub fn head_of(&self, group: u32) -> Option<Piece> {
        self.heads.get(&group).copied()
    }

    pub fn groups(&self) -> impl Iterator<Item = u32> {
        self.heads.keys().copied()
    }

    pub fn oldest(&self) -> Option<Piece> {
        self.head_of(self.oldest.first()?.1)
    }

    /// Returns the oldest run whose group is not locked.
    pub fn next(&mut self, mut is_locked: impl FnMut(u32) -> bool) -> Option<Piece> {
        while is_locked(self.candidates.first()?.1) {
            self.candidates.pop_first();
        }
        self.head_of(self.candidates.first()?.1)
    }

    /// Returns whether the last search has passed over a group.
    pub fn has_locked_group(&self) -> bool {
        self.candidates.len() < self.heads.len()
    }

    /// Notes that a group may no longer be locked.
    pub fn wake(&mut self, group: u32) {
        self.candidates
            .extend(self.heads.get(&group).map(|head| (head.run.first, group)));
    }

    pub fn wake_all(&mut self) {
        self.candidates.clone_from(&self.oldest);
    }

    fn set_head(&mut self, group: u32, head: Option<Piece>) {
        let old = match head {
            Some(head) => self.heads.insert(group, head),
            None => self.heads.remove(&group),
        };
        for set in [&mut self.oldest, &mut self.candidates] {
            if let Some(old) = old {
                set.remove(&(old.run.first, group));
            }
            set.extend(head.map(|head| (head.run.first, group)));
        }
    }

    fn offer_head(&mut self, piece: Piece) {
        if self
            .head_of(piece.run.group)
            .is_none_or(|head| piece.run.first < head.run.first)
        {
            self.set_head(piece.run.group, Some(piece));
        }
    }

    pub fn insert(&mut self, piece: Piece, store: &mut PageContext) {
        self.runs
            .insert(Timestamp(piece.run.group.into()), piece, store);
        self.offer_head(piece);
    }

    /// Removes up to `count` messages of one run, from position `at` on.
    pub fn remove(
        &mut self,
        group: u32,
        at: Position,
        count: u32,
        store: &mut PageContext,
    ) -> Option<Piece> {
        let (head, due) = (
            self.head_of(group).filter(|head| head.run.first <= at)?.run,
            Timestamp(group.into()),
        );
        let piece = self.runs.remove_run((due, at), count, store)?;
        if at < head.first.plus(head.count) {
            self.set_head(group, self.runs.next_from((due, head.first), store));
        }
        Some(piece)
    }

    pub fn give_up_pages(&mut self, lost: &LostPages, store: &mut PageContext) {
        let mut runs = std::mem::take(&mut self.runs);
        *self = Self {
            are_stored_as_returned: self.are_stored_as_returned,
            ..Self::default()
        };
        runs.give_up_pages(lost, store);
        runs.visit(store, |_, _| true, |piece| self.offer_head(piece));
        self.runs = runs;
    }
}

impl Stored for SkippedRuns {
    fn put(&self, out: &mut Vec<u8>) {
        self.runs.put(out);
        self.runs.put_later(out);
        Vec::from_iter(self.heads.values().copied()).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut skipped = Self {
            runs: Stored::get(from)?,
            ..Self::default()
        };
        skipped.runs.get_later(from)?;
        Vec::get(from)?
            .into_iter()
            .for_each(|head| skipped.offer_head(head));
        Ok(skipped)
    }
}
