//! Tracks the receipts of returned messages and the due times of picked ones, until the messages leave their queue.
//!
//! A receipt whose lease has ended still deletes its message, if the message has not been delivered since. So a received message that
//! returns is tracked, with the lease from which it returned and where it is waiting. The messages with a receipt are exactly those that
//! have returned since their first receive, and are in the queue or leased.

use std::collections::BTreeMap;

use crate::set::index::{PageRef, Piece};
use leveret_base::{Position, Timestamp, fields};

/// The state of a message that was received and has returned to the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReturnedReceipt {
    /// The delivery number of the lease from which it returned, or 0 if it has been delivered since.
    pub no: u64,
    /// Its due time, if it is delayed.
    pub due: Timestamp,
}

fields!(ReturnedReceipt { no, due });

/// The tracked messages of one queue.
#[derive(Default)]
pub(crate) struct TrackedMessages {
    /// Messages that were received over HTTP and returned ([`crate::set::machine::receive`]).
    receipts: BTreeMap<Position, ReturnedReceipt>,
    /// Delayed messages that were picked ([`crate::set::machine::pick`]), with the due time that applies if they are requeued.
    picked: BTreeMap<Position, Timestamp>,
}

fields!(TrackedMessages { receipts, picked });

impl TrackedMessages {
    pub fn is_empty(&self) -> bool {
        self.receipts.is_empty() && self.picked.is_empty()
    }

    /// Returns whether the page may hold a tracked message.
    pub fn may_be_in(&self, page: &PageRef) -> bool {
        self.receipts.range(page.positions()).next().is_some()
            || self.picked.range(page.positions()).next().is_some()
    }

    pub fn receipts(&self) -> &BTreeMap<Position, ReturnedReceipt> {
        &self.receipts
    }

    /// Records that received messages have returned from the leases that are numbered from `first_no`.
    pub fn mark_returned(&mut self, piece: &Piece, first_no: u64) {
        // An unsent message may have no receive left, and nothing would then remove its receipt.
        for (slot, position) in positions(piece).filter(|_| piece.receives > 0) {
            self.receipts.entry(position).or_default().no = first_no + slot;
        }
    }

    pub fn has_picked(&self) -> bool {
        !self.picked.is_empty()
    }

    pub fn mark_picked(&mut self, position: Position, due: Timestamp) {
        self.picked.insert(position, due);
    }

    /// Returns the due time of a picked message that is being requeued.
    pub fn take_picked(&mut self, position: Position) -> Option<Timestamp> {
        self.picked.remove(&position)
    }

    /// Records that a previously received message is back in the queue, delayed until `due` unless that is 0.
    pub fn mark_waiting(&mut self, piece: &Piece, due: Timestamp) {
        if piece.receives > 0 {
            for (_, position) in positions(piece) {
                self.receipts.entry(position).or_default().due = due;
            }
        }
    }

    /// Records that the messages were delivered again, so that earlier receipts no longer apply.
    pub fn invalidate_receipts(&mut self, piece: &Piece) {
        if piece.receives > 0 && !self.receipts.is_empty() {
            for (_, position) in positions(piece) {
                if let Some(track) = self.receipts.get_mut(&position) {
                    *track = ReturnedReceipt::default();
                }
            }
        }
    }

    /// Stops tracking messages that have left the queue.
    pub fn forget(&mut self, piece: &Piece) {
        if !self.picked.is_empty() {
            for (_, position) in positions(piece) {
                self.picked.remove(&position);
            }
        }
        if piece.receives > 0 && !self.receipts.is_empty() {
            for (_, position) in positions(piece) {
                self.receipts.remove(&position);
            }
        }
    }
}

fn positions(piece: &Piece) -> impl Iterator<Item = (u64, Position)> + use<> {
    let run = piece.run;
    (0..run.count).map(move |slot| (u64::from(slot), run.first.plus(slot)))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::set::index::{NEVER, Run};

    #[test]
    fn receipt_applies_until_the_next_delivery_and_goes_with_its_message() {
        let first = Position::new(1, 0);
        let mut piece = Piece::new(
            Run {
                first,
                count: 2,
                size: 1,
                expires_at: NEVER,
                group: 0,
                key: 0,
            },
            0,
        );
        piece.receives = 1;
        let mut tracked = TrackedMessages::default();
        tracked.mark_returned(&piece, 7);
        tracked.mark_waiting(&piece, Timestamp(9));
        tracked.mark_picked(first, Timestamp(9));
        assert_eq!(
            tracked.receipts()[&first.plus(1)],
            ReturnedReceipt {
                no: 8,
                due: Timestamp(9)
            }
        );
        tracked.invalidate_receipts(&piece);
        assert_eq!(tracked.receipts()[&first].no, 0);
        tracked.forget(&piece);
        assert!(tracked.is_empty());
    }
}
