//! Checksums of a replica's state, which show whether the replicas of a set have diverged.
//!
//! The log alone determines after which entries a checksum is taken, so all replicas choose the same ones without exchanging a message.

use std::collections::VecDeque;

use leveret_base::{Digest, Timestamp};

/// A checksum is taken whenever the state machine's clock passes a multiple of this. Each one costs as much as encoding a snapshot.
const INTERVAL_MS: u64 = 300_000;
/// A replica keeps several, so that one which lags has a checksum in common with the others.
const CHECKSUMS_KEPT: usize = 3;

/// The checksum of a state machine's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateChecksum {
    /// The last entry that the state machine had applied.
    pub index: u64,
    /// The checksum.
    pub value: u64,
}

/// Returns whether a checksum follows an entry that has moved the state machine's clock from `before` to `after`.
pub(super) fn is_due(starts_term: bool, before: Timestamp, after: Timestamp) -> bool {
    starts_term || before.0 / INTERVAL_MS != after.0 / INTERVAL_MS
}

/// The latest checksums, the oldest first.
#[derive(Default)]
pub(super) struct RecentChecksums(VecDeque<StateChecksum>);

impl RecentChecksums {
    pub fn add(&mut self, index: u64, state: &[u8]) {
        // A CRC would not do: a snapshot ends with its own CRC, so the CRC of every snapshot is the same.
        let mut digest = Digest::default();
        digest.bytes(state);
        if self.0.len() == CHECKSUMS_KEPT {
            self.0.pop_front();
        }
        self.0.push_back(StateChecksum {
            index,
            value: digest.value(),
        });
    }

    pub fn all(&self) -> Vec<StateChecksum> {
        self.0.iter().copied().collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn one_checksum_is_due_in_each_interval_and_each_term() {
        let step = INTERVAL_MS / 10;
        let due = |at: &u64| is_due(false, Timestamp(at * step), Timestamp((at + 1) * step));
        assert_eq!((0..30).filter(due).collect::<Vec<_>>(), [9, 19, 29]);
        assert!(is_due(true, Timestamp(5), Timestamp(5)));
    }

    #[test]
    fn only_the_latest_checksums_are_kept() {
        let mut recent = RecentChecksums::default();
        (1..=5).for_each(|index| recent.add(index, &[index as u8 % 2]));
        let [third, fourth, fifth] = recent.all()[..] else {
            panic!("{:?}", recent.all())
        };
        assert_eq!([third.index, fourth.index, fifth.index], [3, 4, 5]);
        assert!(third.value == fifth.value && third.value != fourth.value);
    }
}
