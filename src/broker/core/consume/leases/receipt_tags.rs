//! The delivery tags of a consumer whose deliveries carry receipts. Another client may settle such a delivery by its receipt.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

/// The channel may still settle this many tags that were settled by receipt. That has no effect.
const SETTLED_TAGS_MAX: usize = 10_000;

/// The tags that the consumer's channel has not settled.
#[derive(Debug, Default)]
pub(super) struct ReceiptTags {
    /// The tag of each leased message, by delivery number.
    leased: BTreeMap<u64, u64>,
    /// The tags of messages that were settled by receipt, oldest first.
    settled: VecDeque<u64>,
}

impl ReceiptTags {
    pub fn insert(&mut self, no: u64, tag: u64) {
        self.leased.insert(no, tag);
    }

    /// Forgets the deliveries that the channel has settled.
    pub fn remove(&mut self, numbers: RangeInclusive<u64>) {
        while let Some((&no, _)) = self.leased.range(numbers.clone()).next() {
            self.leased.remove(&no);
        }
    }

    /// Notes a settlement by receipt. Returns the oldest such tag if the channel must now forget it.
    pub fn settle_by_receipt(&mut self, no: u64) -> Option<u64> {
        self.settled.extend(self.leased.remove(&no));
        (self.settled.len() > SETTLED_TAGS_MAX).then(|| self.settled.pop_front())?
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn channel_keeps_a_bounded_number_of_tags_that_others_have_settled() {
        let (mut tags, last) = (ReceiptTags::default(), SETTLED_TAGS_MAX as u64 + 2);
        (1..=last).for_each(|no| tags.insert(no, no + 100));
        tags.remove(1..=1);
        let forgotten = (1..=last).filter_map(|no| tags.settle_by_receipt(no));
        assert_eq!(Vec::from_iter(forgotten), [102]);
    }
}
