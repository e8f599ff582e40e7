//! A queue's delayed messages, with their number and size.

use crate::set::index::{LostPages, PageContext, Piece, SortedRuns};
use leveret_base::{Position, Timestamp, fields};

/// The messages that wait for their due time.
#[derive(Default)]
pub(crate) struct Delays {
    runs: SortedRuns,
    count: u64,
    bytes: u64,
}

fields!(Delays { runs, count, bytes });

impl Delays {
    pub fn runs(&self) -> &SortedRuns {
        &self.runs
    }

    /// The runs, for changes that keep all messages.
    pub fn runs_mut(&mut self) -> &mut SortedRuns {
        &mut self.runs
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// The sum of the body sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn insert(&mut self, due: Timestamp, piece: Piece, store: &mut PageContext) {
        self.count += u64::from(piece.run.count);
        self.bytes += piece.run.bytes();
        self.runs.insert(due, piece, store);
    }

    pub fn next_due(&self) -> Option<Timestamp> {
        self.runs.first().map(|(due, _)| due)
    }

    /// Removes the run that is due first, if it was due at `at` and `budget` allows.
    pub fn take_due(
        &mut self,
        at: Timestamp,
        budget: &mut usize,
        store: &mut PageContext,
    ) -> Option<Piece> {
        let (_, piece) = self.runs.first().filter(|(due, _)| *due <= at)?;
        *budget = budget.checked_sub(1)?;
        self.runs.advance(piece.run.count, store);
        self.subtract(&piece);
        Some(piece)
    }

    /// Returns whether a message may have been published before this position.
    pub fn has_any_before(&self, end: Position) -> bool {
        self.runs.pages().any(|page| page.positions().start < end)
            || self.runs.in_memory().any(|(_, one)| one.run.first < end)
    }

    /// Removes one message.
    pub fn remove(
        &mut self,
        due: Timestamp,
        position: Position,
        store: &mut PageContext,
    ) -> Option<Piece> {
        let piece = self.runs.remove(due, position, store)?;
        self.subtract(&piece);
        Some(piece)
    }

    /// Removes the lost pages, and returns the number of their messages.
    pub fn give_up_pages(&mut self, lost: &LostPages, store: &mut PageContext) -> u64 {
        let (count, bytes) = self.runs.give_up_pages(lost, store);
        (self.count, self.bytes) = (self.count - count, self.bytes - bytes);
        count
    }

    fn subtract(&mut self, piece: &Piece) {
        self.count -= u64::from(piece.run.count);
        self.bytes -= piece.run.bytes();
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::index::PageAccess;
    use crate::set::index::{MemoryPages, NEVER, Run};

    #[test]
    fn totals_follow_single_messages_and_whole_runs() {
        let first = Position::new(1, 0);
        let run = Run {
            first,
            count: 3,
            size: 10,
            expires_at: NEVER,
            group: 0,
            key: 0,
        };
        let mut access = PageAccess::new(Box::new(MemoryPages::default()));
        let store = access.get_mut();
        let mut delays = Delays::default();
        delays.insert(Timestamp(5), Piece::new(run, 0), store);
        assert!(delays.remove(Timestamp(5), first, store).is_some());
        assert_eq!((delays.count(), delays.bytes()), (2, 20));
        assert!(delays.take_due(Timestamp(4), &mut 1, store).is_none());
        assert!(delays.take_due(Timestamp(5), &mut 0, store).is_none());
        assert!(delays.take_due(Timestamp(5), &mut 1, store).is_some());
        assert_eq!((delays.count(), delays.bytes()), (0, 0));
    }
}
