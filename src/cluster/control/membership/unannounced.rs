//! The note of a start that the topology has not recorded yet. It is the file `unannounced` beside the topology's log.
//!
//! The file exists from a start until its announcement. It has two little-endian numbers: that start's incarnation, and the last announced
//! one.

use std::path::Path;

use crate::options::replica_dir;
use leveret_base::SetId;
use leveret_base::coding::Reader;
use leveret_log::{Disk, LogError, read_note, remove_note, write_note};

const FILE: &str = "unannounced";

/// Returns the latest incarnation that the directory has announced to the topology, given the one that has started last. Starts that ended
/// before their announcement would otherwise make an older copy look current.
#[must_use]
pub fn last_announced(disk: &dyn Disk, data_dir: &Path, started: u64) -> u64 {
    let note = read_note(disk, &replica_dir(data_dir, SetId::TOPOLOGY), FILE);
    let bytes = note.ok().flatten().unwrap_or_default();
    let mut reader = Reader::new(&bytes);
    match (reader.u64(), reader.u64()) {
        // An older release, which keeps no note, may have started since.
        (Ok(noted), Ok(announced)) if noted == started => announced,
        _ => started,
    }
}

/// Notes the result of [`last_announced`] for the next start, in case `incarnation` ends before its announcement.
///
/// # Errors
/// The note cannot be written.
pub fn note_unannounced(
    disk: &dyn Disk,
    data_dir: &Path,
    incarnation: u64,
    announced: u64,
) -> Result<(), LogError> {
    let dir = replica_dir(data_dir, SetId::TOPOLOGY);
    let numbers = [incarnation, announced];
    if !disk.list(&dir).is_ok_and(|files| !files.is_empty()) {
        return Ok(());
    }
    write_note(
        disk,
        &dir,
        FILE,
        numbers.map(u64::to_le_bytes).as_flattened(),
    )
}

/// Undoes [`note_unannounced`]. Call it before the topology can record this incarnation.
pub(crate) fn note_announced(disk: &dyn Disk, topology_dir: &Path) -> Result<(), LogError> {
    match read_note(disk, topology_dir, FILE) {
        Ok(None) => Ok(()),
        _ => remove_note(disk, topology_dir, FILE),
    }
}
