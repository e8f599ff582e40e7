//! One priority level of a queue: selects the next message, and puts returned messages back in order.

use super::history::History;
use super::ready::ReadyIndex;
use super::skipped::SkippedRuns;
use crate::set::lease::Piece;
use crate::set::page_access::PageContext;
use crate::set::sorted::SortedRuns;

/// One priority level or lane ([`super::fair`]). `returned` is delivered first, then the messages restored by a rewind, then `ready`.
#[derive(Default)]
pub(in crate::set) struct PriorityLevel {
    pub returned: SortedRuns,
    pub ready: ReadyIndex,
    pub history: Option<Box<History>>,
    /// Only in a [sorted](super::publish_order) backlog.
    pub skipped: Option<Box<SkippedRuns>>,
}

impl PriorityLevel {
    pub(in crate::set) fn is_empty(&self) -> bool {
        self.has_no_regular() && !self.is_replaying()
    }

    /// Whether the level is empty, apart from messages restored by a rewind.
    pub(in crate::set) fn has_no_regular(&self) -> bool {
        self.sorted_len() == 0 && self.ready.is_empty()
    }

    /// Returns the returned and the skipped runs.
    pub(in crate::set) fn sorted(&self) -> impl Iterator<Item = &SortedRuns> + Clone {
        std::iter::once(&self.returned).chain(self.skipped.as_ref().map(|skipped| &skipped.runs))
    }

    /// Returns the number of their messages.
    pub(in crate::set) fn sorted_len(&self) -> u64 {
        self.returned.messages()
            + self
                .skipped
                .as_ref()
                .map_or(0, |skipped| skipped.runs.messages())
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
        if let Some((_, piece)) = self.returned.first() {
            return Some(piece);
        }
        self.undelivered_head(level, store)
    }

    pub(super) fn undelivered_head(&mut self, level: u8, store: &mut PageContext) -> Option<Piece> {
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
    pub(in crate::set) fn advance(&mut self, piece: &Piece, store: &mut PageContext) -> bool {
        if self.returned.is_empty()
            && let Some(history) = &mut self.history
            && history.replay.is_some()
        {
            history.mark_replayed(piece);
            return true;
        }
        self.advance_regular(piece.run.count, store);
        false
    }

    /// Removes `count` messages from [`Self::regular_head`].
    pub(in crate::set) fn advance_regular(&mut self, count: u32, store: &mut PageContext) {
        if !self.returned.is_empty() {
            return self.returned.advance(count, store);
        }
        self.advance_undelivered(count);
    }

    pub(super) fn advance_undelivered(&mut self, count: u32) {
        self.ready.advance(count);
        if let Some(history) = &mut self.history {
            history.first_undelivered += u64::from(count);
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
}
