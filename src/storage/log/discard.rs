//! Deliberately discards a closed log, either entirely or from a point of corruption onwards.
//!
//! Both operations can be repeated. A crash during one leaves a log that fails to open as before, or a shorter one. The caller must decide
//! whether another replica has the discarded data.

use std::io::ErrorKind;
use std::path::Path;

use super::LogError;
use super::disk::{Disk, OpenMode};
use super::page_file::PageFiles;
use super::segment::{index_path, segment_path};
use super::segment_file::RECORDS_START;

/// The number of zero bytes written at a time.
const ZERO_CHUNK_BYTES: usize = 1 << 20;

/// Removes all files of the closed log in `dir`, including snapshots and pages, except the note file `kept`.
///
/// # Errors
/// [`LogError::Io`]. Some files may already have been removed.
pub fn erase(disk: &dyn Disk, dir: &Path, kept: &str) -> Result<(), LogError> {
    for dir in [dir.join(PageFiles::DIRECTORY), dir.to_owned()] {
        let failed = |error| LogError::io(&dir, error);
        let names = match disk.list(&dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            names => names.map_err(failed)?,
        };
        for name in names.iter().filter(|name| *name != kept) {
            let path = dir.join(name);
            disk.remove(&path)
                .map_err(|error| LogError::io(&path, error))?;
        }
        disk.sync_dir(&dir).map_err(failed)?;
    }
    Ok(())
}

/// Removes all records from the point of corruption onwards. `error` is the error with which the log in `dir` failed to open.
///
/// # Errors
/// `error` itself if it does not describe a corrupt segment; [`LogError::Io`].
pub fn truncate_at_damage(disk: &dyn Disk, dir: &Path, error: &LogError) -> Result<(), LogError> {
    let LogError::Damaged { path, offset, .. } = error else {
        return Err(error.clone());
    };
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    let number: Option<u64> = stem.and_then(|stem| stem.parse().ok());
    let number = number.filter(|number| *path == segment_path(dir, *number));
    let number = number.ok_or_else(|| error.clone())?;
    let failed = |error| LogError::io(path, error);
    let header_intact = *offset >= RECORDS_START;
    let names = disk.list(dir).map_err(failed)?;
    let segments = names.iter().filter_map(|name| name.strip_suffix(".seg"));
    let mut later: Vec<u64> = segments.filter_map(|stem| stem.parse().ok()).collect();
    later.retain(|one| *one > number || (*one == number && !header_intact));
    // Remove the newest first, so that the remaining files are always a prefix of the log.
    for one in later.into_iter().rev() {
        remove(disk, &segment_path(dir, one))?;
        remove(disk, &index_path(dir, one))?;
    }
    remove(disk, &index_path(dir, number))?;
    // The removal of the later segments must be durable before the corruption that hides them is erased.
    disk.sync_dir(dir).map_err(failed)?;
    if header_intact {
        let file = disk.open(path, OpenMode::Write).map_err(failed)?;
        let (mut at, end) = (*offset, file.size().map_err(failed)?);
        let zeros = vec![0; ZERO_CHUNK_BYTES];
        while at < end {
            let count = usize::try_from(end - at)
                .map_or(ZERO_CHUNK_BYTES, |left| left.min(ZERO_CHUNK_BYTES));
            file.write_at(&zeros[..count], at).map_err(failed)?;
            at += count as u64;
        }
        file.sync().map_err(failed)?;
    }
    Ok(())
}

fn remove(disk: &dyn Disk, path: &Path) -> Result<(), LogError> {
    match disk.remove(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(LogError::io(path, error)),
        _ => Ok(()),
    }
}
