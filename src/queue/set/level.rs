//! One priority level of a queue: which message comes next, and where one that comes back goes.

use std::collections::BTreeMap;

use super::lease::Piece;
use super::past::Past;
use super::ready::{Ready, Store};
use leveret_base::Position;

/// One priority level. `returned` is served first, then what a rewind brings again, then `ready`.
#[derive(Default)]
pub(super) struct Level {
    pub returned: BTreeMap<Position, Piece>,
    pub ready: Ready,
    pub past: Option<Box<Past>>,
}

impl Level {
    pub(super) fn is_empty(&self) -> bool {
        self.has_no_own() && !self.comes_again()
    }

    /// Whether there is nothing here but what a rewind brings again.
    pub(super) fn has_no_own(&self) -> bool {
        self.returned.is_empty() && self.ready.is_empty()
    }

    fn comes_again(&self) -> bool {
        self.past.as_ref().is_some_and(|past| past.again.is_some())
    }

    pub(super) fn head(&mut self, level: u8, store: &mut Store) -> Option<Piece> {
        if self.returned.is_empty()
            && let Some(past) = &self.past
            && past.again.is_some()
        {
            return past.coming(level, store);
        }
        self.own_head(level, store)
    }

    /// The head, what a rewind brings again aside.
    pub(super) fn own_head(&mut self, level: u8, store: &mut Store) -> Option<Piece> {
        if let Some((_, piece)) = self.returned.first_key_value() {
            return Some(*piece);
        }
        let place = self.past.as_ref().map_or(0, |past| past.fresh);
        let fresh = |run| Piece {
            place,
            ..Piece::new(run, level)
        };
        self.ready.front(store).map(fresh)
    }

    /// Takes `piece`, the head or its beginning, away. Whether a rewind had brought it: then it holds no entry yet.
    pub(super) fn advance(&mut self, piece: &Piece) -> bool {
        if self.returned.is_empty()
            && let Some(past) = &mut self.past
            && past.again.is_some()
        {
            past.came(piece);
            return true;
        }
        self.own_advance(piece.run.count);
        false
    }

    /// Takes `count` messages off [`Self::own_head`].
    pub(super) fn own_advance(&mut self, count: u32) {
        let Some((_, mut piece)) = self.returned.pop_first() else {
            self.ready.advance(count);
            if let Some(past) = &mut self.past {
                past.fresh += u64::from(count);
            }
            return;
        };
        if piece.run.count > count {
            piece.split(count);
            self.returned.insert(piece.run.first, piece);
        }
    }

    /// Passes over what was taken out of the middle and would be next now.
    pub(super) fn trim(&mut self, store: &mut Store) {
        if self.ready.struck.is_empty() {
            return;
        }
        let passed = self.ready.trim(store);
        if let Some(past) = &mut self.past {
            past.fresh += passed;
        }
    }

    /// Takes one message that came back out of its place.
    pub(super) fn pull(&mut self, at: Position) -> Option<Piece> {
        let (&first, piece) = self.returned.range(..=at).next_back()?;
        let (before, count) = (at.0 - first.0, u64::from(piece.run.count));
        if before >= count {
            return None;
        }
        let mut rest = self.returned.remove(&first)?;
        if before > 0 {
            let front = rest.split(before as u32);
            self.returned.insert(front.run.first, front);
        }
        if rest.run.count == 1 {
            return Some(rest);
        }
        let one = rest.split(1);
        self.returned.insert(rest.run.first, rest);
        Some(one)
    }

    pub(super) fn give_back(&mut self, mut piece: Piece) {
        if let Some((&at, before)) = self.returned.range(..piece.run.first).next_back()
            && before.joins(&piece)
        {
            let mut joined = *before;
            joined.run.count += piece.run.count;
            self.returned.remove(&at);
            piece = joined;
        }
        let end = piece.run.first.plus(piece.run.count);
        if let Some(after) = self.returned.get(&end)
            && piece.joins(after)
        {
            piece.run.count += after.run.count;
            self.returned.remove(&end);
        }
        self.returned.insert(piece.run.first, piece);
    }
}
