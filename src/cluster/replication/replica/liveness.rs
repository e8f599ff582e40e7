//! Tells the Raft layer which messages a broker set's snapshot needs, from a read-only copy of its state machine.

use leveret_base::LiveRun;
use leveret_queue::set::{PageError, Pages, SetMachine};
use leveret_raft::{Liveness, MachineError, SnapshotReader};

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
    Box::new(|bytes| open_state(bytes, Box::new(ReadOnlyPages(pages))))
}

/// Opens a state machine's snapshot for queries.
pub(crate) fn open_state(
    bytes: &[u8],
    pages: Box<dyn Pages>,
) -> Result<Box<dyn Liveness>, MachineError> {
    let machine = SetMachine::restore(bytes, pages);
    let machine = machine.map_err(|error| MachineError::new(error.to_string()))?;
    Ok(Box::new(SnapshotState(machine)))
}

pub(crate) fn live_runs(
    machine: &SetMachine,
    first: u64,
    last: u64,
) -> Result<Vec<LiveRun>, MachineError> {
    let live = machine.local_positions(first, last);
    live.map_err(|error| MachineError::new(error.to_string()))
}

impl Liveness for SnapshotState {
    fn live_count(&self, first: u64, last: u64) -> u64 {
        self.0.local_count(first, last)
    }

    fn live_runs(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, MachineError> {
        live_runs(&self.0, first, last)
    }
}
