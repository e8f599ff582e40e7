//! Small note files next to a log, for information that a replica needs before it opens the log.
//!
//! A note is framed like a snapshot, with magic "LVRTNOT" and version 1, and is written atomically and durably. The caller defines its
//! contents.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;

use super::LogError;
use super::disk::{Disk, write_atomically};
use super::snapshot_file::{add_checksum, read_checked};

const MAGIC: &[u8; 8] = b"LVRTNOT\x01";

/// Reads the note `name` in `dir`, if it exists.
///
/// # Errors
/// [`LogError::Damaged`], [`LogError::Io`].
pub fn read_note(disk: &dyn Disk, dir: &Path, name: &str) -> Result<Option<Bytes>, LogError> {
    match read_checked(disk, &dir.join(name), MAGIC) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(LogError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates or replaces the note `name`.
///
/// # Errors
/// [`LogError::Io`], [`LogError::DiskFull`]; [`LogError::Poisoned`] if a sync has failed, after which the caller must stop its replica.
pub fn write_note(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<(), LogError> {
    let path = dir.join(name);
    let poisoned = AtomicBool::new(false);
    write_atomically(disk, &path, &add_checksum(MAGIC, bytes), Some(&poisoned)).map_err(|error| {
        if poisoned.into_inner() {
            LogError::Poisoned
        } else {
            LogError::io(&path, error)
        }
    })
}

/// Removes a note.
///
/// # Errors
/// [`LogError::Io`].
pub fn remove_note(disk: &dyn Disk, dir: &Path, name: &str) -> Result<(), LogError> {
    let path = dir.join(name);
    let removed = disk.remove(&path).and_then(|()| disk.sync_dir(dir));
    removed.map_err(|error| LogError::io(&path, error))
}
