//! Recognises the messages that a broker set forwards for the second time, because its leader has changed or a result was lost.
//!
//! For each source, a queue keeps a floor and the numbers above it that it has taken. The sender bounds those, because it sends only a few
//! batches beyond the floor. The queue forgets a source once that has finished all its messages.
//!
//! Invariant: a publish that was prepared before its source was forgotten is refused, however late it arrives.

use crate::set::model::{
    FinishedSources, ForwardedPublish, KnownSources, OldRule, Rules, SourceProgress, WindowEntry,
};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Millis, SourceSequence, Timestamp};

/// Below feature level 9: the most ranges of one source.
const OLD_RANGES_MAX: usize = 4096;
/// Below feature level 9: at this many sources, a queue forgets the quarter that it has not heard from for longest.
const OLD_SOURCES_MAX: usize = 1 << 15;
/// Below feature level 9: the most ranges that follow a queue to another partition.
const OLD_EXPORTED_MAX: usize = 1 << 16;
/// A source from before feature level 9 names no broker set that could be asked, so it is forgotten after this time.
const OLD_IDLE_MAX: Millis = Millis(7 * 24 * 3_600_000);

/// What a queue does with a forwarded message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardVerdict {
    New,
    Repeated,
    /// It would overtake an earlier message, or it may be a repeat from a forgotten source. The leader sends it again if it is needed.
    Refused,
}

impl SourceProgress {
    fn contains(&self, number: u64) -> bool {
        let at = self.taken.partition_point(|(_, last)| *last < number);
        number < self.floor
            || self
                .taken
                .get(at)
                .is_some_and(|(first, _)| *first <= number)
    }

    fn insert(&mut self, (mut first, mut last): (u64, u64), floor: u64, rules: Rules) {
        let start = self
            .taken
            .partition_point(|(_, end)| end.saturating_add(1) < first);
        let end = self
            .taken
            .partition_point(|(begin, _)| *begin <= last.saturating_add(1));
        if start < end {
            (first, last) = (
                first.min(self.taken[start].0),
                last.max(self.taken[end - 1].1),
            );
        }
        self.taken.splice(start..end.max(start), [(first, last)]);
        self.floor = self.floor.max(floor);
        let mut finished = self.taken.partition_point(|(_, last)| *last < self.floor);
        if rules.include(OldRule::SourcesAreForgottenAtLimits) {
            finished = finished.max(self.taken.len().saturating_sub(OLD_RANGES_MAX));
        }
        self.taken.drain(..finished);
    }

    /// Returns whether it is time to find out if the source has finished, given the time since when it must have been idle.
    pub(crate) fn is_idle(&self, since: Timestamp) -> bool {
        match self.origins.is_empty() {
            true => since.since(self.last_used) >= OLD_IDLE_MAX,
            false => self.last_used < since,
        }
    }
}

impl KnownSources {
    pub(crate) fn contains(&self, SourceSequence { source, number }: SourceSequence) -> bool {
        self.by_name
            .get(&source)
            .is_some_and(|source| source.contains(number))
    }

    /// Judges a publish that must follow the number `after`.
    pub(crate) fn judge(&self, publish: &ForwardedPublish, after: u64) -> ForwardVerdict {
        let previous = SourceSequence {
            number: after,
            ..publish.sequence
        };
        let forgotten_in = self.rounds.get(&publish.origin);
        if self.contains(publish.sequence) {
            ForwardVerdict::Repeated
        } else if forgotten_in.is_some_and(|round| publish.round < *round)
            || (after >= publish.floor.max(1) && !self.contains(previous))
        {
            ForwardVerdict::Refused
        } else {
            ForwardVerdict::New
        }
    }

    /// Notes that the queue has taken a message, and returns its source.
    pub(crate) fn insert(
        &mut self,
        SourceSequence { source, number }: SourceSequence,
        floor: u64,
        (now, rules): (Timestamp, Rules),
    ) -> &mut SourceProgress {
        let source = self.source(source, now, rules);
        source.insert((number, number), floor, rules);
        source
    }

    fn source(&mut self, name: u128, now: Timestamp, rules: Rules) -> &mut SourceProgress {
        if rules.include(OldRule::SourcesAreForgottenAtLimits)
            && self.by_name.len().is_power_of_two()
            && !self.by_name.contains_key(&name)
        {
            self.by_name
                .retain(|_, source| now.since(source.last_used) < OLD_IDLE_MAX);
            if self.by_name.len() >= OLD_SOURCES_MAX {
                for name in self.newest_first().split_off(OLD_SOURCES_MAX / 4 * 3) {
                    self.by_name.remove(&name);
                }
            }
        }
        let source = self.by_name.entry(name).or_default();
        source.last_used = now;
        source
    }

    pub(crate) fn forget(&mut self, finished: &FinishedSources) {
        self.by_name.retain(|name, source| {
            let round_of = |set| finished.rounds.get(set).copied();
            let is_finished = finished.names.contains(name)
                && source.is_idle(finished.asked_at)
                && source.origins.iter().all(|set| round_of(set).is_some());
            // A local set has no former leader, and its pipe keeps the order.
            let fenced = source.origins.iter().filter(|set| !set.is_local());
            for set in fenced.filter(|_| is_finished) {
                let round = self.rounds.entry(*set).or_default();
                *round = round_of(set).unwrap_or(0).max(*round);
            }
            !is_finished
        });
    }

    /// Adds what another partition of the queue knows.
    pub(crate) fn merge(&mut self, other: &Self, now: Timestamp, rules: Rules) {
        for (name, theirs) in &other.by_name {
            let own = self.source(*name, now, rules);
            own.floor = own.floor.max(theirs.floor);
            for range in &theirs.taken {
                own.insert(*range, 0, rules);
            }
            own.origins.extend(&theirs.origins);
            own.origins.sort_unstable();
            own.origins.dedup();
        }
        for (set, theirs) in &other.rounds {
            let own = self.rounds.entry(*set).or_default();
            *own = (*theirs).max(*own);
        }
    }

    fn newest_first(&self) -> Vec<u128> {
        let mut names: Vec<u128> = self.by_name.keys().copied().collect();
        names.sort_by_key(|name| std::cmp::Reverse(self.by_name[name].last_used));
        names
    }

    /// Returns the most recent sources, for a move at feature level 8. Unlike the entry of a link's number, each has a range.
    pub(crate) fn export(&self, now: Timestamp) -> impl Iterator<Item = WindowEntry> {
        let mut ranges = 0;
        let entries = self.newest_first().into_iter().map(move |name| {
            let source = &self.by_name[&name];
            WindowEntry {
                name,
                age: now.since(source.last_used),
                last: source.floor,
                gaps: source.taken.clone(),
            }
        });
        entries
            .filter(|entry| !entry.gaps.is_empty())
            .take_while(move |entry| {
                ranges += entry.gaps.len();
                ranges <= OLD_EXPORTED_MAX
            })
    }

    /// The reverse of [`Self::export`].
    pub(crate) fn import(&mut self, entry: &WindowEntry, now: Timestamp, rules: Rules) {
        let source = self.source(entry.name, now.minus(entry.age), rules);
        entry
            .gaps
            .iter()
            .for_each(|range| source.insert(*range, entry.last, rules));
    }

    /// Encodes what a snapshot has from feature level 8 on.
    pub(crate) fn put_numbers(&self, out: &mut Vec<u8>) {
        self.by_name.len().put(out);
        for (name, source) in &self.by_name {
            (*name, source.last_used, source.floor).put(out);
            source.taken.put(out);
        }
    }

    pub(crate) fn get_numbers(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        for _ in 0..from.varint()? {
            let source = self.by_name.entry(Stored::get(from)?).or_default();
            (source.last_used, source.floor, source.taken) = Stored::get(from)?;
        }
        Ok(())
    }

    /// Encodes what a snapshot has from feature level 9 on.
    pub(crate) fn put_origins(&self, out: &mut Vec<u8>) {
        self.by_name
            .values()
            .for_each(|source| source.origins.put(out));
        self.rounds.put(out);
    }

    pub(crate) fn get_origins(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        for source in self.by_name.values_mut() {
            source.origins = Stored::get(from)?;
        }
        self.rounds = Stored::get(from)?;
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::ClusterLevel;

    const AT_LEVEL_8: (Timestamp, Rules) = (Timestamp(1), Rules(ClusterLevel::EIGHTH));
    const AT_LEVEL_9: (Timestamp, Rules) = (Timestamp(1), Rules(ClusterLevel::NINTH));

    fn number(source: usize, number: u64) -> SourceSequence {
        let source = source as u128;
        SourceSequence { source, number }
    }

    fn known(sources: &KnownSources) -> Vec<u64> {
        (1..10)
            .filter(|at| sources.contains(number(1, *at)))
            .collect()
    }

    #[test]
    fn taken_numbers_and_those_below_the_floor_are_repeats() {
        let (mut sources, (now, rules)) = (KnownSources::default(), AT_LEVEL_9);
        for at in [5, 8, 3, 4] {
            sources.insert(number(1, at), 2, AT_LEVEL_9);
        }
        assert_eq!(known(&sources), [1, 3, 4, 5, 8]);
        assert!(!sources.contains(number(2, 1)));
        sources.insert(number(1, 9), 7, AT_LEVEL_9);
        assert_eq!(known(&sources), [1, 2, 3, 4, 5, 6, 8, 9]);
        assert_eq!(sources.by_name[&1].taken, [(8, 9)]);

        let (mut imported, mut merged) = (KnownSources::default(), KnownSources::default());
        sources
            .export(now)
            .for_each(|entry| imported.import(&entry, now, rules));
        merged.merge(&sources, now, rules);
        assert_eq!([imported, merged], [sources.clone(), sources]);
    }

    #[test]
    fn only_level_8_forgets_numbers_and_sources_at_a_limit() {
        for (when, with_ranges, with_sources) in [
            (AT_LEVEL_8, &[4, 6, 8][..], &[][..]),
            (AT_LEVEL_9, &[2, 4, 6, 8], &[2, 4, 6, 8]),
        ] {
            let mut sources = KnownSources::default();
            for at in 1..=OLD_RANGES_MAX as u64 + 1 {
                sources.insert(number(1, 2 * at), 0, when);
            }
            assert_eq!(known(&sources), with_ranges);
            for name in 2..=OLD_SOURCES_MAX + 1 {
                sources.insert(number(name, 1), 0, (Timestamp(name as u64), when.1));
            }
            assert_eq!(known(&sources), with_sources);
        }
    }
}
