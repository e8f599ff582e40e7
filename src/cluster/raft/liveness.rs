//! The messages that a snapshot still needs.
//!
//! The answers come from a second, read-only copy of the state, which is restored from the snapshot's bytes. A query may therefore take
//! long without holding up the state machine. They also hold for every later state, because a state machine never needs an old message
//! again once it has released it.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;

use super::machine::{Machine, MachineError};
use super::shared::GroupShared;
use super::snapshot::decode;
use leveret_base::{LiveRun, Position, PositionRun};
use leveret_log::Log;

/// One query covers entries up to this live count. The limit bounds the memory of its result.
pub(super) const QUERY_COUNT_MAX: u64 = 128 * 1024;

/// The needed slots of some entries, by index. They ascend and are disjoint.
pub(super) type LiveSlots = BTreeMap<u64, Vec<Range<u32>>>;

/// Answers queries about the messages that one snapshot still needs.
pub trait Liveness: Send {
    /// See [`Machine::live_count`].
    fn live_count(&self, first: u64, last: u64) -> u64;

    /// Returns the needed messages of entries `first..=last`, each once and in position order. A call may walk the whole state, however few
    /// entries it asks for.
    ///
    /// # Errors
    /// [`MachineError`] if they cannot be determined now. The caller must then keep every entry.
    fn live_runs(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, MachineError>;
}

/// Opens the bytes of a state machine's snapshot. The pages that it refers to must exist for as long as the result is used.
pub type SnapshotReader = Box<dyn FnOnce(&[u8]) -> Result<Box<dyn Liveness>, MachineError> + Send>;

/// Builds a payload with some slots of an entry from its whole payload, or from earlier results in the order of their slots. Returns `None`
/// unless all of these slots are present and intact.
pub type ExtractSlots = fn(&[Bytes], &[Range<u32>]) -> Option<Bytes>;

/// The liveness of a state machine that keeps nothing in the log.
pub(super) struct NothingLive;

impl Liveness for NothingLive {
    fn live_count(&self, _first: u64, _last: u64) -> u64 {
        0
    }

    fn live_runs(&self, _first: u64, _last: u64) -> Result<Vec<LiveRun>, MachineError> {
        Ok(Vec::new())
    }
}

/// A snapshot that is open for queries.
pub(super) struct OpenSnapshot {
    liveness: Box<dyn Liveness>,
    /// The snapshot's last entry.
    last: u64,
    /// The range and the result of the last query. The next calls are usually within that range.
    last_query: Option<(RangeInclusive<u64>, Vec<LiveRun>)>,
}

impl OpenSnapshot {
    pub(super) fn new(liveness: Box<dyn Liveness>, last: u64) -> Self {
        Self {
            liveness,
            last,
            last_query: None,
        }
    }

    /// Opens the bytes of a snapshot file.
    pub(super) fn of_file(shared: &GroupShared, bytes: &Bytes) -> Result<Self, MachineError> {
        let (meta, state) = decode(bytes).map_err(|error| MachineError::new(error.to_string()))?;
        let read = shared.machine.lock().snapshot_reader();
        Ok(Self::new(
            read(&state)?,
            meta.last_log_id.map_or(0, |id| id.index),
        ))
    }

    pub(super) fn live_count(&self, first: u64, last: u64) -> u64 {
        self.liveness.live_count(first, last)
    }

    /// Returns the end of a long range that begins at `first`, ends at or before `last`, and has a live count of at most `count_max`, as
    /// far as that is possible.
    pub(super) fn reach(&self, first: u64, last: u64, count_max: u64) -> u64 {
        let count_max = count_max.max(self.live_count(first, first));
        let mut end = first;
        while end < last {
            let further = last.min(end + (end - first + 1));
            if self.live_count(first, further) > count_max {
                break;
            }
            end = further;
        }
        end
    }

    /// Passes the live runs of entries `first..=last` to `each`, in position order and in portions, until it returns false.
    pub(super) fn visit(
        &mut self,
        first: u64,
        last: u64,
        mut each: impl FnMut(&[LiveRun]) -> bool,
    ) -> Result<(), MachineError> {
        if last > self.last {
            return Err(MachineError::new("the entries are newer than the snapshot"));
        }
        let mut from = first;
        while from <= last {
            let query = match self
                .last_query
                .take()
                .filter(|(range, _)| range.contains(&from))
            {
                Some(query) => query,
                None => self.query(from, last)?,
            };
            let (range, runs) = self.last_query.insert(query);
            let upto = last.min(*range.end());
            let before = |index: u64| runs.partition_point(|live| live.run.first.index() < index);
            if !each(&runs[before(from)..before(upto + 1)]) {
                break;
            }
            from = upto + 1;
        }
        Ok(())
    }

    /// Queries a range that begins at `first`. It may reach beyond `last`, because that costs little more.
    fn query(
        &self,
        first: u64,
        last: u64,
    ) -> Result<(RangeInclusive<u64>, Vec<LiveRun>), MachineError> {
        let query = |end| match self.live_count(first, end) {
            0 => Ok((first..=end, Vec::new())),
            _ => Ok((first..=end, self.liveness.live_runs(first, end)?)),
        };
        let end = self.reach(first, self.last, QUERY_COUNT_MAX);
        // An unreadable page holds up only the files that it refers to.
        query(end).or_else(|error| if end > last { query(last) } else { Err(error) })
    }

    /// Returns the last live message of the entries before `end`, if it can be determined.
    pub(super) fn last_live_before(&mut self, end: u64) -> Option<PositionRun> {
        let (mut first, mut end) = (0, end.min(self.last + 1));
        while first + 1 < end {
            let middle = first.midpoint(end);
            match self.live_count(middle, end - 1) {
                0 => end = middle,
                _ => first = middle,
            }
        }
        // A live count can be too high, so the message may be in an earlier entry.
        let (mut found, mut width) = (None, 1);
        while found.is_none() && end > 0 {
            first = end.saturating_sub(width);
            self.visit(first, end - 1, |runs| {
                found = runs.last().map(|live| live.run).or(found);
                true
            })
            .ok()?;
            (end, width) = (first, width * 2);
        }
        found.map(|run| PositionRun::single(Position(run.end().0 - 1)))
    }

    /// Returns the live slots of entries `first..=last`.
    pub(super) fn live_slots(&mut self, first: u64, last: u64) -> Result<LiveSlots, MachineError> {
        let mut slots = LiveSlots::new();
        self.visit(first, last, |runs| {
            for LiveRun { run, .. } in runs {
                slots
                    .entry(run.first.index())
                    .or_default()
                    .push(run.slots());
            }
            true
        })?;
        Ok(slots)
    }
}

/// Returns the first and last entry of each range up to `last` that no segment or block file covers.
pub(super) fn uncovered_ranges(log: &Log, last: u64) -> Vec<(u64, u64)> {
    let segments = log.segments().into_iter().map(|one| (one.first, one.last));
    let blocks = log
        .block_files()
        .into_iter()
        .map(|one| (one.first, one.last));
    let mut covered: Vec<_> = segments
        .chain(blocks)
        .filter(|(first, _)| *first <= last)
        .chain([(last + 1, u64::MAX)])
        .collect();
    covered.sort_unstable();
    let (mut ranges, mut first) = (Vec::new(), 0);
    for (next, end) in covered {
        ranges.extend((first < next).then(|| (first, next - 1)));
        first = first.max(end.saturating_add(1));
    }
    ranges
}

/// The [`Machine::live_count`] of each sealed segment and block file when a snapshot was taken, by its first and last entry.
#[derive(Debug, Default)]
pub(super) struct LiveCounts {
    counts: BTreeMap<(u64, u64), u64>,
    /// See [`Machine::allows_blocks`].
    pub(super) allows_blocks: bool,
}

impl LiveCounts {
    /// Returns the ranges to count: those of the files that end at or below `applied`.
    pub(super) fn ranges(log: &Log, applied: u64) -> Vec<(u64, u64)> {
        let segments = log.segments().into_iter().filter(|one| one.sealed);
        let blocks = log
            .block_files()
            .into_iter()
            .map(|one| (one.first, one.last));
        let ranges = segments.map(|one| (one.first, one.last)).chain(blocks);
        ranges.filter(|(_, last)| *last <= applied).collect()
    }

    pub(super) fn of(machine: &dyn Machine, ranges: Vec<(u64, u64)>) -> Self {
        let count = |range @ (first, last)| (range, machine.live_count(first, last));
        Self {
            counts: ranges.into_iter().map(count).collect(),
            allows_blocks: machine.allows_blocks(),
        }
    }

    /// Returns the count of a file, unless the file is newer than the snapshot.
    pub(super) fn get(&self, first: u64, last: u64) -> Option<u64> {
        self.counts.get(&(first, last)).copied()
    }

    /// Returns whether a file is new, or has lost live entries, since the `earlier` counts.
    pub(super) fn differs_from(&self, earlier: &Self) -> bool {
        let mut counts = self.counts.iter();
        counts.any(|(range, count)| earlier.counts.get(range) != Some(count))
    }
}
