//! Decides which old segment the cleaner works on next. This module does no I/O.
//!
//! A segment is compacted if less than a quarter of it is live. While the old segments together take more than 1.5 times their live bytes,
//! or the disk is short of space, less than two thirds suffice. The front of a long backlog that is being consumed is therefore not
//! rewritten just before it is deleted.

use std::collections::BTreeMap;

use leveret_log::SegmentInfo;

/// A compaction must free at least this much, because files take whole blocks.
const GAIN_BYTES_MIN: u64 = 8192;

/// The size of the live messages in a segment, as a lower bound or exactly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LiveBytes {
    /// The state machine's figure, which leaves out names and properties.
    AtLeast(u64),
    /// The size that the segment has after a compaction.
    Exactly(u64),
}

impl LiveBytes {
    fn get(self) -> u64 {
        let (Self::AtLeast(bytes) | Self::Exactly(bytes)) = self;
        bytes
    }
}

/// The result of the last step on a segment.
#[derive(Clone, Copy, Debug)]
struct Finding {
    last: u64,
    /// The segment's live count at that time. The finding is outdated if it has changed, and the live part is then smaller.
    count: u64,
    live: LiveBytes,
    /// The findings are numbered, so that the oldest is renewed first.
    number: u64,
}

/// One step of the cleaner on a segment. Each step finds out more, and costs more, than the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CleanerStep {
    /// Ask the state machine for the live entries.
    Survey,
    /// Read the live entries, to learn their size.
    Measure,
    /// Replace the segment with one of at most this size.
    Compact(u64),
}

/// A sealed and purged segment, with its live count in the newest snapshot.
pub(super) type OldSegment = (SegmentInfo, u64);

/// The findings about the old segments, by first index.
#[derive(Debug, Default)]
pub(super) struct CleanerPlan {
    findings: BTreeMap<u64, Finding>,
    last_number: u64,
}

impl CleanerPlan {
    /// Records the result of a step.
    pub(super) fn record(&mut self, (segment, count): OldSegment, live: LiveBytes) {
        self.last_number += 1;
        let finding = Finding {
            last: segment.last,
            count,
            live,
            number: self.last_number,
        };
        self.findings.insert(segment.first, finding);
    }

    /// Returns the next step on one of `segments`, which ascend, and forgets all others. The sparsest segment comes first.
    pub(super) fn next(
        &mut self,
        segments: &[OldSegment],
        is_disk_short: bool,
    ) -> Option<(OldSegment, CleanerStep)> {
        self.findings.retain(|first, finding| {
            let at = segments.binary_search_by_key(first, |(one, _)| one.first);
            at.is_ok_and(|at| segments[at].0.last == finding.last)
        });
        let finding = |segment: &SegmentInfo| self.findings.get(&segment.first);
        let live = |one: &SegmentInfo| finding(one).map_or(one.bytes, |found| found.live.get());
        let total: u64 = segments.iter().map(|(one, _)| one.bytes).sum();
        let total_live: u64 = segments.iter().map(|(one, _)| live(one)).sum();
        let (part, whole) = match is_disk_short || total * 2 > total_live * 3 {
            true => (2, 3),
            false => (1, 4),
        };
        let sparse = segments.iter().filter(|(one, _)| {
            live(one) * whole < one.bytes * part && live(one) + GAIN_BYTES_MIN <= one.bytes
        });
        if let Some(sparsest) = sparse.min_by_key(|(one, _)| (live(one) << 16) / one.bytes) {
            let step = match finding(&sparsest.0)?.live {
                LiveBytes::AtLeast(_) => CleanerStep::Measure,
                LiveBytes::Exactly(bytes) => CleanerStep::Compact(bytes),
            };
            return Some((*sparsest, step));
        }
        let outdated = segments
            .iter()
            .filter(|(one, count)| finding(one).is_none_or(|found| found.count != *count));
        let oldest = outdated.min_by_key(|(one, _)| finding(one).map(|found| found.number))?;
        Some((*oldest, CleanerStep::Survey))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const SIZE: u64 = 1_000_000;

    /// A log in which each segment's true live bytes are known, and are also its live count.
    struct Store {
        segments: Vec<OldSegment>,
        /// The state machine reports the live bytes divided by this.
        divisor: u64,
        plan: CleanerPlan,
    }

    impl Store {
        fn new(live_bytes: &[u64]) -> Self {
            let segment = |(first, live): (u64, &u64)| {
                let (last, bytes, sealed) = (first, SIZE, true);
                let info = SegmentInfo {
                    first,
                    last,
                    bytes,
                    sealed,
                };
                (info, *live)
            };
            Self {
                segments: (0..).zip(live_bytes).map(segment).collect(),
                divisor: 1,
                plan: CleanerPlan::default(),
            }
        }

        /// Takes all steps, and returns the compacted segments in order.
        fn clean(&mut self, is_disk_short: bool) -> Vec<u64> {
            let mut compacted = Vec::new();
            for _ in 0..=3 * self.segments.len() {
                let Some((old @ (segment, live), step)) =
                    self.plan.next(&self.segments, is_disk_short)
                else {
                    return compacted;
                };
                let size = live + 4096;
                if step == CleanerStep::Compact(size) {
                    self.segments[segment.first as usize].0.bytes = size;
                    compacted.push(segment.first);
                }
                let found = match step {
                    CleanerStep::Survey => LiveBytes::AtLeast(live / self.divisor),
                    _ => LiveBytes::Exactly(size),
                };
                self.plan.record(old, found);
            }
            panic!("the cleaner does not finish");
        }
    }

    #[test]
    fn every_sparse_segment_is_compacted_once() {
        let mut store = Store::new(&[200; 50]);
        assert!(store.clean(false).into_iter().eq(0..50));
        assert_eq!(store.plan.next(&store.segments, true), None);
        store.segments[7].1 = 100;
        assert_eq!(store.clean(true), [], "it would free nothing");
    }

    #[test]
    fn full_segment_that_looks_sparse_is_read_but_not_rewritten() {
        let mut store = Store::new(&[900_000, 900_000, 10_000]);
        store.divisor = 100;
        assert_eq!(store.clean(true), [2]);
    }

    #[test]
    fn half_empty_segment_of_a_long_backlog_is_compacted_only_for_a_full_disk() {
        let mut store = Store::new(&[500_000, 990_000, 990_000, 990_000]);
        assert_eq!(store.clean(false), []);
        assert_eq!(store.clean(true), [0]);
    }

    #[test]
    fn segments_end_up_within_one_and_a_half_times_their_live_bytes() {
        let live: Vec<_> = (0..60).map(|at| 260_000 + at % 7 * 90_000).collect();
        let mut store = Store::new(&live);
        assert!(store.clean(false).len() < live.len() / 2);
        let total: u64 = store.segments.iter().map(|(one, _)| one.bytes).sum();
        assert!(total * 2 <= live.iter().map(|live| live + 4096).sum::<u64>() * 3);
    }

    #[test]
    fn segments_that_keep_changing_are_surveyed_in_turn() {
        let mut store = Store::new(&[900_000; 3]);
        let surveyed = [(); 6].map(|()| {
            store.segments.iter_mut().for_each(|(_, live)| *live -= 1);
            let (old, _) = store.plan.next(&store.segments, false).unwrap();
            store.plan.record(old, LiveBytes::AtLeast(old.1));
            old.0.first
        });
        assert_eq!(surveyed, [0, 1, 2, 0, 1, 2]);
    }
}
