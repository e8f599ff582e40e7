//! One priority level of a queue: selects the next message, and puts returned messages back in order.

use std::collections::BTreeMap;

use super::history::History;
use super::ready::ReadyIndex;
use crate::set::lease::Piece;
use crate::set::page_access::PageContext;
use leveret_base::Position;

/// One priority level or lane ([`super::fair`]). `returned` is delivered first, then the messages restored by a rewind, then `ready`.
#[derive(Default)]
pub(in crate::set) struct PriorityLevel {
    pub returned: BTreeMap<Position, Piece>,
    pub ready: ReadyIndex,
    pub history: Option<Box<History>>,
}

impl PriorityLevel {
    pub(in crate::set) fn is_empty(&self) -> bool {
        self.has_no_regular() && !self.is_replaying()
    }

    /// Whether the level is empty, apart from messages restored by a rewind.
    pub(in crate::set) fn has_no_regular(&self) -> bool {
        self.returned.is_empty() && self.ready.is_empty()
    }

    /// The number of messages that a new message would wait behind, apart from returned ones.
    pub(in crate::set) fn backlog(&self) -> u64 {
        let replay = self
            .history
            .as_ref()
            .and_then(|history| history.replay.as_ref());
        self.ready.live_messages() + replay.map_or(0, |replay| replay.remaining)
    }

    fn is_replaying(&self) -> bool {
        self.history
            .as_ref()
            .is_some_and(|history| history.replay.is_some())
    }

    pub(in crate::set) fn head(&mut self, level: u8, store: &mut PageContext) -> Option<Piece> {
        if self.returned.is_empty()
            && let Some(history) = &self.history
            && history.replay.is_some()
        {
            return history.next_replayed_run(level, store);
        }
        self.regular_head(level, store)
    }

    /// The head, ignoring messages restored by a rewind.
    pub(in crate::set) fn regular_head(
        &mut self,
        level: u8,
        store: &mut PageContext,
    ) -> Option<Piece> {
        if let Some((_, piece)) = self.returned.first_key_value() {
            return Some(*piece);
        }
        let history_offset = self
            .history
            .as_ref()
            .map_or(0, |history| history.first_undelivered);
        let fresh = |run| Piece {
            history_offset,
            ..Piece::new(run, level)
        };
        self.ready.front(store).map(fresh)
    }

    /// Removes `piece`, which is the head or a prefix of it. Returns true if a rewind restored it, in which case it does not yet hold a
    /// reference to its log entry.
    pub(in crate::set) fn advance(&mut self, piece: &Piece) -> bool {
        if self.returned.is_empty()
            && let Some(history) = &mut self.history
            && history.replay.is_some()
        {
            history.mark_replayed(piece);
            return true;
        }
        self.advance_regular(piece.run.count);
        false
    }

    /// Removes `count` messages from [`Self::regular_head`].
    pub(in crate::set) fn advance_regular(&mut self, count: u32) {
        let Some((_, mut piece)) = self.returned.pop_first() else {
            self.ready.advance(count);
            if let Some(history) = &mut self.history {
                history.first_undelivered += u64::from(count);
            }
            return;
        };
        if piece.run.count > count {
            piece.split(count);
            self.returned.insert(piece.run.first, piece);
        }
    }

    /// Skips tombstoned messages that have reached the head.
    pub(in crate::set) fn trim(&mut self, store: &mut PageContext) {
        if self.ready.tombstones.is_empty() {
            return;
        }
        let skipped = self.ready.trim(store);
        if let Some(history) = &mut self.history {
            history.first_undelivered += skipped;
        }
    }

    /// Removes the returned message at position `at`.
    pub(in crate::set) fn remove_returned(&mut self, at: Position) -> Option<Piece> {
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

    pub(in crate::set) fn insert_returned(&mut self, mut piece: Piece) {
        if let Some((&at, before)) = self.returned.range(..piece.run.first).next_back()
            && before.is_continued_by(&piece)
        {
            let mut joined = *before;
            joined.run.count += piece.run.count;
            self.returned.remove(&at);
            piece = joined;
        }
        let end = piece.run.first.plus(piece.run.count);
        if let Some(after) = self.returned.get(&end)
            && piece.is_continued_by(after)
        {
            piece.run.count += after.run.count;
            self.returned.remove(&end);
        }
        self.returned.insert(piece.run.first, piece);
    }
}
