//! A closed log given up on purpose: all of it, or what lies behind a damage.
//!
//! Invariants: a crash in between leaves a log that is refused as before, or less of it; both may be repeated.
//! Not here: whether somebody else has what goes.

use std::io::ErrorKind;
use std::path::Path;

use super::LogError;
use super::disk::{Disk, OpenMode};
use super::page_file::PageFiles;
use super::segment::{index_path, segment_path};
use super::segment_file::START;

/// Zeros written at a time.
const ZEROS: usize = 1 << 20;

/// Removes all files of the log in `dir`, its snapshots and its pages, but not the note `kept`. The log is closed.
///
/// # Errors
/// [`LogError::Io`]; some may be gone then.
pub fn erase(disk: &dyn Disk, dir: &Path, kept: &str) -> Result<(), LogError> {
    for dir in [dir.join(PageFiles::FOLDER), dir.to_owned()] {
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

/// Removes what a damage, as the log in `dir` was refused for, makes useless: the records from there on.
///
/// # Errors
/// `error` itself if it is no damage of a segment; [`LogError::Io`].
pub fn cut(disk: &dyn Disk, dir: &Path, error: &LogError) -> Result<(), LogError> {
    let LogError::Damaged { path, offset, .. } = error else {
        return Err(error.clone());
    };
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    let number: Option<u64> = stem.and_then(|stem| stem.parse().ok());
    let number = number.filter(|number| *path == segment_path(dir, *number));
    let number = number.ok_or_else(|| error.clone())?;
    let failed = |error| LogError::io(path, error);
    let whole = *offset >= START;
    let names = disk.list(dir).map_err(failed)?;
    let segments = names.iter().filter_map(|name| name.strip_suffix(".seg"));
    let mut later: Vec<u64> = segments.filter_map(|stem| stem.parse().ok()).collect();
    later.retain(|one| *one > number || (*one == number && !whole));
    // From the end, so that what is left always is a log without its end.
    for one in later.into_iter().rev() {
        remove(disk, &segment_path(dir, one))?;
        remove(disk, &index_path(dir, one))?;
    }
    remove(disk, &index_path(dir, number))?;
    // The later segments must be gone for good before the damage that makes the log refuse them is erased.
    disk.sync_dir(dir).map_err(failed)?;
    if whole {
        let file = disk.open(path, OpenMode::Write).map_err(failed)?;
        let (mut at, end) = (*offset, file.size().map_err(failed)?);
        let zeros = vec![0; ZEROS];
        while at < end {
            let count = usize::try_from(end - at).map_or(ZEROS, |left| left.min(ZEROS));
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
