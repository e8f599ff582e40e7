//! The totals of a queue's leased messages. The leases themselves belong to their consumers.

use crate::set::index::Piece;
use crate::set::model::SetTotals;
use leveret_base::fields;

/// The number and the body size of a queue's unsettled messages.
#[derive(Default)]
pub(crate) struct Unsettled {
    count: u64,
    bytes: u64,
}

fields!(Unsettled { count, bytes });

impl Unsettled {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn add(&mut self, piece: &Piece, totals: &mut SetTotals) {
        let count = u64::from(piece.run.count);
        self.count += count;
        self.bytes += piece.run.bytes();
        totals.unsettled += count;
        totals.unsettled_bytes += piece.run.bytes();
    }

    /// Takes the leases of a deleted queue out of the set's totals.
    pub fn remove_from(&self, totals: &mut SetTotals) {
        totals.unsettled -= self.count;
        totals.unsettled_bytes -= self.bytes;
    }

    pub fn remove(&mut self, piece: &Piece, totals: &mut SetTotals) {
        let count = u64::from(piece.run.count);
        assert!(self.count >= count, "{} unsettled, {count} end", self.count);
        self.count -= count;
        self.bytes -= piece.run.bytes();
        totals.unsettled -= count;
        totals.unsettled_bytes -= piece.run.bytes();
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::index::{NEVER, Run};
    use leveret_base::Position;

    #[test]
    fn totals_of_the_set_follow_those_of_each_queue() {
        let run = Run {
            first: Position::new(1, 0),
            count: 3,
            size: 10,
            expires_at: NEVER,
            group: 0,
            key: 0,
        };
        let (mut piece, mut totals) = (Piece::new(run, 0), SetTotals::default());
        let [mut one, mut other] = [Unsettled::default(), Unsettled::default()];
        one.add(&piece, &mut totals);
        other.add(&piece, &mut totals);
        one.remove(&piece.split(1), &mut totals);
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
