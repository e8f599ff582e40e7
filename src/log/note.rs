//! A short note beside a log, for what a replica must know before it opens that.
//!
//! It is framed as a snapshot is, magic "LVRTNOT" and version 1. It is there whole and durable, or not at all.
//! Not here: what it says.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;

use super::LogError;
use super::disk::{Disk, write_atomically};
use super::snapshot_file::{seal, unseal};

const MAGIC: &[u8; 8] = b"LVRTNOT\x01";

/// The note `name` in `dir`, if there is one.
///
/// # Errors
/// [`LogError::Damaged`], [`LogError::Io`].
pub fn read_note(disk: &dyn Disk, dir: &Path, name: &str) -> Result<Option<Bytes>, LogError> {
    match unseal(disk, &dir.join(name), MAGIC) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(LogError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes the note `name` in place of what it said.
///
/// # Errors
/// [`LogError::Io`], [`LogError::DiskFull`].
pub fn write_note(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<(), LogError> {
    let path = dir.join(name);
    // A failed sync ends the caller's start; nothing else is written by then.
    let poisoned = AtomicBool::new(false);
    write_atomically(disk, &path, &seal(MAGIC, bytes), Some(&poisoned))
        .map_err(|error| LogError::io(&path, error))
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
