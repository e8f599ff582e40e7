//! Recognises the messages that a broker set forwards for the second time, because its leader has changed or a result was lost.
//!
//! Each publish carries a floor, below which its source needs nothing more from this queue. The queue therefore remembers only the numbers
//! that are in flight, and recognises a former leader's publish however late it arrives.
//!
//! Invariant: exceeding a limit can cause a duplicate, never a loss.

use std::collections::BTreeMap;

use crate::set::model::WindowEntry;
use leveret_base::{Millis, SourceSequence, Timestamp, fields};

/// The most ranges of one source. It has more than a batch's only while one of its messages can be neither routed nor read.
const RANGES_MAX: usize = 4096;
/// At this many sources, a queue forgets the quarter that it has not heard from for longest.
const SOURCES_MAX: usize = 1 << 15;
/// A source that has been idle for this long may be forgotten when a new one appears.
const IDLE_MAX: Millis = Millis(7 * 24 * 3_600_000);
/// The most ranges that follow a queue to another partition. Its publishers wait while they are copied.
const EXPORTED_MAX: usize = 1 << 16;

#[derive(Default)]
struct SourceProgress {
    last_used: Timestamp,
    floor: u64,
    /// The stored numbers from the floor on, as sorted and disjoint inclusive ranges.
    stored: Vec<(u64, u64)>,
}

fields!(SourceProgress {
    last_used,
    floor,
    stored
});

impl SourceProgress {
    fn contains(&self, number: u64) -> bool {
        let at = self.stored.partition_point(|(_, last)| *last < number);
        number < self.floor
            || self
                .stored
                .get(at)
                .is_some_and(|(first, _)| *first <= number)
    }

    fn insert(&mut self, (mut first, mut last): (u64, u64), floor: u64) {
        let start = self
            .stored
            .partition_point(|(_, end)| end.saturating_add(1) < first);
        let end = self
            .stored
            .partition_point(|(begin, _)| *begin <= last.saturating_add(1));
        if start < end {
            (first, last) = (
                first.min(self.stored[start].0),
                last.max(self.stored[end - 1].1),
            );
        }
        self.stored.splice(start..end.max(start), [(first, last)]);
        self.floor = self.floor.max(floor);
        let finished = self.stored.partition_point(|(_, last)| *last < self.floor);
        self.stored
            .drain(..finished.max(self.stored.len().saturating_sub(RANGES_MAX)));
    }
}

/// The broker sets' sources that have forwarded messages to one queue.
#[derive(Default)]
pub(crate) struct ForwardingSources {
    by_name: BTreeMap<u128, SourceProgress>,
}

fields!(ForwardingSources { by_name });

impl ForwardingSources {
    pub fn contains(&self, SourceSequence { source, number }: SourceSequence) -> bool {
        self.by_name
            .get(&source)
            .is_some_and(|source| source.contains(number))
    }

    pub fn insert(
        &mut self,
        SourceSequence { source, number }: SourceSequence,
        floor: u64,
        now: Timestamp,
    ) {
        self.source(source, now).insert((number, number), floor);
    }

    fn source(&mut self, name: u128, now: Timestamp) -> &mut SourceProgress {
        // Doing this only at some sizes keeps the average cost of a new source constant.
        if self.by_name.len().is_power_of_two() && !self.by_name.contains_key(&name) {
            self.by_name
                .retain(|_, source| now.since(source.last_used) < IDLE_MAX);
            if self.by_name.len() >= SOURCES_MAX {
                for name in self.newest_first().split_off(SOURCES_MAX / 4 * 3) {
                    self.by_name.remove(&name);
                }
            }
        }
        let source = self.by_name.entry(name).or_default();
        source.last_used = now;
        source
    }

    fn newest_first(&self) -> Vec<u128> {
        let mut names: Vec<u128> = self.by_name.keys().copied().collect();
        names.sort_by_key(|name| std::cmp::Reverse(self.by_name[name].last_used));
        names
    }

    /// Returns the most recent sources. Unlike the entry of a link's number, each has a range.
    pub fn export(&self, now: Timestamp) -> impl Iterator<Item = WindowEntry> {
        let mut ranges = 0;
        let entries = self.newest_first().into_iter().map(move |name| {
            let source = &self.by_name[&name];
            WindowEntry {
                name,
                age: now.since(source.last_used),
                last: source.floor,
                gaps: source.stored.clone(),
            }
        });
        entries
            .filter(|entry| !entry.gaps.is_empty())
            .take_while(move |entry| {
                ranges += entry.gaps.len();
                ranges <= EXPORTED_MAX
            })
    }

    pub fn import(&mut self, entry: &WindowEntry, now: Timestamp) {
        let source = self.source(entry.name, now.minus(entry.age));
        entry
            .gaps
            .iter()
            .for_each(|range| source.insert(*range, entry.last));
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const NOW: Timestamp = Timestamp(1);

    fn number(source: usize, number: u64) -> SourceSequence {
        let source = source as u128;
        SourceSequence { source, number }
    }

    fn known(sources: &ForwardingSources) -> Vec<u64> {
        (1..10)
            .filter(|at| sources.contains(number(1, *at)))
            .collect()
    }

    #[test]
    fn stored_numbers_and_those_below_the_floor_are_repeats() {
        let mut sources = ForwardingSources::default();
        [5, 8, 3, 4]
            .into_iter()
            .for_each(|at| sources.insert(number(1, at), 2, NOW));
        assert_eq!(known(&sources), [1, 3, 4, 5, 8]);
        assert!(!sources.contains(number(2, 1)));
        sources.insert(number(1, 9), 7, NOW);
        assert_eq!(known(&sources), [1, 2, 3, 4, 5, 6, 8, 9]);
        assert_eq!(sources.by_name[&1].stored, [(8, 9)]);

        let mut copy = ForwardingSources::default();
        sources
            .export(NOW)
            .for_each(|entry| copy.import(&entry, NOW));
        assert_eq!(known(&copy), known(&sources));
    }

    #[test]
    fn limits_forget_the_oldest_numbers_and_sources() {
        let mut sources = ForwardingSources::default();
        (1..=RANGES_MAX as u64 + 1).for_each(|at| sources.insert(number(1, 2 * at), 0, NOW));
        assert_eq!(known(&sources), [4, 6, 8]);
        (2..=SOURCES_MAX + 1)
            .for_each(|name| sources.insert(number(name, 1), 0, Timestamp(name as u64)));
        assert_eq!(known(&sources), []);
        assert!(sources.contains(number(SOURCES_MAX, 1)) && sources.by_name.len() < SOURCES_MAX);
    }
}
