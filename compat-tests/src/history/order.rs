//! Checks the order of the first deliveries of one publisher's messages.
//!
//! A queue has one or more partitions, or is being moved. Each change starts a new *placement epoch*. Messages published to a queue of `n`
//! partitions during one epoch arrive as `n` increasing sequences, interleaved in any way. Messages from different epochs, and those
//! published during a move, are not compared.

use std::collections::HashMap;

/// A period in which a queue's placement does not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PlacementEpoch {
    /// Increases with each change.
    pub number: u16,
    /// The number of partitions; 0 during a move.
    pub parts: u16,
}

impl Default for PlacementEpoch {
    fn default() -> Self {
        Self {
            number: 0,
            parts: 1,
        }
    }
}

impl PlacementEpoch {
    pub(super) fn next(self, parts: u16) -> Self {
        let number = self.number + 1;
        Self { number, parts }
    }
}

/// The last number of each increasing sequence of one publisher.
#[derive(Clone, Debug, Default)]
struct SequenceEnds {
    epoch: u16,
    last: Vec<u64>,
}

/// The sequences seen so far, by publisher.
#[derive(Clone, Debug, Default)]
pub(super) struct OrderTracker(HashMap<u32, SequenceEnds>);

impl OrderTracker {
    /// Records a delivery. If it is out of order, returns the number of the message that overtook it.
    pub(super) fn observe(
        &mut self,
        epoch: PlacementEpoch,
        publisher: u32,
        number: u64,
    ) -> Option<u64> {
        let ends = self.0.entry(publisher).or_default();
        if epoch.parts == 0 || epoch.number < ends.epoch {
            return None;
        }
        if epoch.number > ends.epoch {
            ends.epoch = epoch.number;
            ends.last.clear();
        }
        // Extend the sequence with the largest end below this number. That greedy choice is optimal.
        let below = ends.last.iter_mut().filter(|last| **last < number).max();
        let Some(last) = below else {
            if ends.last.len() < usize::from(epoch.parts) {
                ends.last.push(number);
                return None;
            }
            return ends.last.iter().copied().max();
        };
        *last = number;
        None
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn is_ordered(parts: u16, numbers: &[u64]) -> bool {
        let (mut seen, epoch) = (
            OrderTracker::default(),
            PlacementEpoch::default().next(parts),
        );
        numbers
            .iter()
            .all(|number| seen.observe(epoch, 0, *number).is_none())
    }

    #[test]
    fn order_is_checked_within_each_partition() {
        assert!(is_ordered(1, &[1, 2, 5]));
        assert!(!is_ordered(1, &[1, 3, 2]));
        assert!(is_ordered(2, &[1, 5, 2, 6, 3, 4]));
        assert!(!is_ordered(2, &[3, 2, 1]));
        assert!(is_ordered(0, &[3, 2, 1]), "during a move");
    }

    #[test]
    fn different_epochs_are_not_compared() {
        let (mut seen, first) = (OrderTracker::default(), PlacementEpoch::default());
        let second = first.next(1);
        assert_eq!(seen.observe(first, 0, 9), None);
        assert_eq!(seen.observe(second, 0, 12), None);
        assert_eq!(seen.observe(first, 0, 8), None);
        assert_eq!(seen.observe(second, 0, 11), Some(12));
        assert_eq!(seen.observe(second, 1, 11), None, "another publisher");
    }
}
