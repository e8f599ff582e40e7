//! A queue's delayed messages, with their number and size.

use crate::set::delayed::DelayedMessages;
use crate::set::lease::Piece;
use crate::set::stored::{In, Out, Stored, fields};
use leveret_base::coding::Truncated;
use leveret_base::{Millis, Position};

/// The messages that wait for their due time.
#[derive(Default)]
pub(in crate::set) struct Delays {
    runs: DelayedMessages,
    count: u64,
    bytes: u64,
}

fields!(Delays { runs, count, bytes });

impl Delays {
    pub fn runs(&self) -> &DelayedMessages {
        &self.runs
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// The sum of the body sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn insert(&mut self, due: Millis, piece: Piece) {
        self.count += u64::from(piece.run.count);
        self.bytes += piece.run.bytes();
        self.runs.insert(due, piece);
    }

    /// Removes the run that is due first.
    pub fn pop_first(&mut self) {
        if let Some((_, piece)) = self.runs.first() {
            self.runs.pop_first();
            self.subtract(&piece);
        }
    }

    /// Removes one message.
    pub fn remove(&mut self, due: Millis, position: Position) -> Option<Piece> {
        let piece = self.runs.remove(due, position)?;
        self.subtract(&piece);
        Some(piece)
    }

    fn subtract(&mut self, piece: &Piece) {
        self.count -= u64::from(piece.run.count);
        self.bytes -= piece.run.bytes();
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::pages::{NEVER, Run};

    #[test]
    fn totals_follow_single_messages_and_whole_runs() {
        let first = Position::new(1, 0);
        let run = Run {
            first,
            count: 3,
            size: 10,
            expires_at: NEVER,
            group: 0,
        };
        let mut delays = Delays::default();
        delays.insert(Millis(5), Piece::new(run, 0));
        assert!(delays.remove(Millis(5), first).is_some());
        assert_eq!((delays.count(), delays.bytes()), (2, 20));
        delays.pop_first();
        assert_eq!((delays.count(), delays.bytes()), (0, 0));
    }
}
