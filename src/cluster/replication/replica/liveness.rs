//! Tells the Raft layer which messages a broker set's snapshot needs, from a read-only copy of its state machine.

use std::ops::Range;

use bytes::Bytes;

use leveret_queue::batch::{COMPACTED_OVERHEAD_BYTES, compact_entry};
use leveret_queue::set::{PageError, Pages, SetMachine};
use leveret_raft::{LiveEntries, Liveness, MachineError, SnapshotReader};

use crate::pages::SetPages;

/// The replica's index pages, as a state machine that applies no commands uses them.
struct ReadOnlyPages(Option<SetPages>);

impl Pages for ReadOnlyPages {
    fn write(&mut self, _id: u64, _bytes: &[u8]) {}

    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
        self.0.as_mut().ok_or(PageError::Missing { id })?.read(id)
    }

    fn discard(&mut self, _id: u64) {}

    fn prefetch(&mut self, _id: u64) {}
}

struct SnapshotState(SetMachine);

pub(super) fn snapshot_reader(pages: Option<SetPages>) -> SnapshotReader {
    Box::new(|bytes| {
        let machine = SetMachine::restore(bytes, Box::new(ReadOnlyPages(pages)));
        let machine = machine.map_err(|error| MachineError::new(error.to_string()))?;
        Ok(Box::new(SnapshotState(machine)))
    })
}

impl Liveness for SnapshotState {
    fn live_count(&self, first: u64, last: u64) -> u64 {
        self.0.live().count(first, last)
    }

    fn live_entries(&self, first: u64, last: u64) -> Result<LiveEntries, MachineError> {
        let live = self.0.live_positions(first, last);
        let live = live.map_err(|error| MachineError::new(error.to_string()))?;
        let mut entries = LiveEntries::new();
        for ((position, count), body_bytes) in live.runs.into_iter().zip(live.body_bytes) {
            let entry = entries.entry(position.index()).or_default();
            entry.slots.push(position.slot()..position.slot() + count);
            entry.bytes_min += body_bytes + u64::from(count) * COMPACTED_OVERHEAD_BYTES;
        }
        Ok(entries)
    }

    fn shrink(&self, payload: &Bytes, slots: &[Range<u32>]) -> Bytes {
        // A payload that cannot be parsed is kept unchanged.
        compact_entry(payload, slots.iter().cloned().flatten()).unwrap_or_else(|| payload.clone())
    }
}
