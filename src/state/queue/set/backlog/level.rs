//! One priority level of a queue: selects the next message, and puts returned messages back in order.

use super::history::History;
use super::ready::ReadyIndex;
use super::skipped::SkippedRuns;
use crate::set::index::{AT_ONCE, PageContext, Piece, SortedRuns};
use leveret_base::coding::{CodecError, Reader, Stored};

/// One priority level or lane ([`crate::set::backlog::fair`]). `returned` is delivered first, then the messages restored by a rewind, then
/// `ready`.
#[derive(Default)]
pub(crate) struct PriorityLevel {
    pub returned: SortedRuns,
    pub ready: ReadyIndex,
    pub history: Option<Box<History>>,
    /// Only in a [sorted](crate::set::backlog::publish_order) backlog.
    pub skipped: Option<Box<SkippedRuns>>,
}

impl PriorityLevel {
    pub(crate) fn is_empty(&self) -> bool {
        self.has_no_regular() && !self.is_replaying()
    }

    /// Whether the level is empty, apart from messages restored by a rewind.
    pub(crate) fn has_no_regular(&self) -> bool {
        self.sorted_len() == 0 && self.ready.is_empty()
    }

    /// Returns the returned and the skipped runs.
    pub(crate) fn sorted(&self) -> impl Iterator<Item = &SortedRuns> + Clone {
        std::iter::once(&self.returned).chain(self.skipped.as_ref().map(|skipped| &skipped.runs))
    }

    /// Returns the number of their messages.
    pub(crate) fn sorted_len(&self) -> u64 {
        self.returned.messages()
            + self
                .skipped
                .as_ref()
                .map_or(0, |skipped| skipped.runs.messages())
    }

    /// The number of messages that a new message would wait behind, apart from returned ones.
    pub(crate) fn backlog(&self) -> u64 {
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

    pub(crate) fn head(&mut self, level: u8, store: &mut PageContext) -> Option<Piece> {
        if self.returned.is_empty()
            && let Some(history) = &self.history
            && history.replay.is_some()
        {
            return history.next_replayed_run(level, store);
        }
        self.regular_head(level, store)
    }

    /// The head, ignoring messages restored by a rewind.
    pub(crate) fn regular_head(&mut self, level: u8, store: &mut PageContext) -> Option<Piece> {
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
    pub(crate) fn advance(&mut self, piece: &Piece, store: &mut PageContext) -> bool {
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
    pub(crate) fn advance_regular(&mut self, count: u32, store: &mut PageContext) {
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
    pub(crate) fn trim(&mut self, store: &mut PageContext) {
        if self.ready.tombstones.is_empty() {
            return;
        }
        let skipped = self.ready.trim(store);
        if let Some(history) = &mut self.history {
            history.first_undelivered += skipped;
        }
    }
}

/// The history and the paged returned messages are stored in later sections.
impl Stored for PriorityLevel {
    fn put(&self, out: &mut Vec<u8>) {
        let with_skipped = self.returned_below_level_7();
        with_skipped
            .as_ref()
            .unwrap_or(&self.returned)
            .put_front(|(_, first)| first, out);
        self.ready.put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            returned: SortedRuns::get_front(|first| (AT_ONCE, first), from)?,
            ready: Stored::get(from)?,
            history: None,
            skipped: None,
        })
    }
}
