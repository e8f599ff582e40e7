//! Removes whole directories so that a crash leaves either all of a directory or nothing of it.
//!
//! A directory is first renamed to `<name>.removed`, and that rename is synced. A half-deleted replica would otherwise look like
//! one that has lost its vote or part of its log.

use std::fs;
use std::io;
use std::path::Path;

use super::{Disk, OsDisk};

const REMOVED: &str = "removed";

/// Turns "not found" into success.
///
/// # Errors
/// Any other error of `result`.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Syncs the directory that contains `path`.
///
/// # Errors
/// The error of the file system.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|one| !one.as_os_str().is_empty());
    OsDisk.sync_dir(parent.unwrap_or(Path::new(".")))
}

/// Removes a directory with its contents, if it exists. The removal is durable when this returns.
///
/// # Errors
/// The error of the file system.
pub fn remove(dir: &Path) -> io::Result<()> {
    let removed = dir.with_extension(REMOVED);
    ignore_missing(fs::remove_dir_all(&removed))?;
    ignore_missing(fs::rename(dir, &removed))?;
    ignore_missing(sync_parent(dir))?;
    ignore_missing(fs::remove_dir_all(&removed))
}

/// Deletes what an interrupted [`remove`] has left of `dir` or of its subdirectories.
///
/// # Errors
/// The error of the file system.
pub fn finish_removals(dir: &Path) -> io::Result<()> {
    ignore_missing(fs::remove_dir_all(dir.with_extension(REMOVED)))?;
    ignore_missing(fs::read_dir(dir).and_then(|entries| {
        for entry in entries {
            let path = entry?.path();
            if path.extension().is_some_and(|ending| ending == REMOVED) {
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_removal_can_be_repeated_and_an_interrupted_one_is_finished() {
        let root = tempfile::tempdir().unwrap();
        let sets = root.path().join("sets");
        for name in ["sets/1/pages", "sets/2", "sets/3.removed/a", "sets.removed"] {
            fs::create_dir_all(root.path().join(name)).unwrap();
        }
        remove(&sets.join("1")).unwrap();
        remove(&sets.join("1")).unwrap();
        finish_removals(&sets).unwrap();
        let count = |dir: &Path| fs::read_dir(dir).unwrap().count();
        assert_eq!((count(root.path()), count(&sets)), (1, 1));
        assert!(sets.join("2").exists());
    }
}
