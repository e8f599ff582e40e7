//! Tells the Raft layer which messages a broker set's snapshot needs, from a read-only copy of its state machine.

use std::cell::{Cell, OnceCell};

use leveret_base::LiveRun;
use leveret_queue::set::{LiveSearchError, PageError, Pages, SetMachine};
use leveret_raft::{Liveness, MachineError, SnapshotReader};

use super::position_index::PositionIndex;
use crate::pages::SetPages;

/// Searches that have walked fewer runs than this cost less than an index.
const PASSED_RUNS_MIN: u64 = 1 << 18;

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

struct SnapshotState {
    machine: SetMachine,
    /// The pages, beside which the index is written. A local set has none.
    files: Option<SetPages>,
    /// The number of unwanted runs that the searches have walked.
    passed: Cell<u64>,
    /// `None` if it could not be written.
    index: OnceCell<Option<PositionIndex>>,
}

impl SnapshotState {
    fn open(
        bytes: &[u8],
        pages: Box<dyn Pages>,
        files: Option<SetPages>,
    ) -> Result<Box<dyn Liveness>, MachineError> {
        let machine = SetMachine::restore(bytes, pages);
        Ok(Box::new(Self {
            machine: machine.map_err(|error| MachineError::new(error.to_string()))?,
            files,
            passed: Cell::new(0),
            index: OnceCell::new(),
        }))
    }

    /// Each search walks all delayed messages, for example. Once that has cost about as much as an index, the index answers instead.
    fn search(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, LiveSearchError> {
        let write_index = || {
            let file = self
                .files
                .as_ref()?
                .scratch_file(PositionIndex::size_for(&self.machine));
            PositionIndex::write(&self.machine, file.ok()?)
        };
        if self.passed.get() >= PASSED_RUNS_MIN.max(self.machine.live().total() / 2)
            && let Some(index) = self.index.get_or_init(write_index)
            && let Some(runs) = index.live_runs(first, last)
        {
            return Ok(runs);
        }
        let (runs, passed) = self.machine.messages().search_live(first, last)?;
        self.passed.set(self.passed.get() + passed);
        Ok(runs)
    }
}

pub(crate) fn snapshot_reader(pages: Option<SetPages>) -> SnapshotReader {
    Box::new(|bytes| SnapshotState::open(bytes, Box::new(ReadOnlyPages(pages.clone())), pages))
}

/// Opens a state machine's snapshot for queries.
pub(crate) fn open_state(
    bytes: &[u8],
    pages: Box<dyn Pages>,
) -> Result<Box<dyn Liveness>, MachineError> {
    SnapshotState::open(bytes, pages, None)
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
        self.machine.local_count(first, last)
    }

    fn live_runs(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, MachineError> {
        let live = self
            .machine
            .local_positions_by(first, last, |first, last| self.search(first, last));
        live.map_err(|error| MachineError::new(error.to_string()))
    }
}
