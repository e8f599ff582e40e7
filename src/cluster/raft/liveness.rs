//! The log entries that a snapshot still needs.
//!
//! The answers come from a second, read-only copy of the state, which is restored from the snapshot's bytes. A query may therefore take
//! long without holding up the state machine. They also hold for every later state, because a state machine never needs an old entry again
//! once it has released it.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::machine::{Machine, MachineError};
use leveret_log::SegmentInfo;

/// The needed part of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveEntry {
    /// The needed slots, ascending and disjoint.
    pub slots: Vec<Range<u32>>,
    /// The space that they take at least. The exact size is known only after they are read.
    pub bytes_min: u64,
}

/// The entries of which a part is needed, by index.
pub type LiveEntries = BTreeMap<u64, LiveEntry>;

/// Answers queries about the log entries that one snapshot still needs.
pub trait Liveness: Send {
    /// See [`Machine::live_count`].
    fn live_count(&self, first: u64, last: u64) -> u64;

    /// Returns the needed parts of entries `first..=last`. A call may walk the whole state, however few entries it asks for.
    ///
    /// # Errors
    /// [`MachineError`] if they cannot be determined now. The caller must then keep every entry.
    fn live_entries(&self, first: u64, last: u64) -> Result<LiveEntries, MachineError>;

    /// Shrinks the payload of an entry to these slots.
    fn shrink(&self, payload: &Bytes, slots: &[Range<u32>]) -> Bytes {
        let _ = slots;
        payload.clone()
    }
}

/// Opens the bytes of a state machine's snapshot. The pages that it refers to must exist for as long as the result is used.
pub type SnapshotReader = Box<dyn FnOnce(&[u8]) -> Result<Box<dyn Liveness>, MachineError> + Send>;

/// The liveness of a state machine that keeps nothing in the log.
pub(super) struct NothingLive;

impl Liveness for NothingLive {
    fn live_count(&self, _first: u64, _last: u64) -> u64 {
        0
    }

    fn live_entries(&self, _first: u64, _last: u64) -> Result<LiveEntries, MachineError> {
        Ok(LiveEntries::default())
    }
}

/// The [`Machine::live_count`] of each sealed segment when a snapshot was taken, by the segment's first and last index.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LiveCounts(BTreeMap<(u64, u64), u64>);

impl LiveCounts {
    /// Queries `machine` about each sealed segment that ends at or below `applied`.
    pub(super) fn of(machine: &dyn Machine, segments: &[SegmentInfo], applied: u64) -> Self {
        let old = segments
            .iter()
            .filter(|one| one.sealed && one.last <= applied);
        let count = |one: &SegmentInfo| machine.live_count(one.first, one.last);
        Self(old.map(|one| ((one.first, one.last), count(one))).collect())
    }

    /// Returns the count of a segment, unless the segment is newer than the snapshot.
    pub(super) fn get(&self, segment: &SegmentInfo) -> Option<u64> {
        self.0.get(&(segment.first, segment.last)).copied()
    }

    /// Returns whether a segment was sealed, or has lost live entries, since the `earlier` counts.
    pub(super) fn differs_from(&self, earlier: &Self) -> bool {
        let mut counts = self.0.iter();
        counts.any(|(segment, count)| earlier.0.get(segment) != Some(count))
    }
}
