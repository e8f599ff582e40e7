//! A queue's delayed messages, with their number and size.

use super::Queue;
use super::context::QueueContext;
use super::timers::QueueTimer;
use crate::set::index::{LostPages, PageContext, Piece, SortedRuns};
use leveret_base::{Millis, Position, fields};

/// The messages that wait for their due time.
#[derive(Default)]
pub(crate) struct Delays {
    runs: SortedRuns,
    count: u64,
    bytes: u64,
}

fields!(Delays { runs, count, bytes });

impl Queue {
    pub fn delay(&mut self, piece: Piece, due: Millis, context: &mut QueueContext) {
        self.tracked.mark_waiting(&piece, due);
        self.count_retry(&piece, true);
        self.update_key(&piece, due, context.store.get_mut());
        self.delayed.insert(due, piece, context.store.get_mut());
        self.arm(QueueTimer::Delayed, due, context);
    }

    /// Takes one message from the delayed ones.
    pub(super) fn take_delayed(
        &mut self,
        due: Millis,
        at: Position,
        context: &mut QueueContext,
    ) -> Option<Piece> {
        self.delayed
            .remove(due, at, context.store.get_mut())
            .inspect(|piece| self.count_retry(piece, false))
    }

    /// Makes up to `budget` delayed runs visible that were due at or before `at`.
    pub fn release_due(&mut self, at: Millis, budget: &mut usize, context: &mut QueueContext) {
        while let Some((due, mut piece)) = self.delayed.runs().first() {
            if due > at || *budget == 0 {
                return self.arm(QueueTimer::Delayed, due, context);
            }
            *budget -= 1;
            self.delayed.pop_first(context.store.get_mut());
            self.count_retry(&piece, false);
            // A rescheduled message may already be in the history.
            if piece.acquired == 0 && piece.history_offset == 0 {
                self.assign_place(&mut piece, context);
                self.push(piece, context);
            } else {
                self.put_back(piece, context);
            }
        }
    }
}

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

    pub fn insert(&mut self, due: Millis, piece: Piece, store: &mut PageContext) {
        self.count += u64::from(piece.run.count);
        self.bytes += piece.run.bytes();
        self.runs.insert(due, piece, store);
    }

    /// Removes the run that is due first.
    pub fn pop_first(&mut self, store: &mut PageContext) {
        if let Some((_, piece)) = self.runs.first() {
            self.runs.advance(piece.run.count, store);
            self.subtract(&piece);
        }
    }

    /// Removes one message.
    pub fn remove(
        &mut self,
        due: Millis,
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
        delays.insert(Millis(5), Piece::new(run, 0), store);
        assert!(delays.remove(Millis(5), first, store).is_some());
        assert_eq!((delays.count(), delays.bytes()), (2, 20));
        delays.pop_first(store);
        assert_eq!((delays.count(), delays.bytes()), (0, 0));
    }
}
