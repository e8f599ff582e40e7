//! The number and the size of a queue's messages in one state.

use crate::set::index::Piece;
use leveret_base::fields;

/// A number of messages, and the sum of their body sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MessageCount {
    count: u64,
    bytes: u64,
}

fields!(MessageCount { count, bytes });

impl MessageCount {
    pub fn new((count, bytes): (u64, u64)) -> Self {
        Self { count, bytes }
    }

    #[inline]
    pub fn of(piece: &Piece) -> Self {
        Self::new((piece.run.count.into(), piece.run.bytes()))
    }

    pub fn count(self) -> u64 {
        self.count
    }

    pub fn bytes(self) -> u64 {
        self.bytes
    }

    /// Adds messages here and to the broker set's `totals`.
    #[inline]
    pub fn add(&mut self, more: Self, totals: [&mut u64; 2]) {
        self.count += more.count;
        self.bytes += more.bytes;
        *totals[0] += more.count;
        *totals[1] += more.bytes;
    }

    /// The reverse of [`Self::add`].
    #[inline]
    pub fn remove(&mut self, less: Self, totals: [&mut u64; 2]) {
        assert!(self.count >= less.count, "{less:?} taken from {self:?}");
        self.count -= less.count;
        self.bytes -= less.bytes;
        *totals[0] -= less.count;
        *totals[1] -= less.bytes;
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::model::SetTotals;

    #[test]
    fn totals_of_the_set_follow_those_of_each_queue() {
        let mut totals = SetTotals::default();
        let [mut one, mut other] = [MessageCount::default(); 2];
        one.add(MessageCount::new((3, 30)), totals.of_unsettled());
        other.add(MessageCount::new((3, 30)), totals.of_unsettled());
        one.remove(MessageCount::new((1, 10)), totals.of_unsettled());
        assert_eq!(
            (
                one.count(),
                one.bytes(),
                totals.unsettled,
                totals.unsettled_bytes
            ),
            (2, 20, 5, 50)
        );
    }
}
