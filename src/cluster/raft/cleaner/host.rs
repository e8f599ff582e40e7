//! The cleaner's interface to the owner of a log, which is a replica or a [spill](crate::spill).

use std::sync::Arc;

use parking_lot::Mutex;

use super::MeasuredFiles;
use crate::liveness::{ExtractSlots, LiveCounts, OpenSnapshot};
use crate::machine::MachineError;
use crate::shared::GroupShared;
use crate::shipping::PinnedSnapshot;
use leveret_base::SetId;
use leveret_log::Log;

/// The snapshot by which files are cleaned.
pub(crate) struct NewestSnapshot {
    /// It differs for each snapshot.
    pub name: u64,
    /// The last entry whose files may be cleaned.
    pub last: u64,
    pub counts: Arc<LiveCounts>,
}

pub(crate) trait CleanerHost: Send + Sync {
    fn set(&self) -> SetId;

    fn log(&self) -> &Log;

    fn slot_extractor(&self) -> ExtractSlots;

    fn newest_snapshot(&self) -> Option<NewestSnapshot>;

    /// Opens the newest snapshot, which has this name. Blocks.
    fn open_snapshot(&self, name: u64) -> Result<OpenSnapshot, MachineError>;

    /// The snapshots that are being sent, if that can happen.
    fn pins(&self) -> Option<&Mutex<Vec<PinnedSnapshot>>> {
        None
    }

    /// Returns a number that changes whenever files with live messages may have gone missing.
    fn files_version(&self) -> u64 {
        0
    }

    /// See [`Group::want_block_files`](crate::Group::want_block_files).
    fn wants_block_files(&self) -> bool {
        false
    }

    /// Has the segment with this corrupt entry repaired, if that is possible.
    fn note_damage(&self, _index: u64) {}

    /// Keeps the cleaner's measurements for the statistics.
    fn note_measurements(&self, _files: MeasuredFiles) {}
}

/// Runs `work`, which adds or removes files that begin at entry `first` or later, unless a snapshot with that entry is being sent.
pub(crate) fn if_unpinned<T>(
    host: &dyn CleanerHost,
    first: u64,
    work: impl FnOnce() -> T,
) -> Option<T> {
    let pins = host.pins().map(Mutex::lock);
    pins.as_ref()
        .is_none_or(|pins| pins.iter().all(|pin| pin.last < first))
        .then(work)
}

/// Returns the last purged entry that a running snapshot transfer does not replace.
pub(crate) fn last_cleanable(log: &Log) -> Option<u64> {
    let (purged, _) = log.purged()?;
    let last_kept = log
        .staged_from()
        .and_then(|kept_end| kept_end.checked_sub(1));
    Some(last_kept.map_or(purged, |last_kept| last_kept.min(purged)))
}

impl CleanerHost for GroupShared {
    fn set(&self) -> SetId {
        self.set
    }

    fn log(&self) -> &Log {
        &self.log
    }

    fn slot_extractor(&self) -> ExtractSlots {
        self.machine.lock().slot_extractor()
    }

    fn newest_snapshot(&self) -> Option<NewestSnapshot> {
        let purged = last_cleanable(&self.log).filter(|_| !self.has_given_up_files())?;
        let durable = self.snapshot.lock();
        let durable = durable.as_ref()?;
        Some(NewestSnapshot {
            name: durable.name(),
            last: durable.meta.last_log_id?.index.min(purged),
            counts: Arc::clone(&durable.live),
        })
    }

    fn open_snapshot(&self, name: u64) -> Result<OpenSnapshot, MachineError> {
        let bytes = self.log.read_snapshot(name);
        OpenSnapshot::of_file(
            self,
            &bytes.map_err(|error| MachineError::new(error.to_string()))?,
        )
    }

    fn pins(&self) -> Option<&Mutex<Vec<PinnedSnapshot>>> {
        Some(&self.pins)
    }

    fn files_version(&self) -> u64 {
        self.log.installs() + self.room.given_up_for()
    }

    fn wants_block_files(&self) -> bool {
        self.wants_block_files
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    fn note_damage(&self, index: u64) {
        Self::note_damage(self, index);
    }

    fn note_measurements(&self, files: MeasuredFiles) {
        *self.measured_files.lock() = files;
    }
}
