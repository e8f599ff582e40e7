//! The file operations of the log layer, behind two traits so that tests can inject torn writes, lost writes, corruption and a full disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// For reading and writing through the page cache, created if it is not there.
    Write,
    /// For aligned direct writes, which are durable after a sync. Falls back to `Write` if the file system does not support them. Creates
    /// the file if it is missing.
    DirectUnsynced,
    /// For aligned direct writes that are durable when they return. Falls back to `Write` if the file system does not support them. Creates
    /// the file if it is missing.
    Direct,
}

/// One open file. Offsets and lengths are bytes.
pub trait DiskFile: Send + Sync {
    /// Reads into `buffer` from `offset`, and returns the number of bytes read.
    ///
    /// # Errors
    /// Any I/O error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// Any I/O error. It is then unknown how much was written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes every completed write durable.
    ///
    /// # Errors
    /// Any I/O error. A failed sync must never be retried.
    fn sync(&self) -> io::Result<()>;
    /// Whether a write is durable when it returns, so that no sync is needed.
    fn durable_writes(&self) -> bool;
    /// Returns the size in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn size(&self) -> io::Result<u64>;
}

/// The space that is left on a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The space that any file can take.
    pub free: u64,
    /// The part of a reserve that background work may use once the free space has run out.
    pub reserved: u64,
    /// All that a reserve can still release before the next start.
    pub releasable: u64,
}

/// A file system.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// Durably creates a directory and any missing parents.
    ///
    /// # Errors
    /// Any I/O error.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Opens a file.
    ///
    /// # Errors
    /// Any I/O error.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing any file at `to`. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// Any I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// Any I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Frees the last `bytes` of a file that is about to be removed, and returns the remaining size. The default returns 0, for disks where
    /// removal is cheap.
    ///
    /// # Errors
    /// Any I/O error.
    fn shorten(&self, _path: &Path, _bytes: u64) -> io::Result<u64> {
        Ok(0)
    }
    /// Returns the space that is left for files in `dir`. It is unlimited if the disk cannot tell.
    fn space(&self, _dir: &Path) -> DiskSpace {
        DiskSpace {
            free: u64::MAX,
            reserved: 0,
            releasable: 0,
        }
    }
    /// Returns the sorted names of the files in a directory.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Returns the names of the directories in a directory.
    ///
    /// # Errors
    /// Any I/O error.
    fn list_directories(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = std::fs::read_dir(dir)?.map(|entry| {
            Ok(Some(entry?)
                .filter(|entry| entry.path().is_dir())
                .and_then(|entry| entry.file_name().into_string().ok()))
        });
        names.filter_map(Result::transpose).collect()
    }
    /// Makes creations, renames and removals in a directory durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// Reads exactly `len` bytes.
pub(super) fn read_exact(file: &dyn DiskFile, len: usize, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let read = read_full(file, &mut bytes, offset)?;
    if read < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

/// Reads until `buffer` is full or the file ends.
pub(super) fn read_full(file: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], offset + done as u64)? {
            0 => break,
            read => done += read,
        }
    }
    Ok(done)
}

/// Returns the temporary path at which a file is written before it is renamed to `path`. The suffix is appended to the full name, because
/// files of different kinds share a directory and a number.
pub(super) fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".aside");
    name.into()
}

/// Returns the result of a sync, and sets `poisoned` if it failed, because a failed sync must never be retried.
pub(super) fn or_poison<T>(result: io::Result<T>, poisoned: &AtomicBool) -> io::Result<T> {
    result.inspect_err(|error| poison(poisoned, error))
}

/// Stops all writes to a log. The cause is logged first, because the node may stop as soon as another thread sees the flag.
pub(super) fn poison(poisoned: &AtomicBool, error: &dyn std::fmt::Display) {
    if !poisoned.load(Relaxed) {
        tracing::error!(%error, "cannot write to the log; check the disk");
    }
    poisoned.store(true, Relaxed);
}

/// Writes a temporary file and renames it to `path`. If `sync` is a poison flag, the contents and the name are made durable, and a failed
/// sync sets the flag.
pub(super) fn write_atomically(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    sync: Option<&AtomicBool>,
) -> io::Result<()> {
    let temp_file = temp_path(path);
    match disk.remove(&temp_file) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let file = disk.open(&temp_file, OpenMode::Write)?;
    file.write_at(bytes, 0)?;
    if let Some(poisoned) = sync {
        or_poison(file.sync(), poisoned)?;
    }
    disk.rename(&temp_file, path)?;
    if let Some(poisoned) = sync
        && let Some(dir) = path.parent()
    {
        or_poison(disk.sync_dir(dir), poisoned)?;
    }
    Ok(())
}
