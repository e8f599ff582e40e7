//! Disk space that a node sets aside, so that it can start, deliver and record acknowledgements when its disk is full.
//!
//! The reserve is a file whose blocks are allocated but never written. When a write fails for lack of space, [`ReservedDisk`] shortens the
//! file and repeats the write. The file is given up in steps and only on demand, because another program may be filling the disk. A failed
//! sync is never repeated.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fs4::fs_std::FileExt;
use parking_lot::Mutex;

use super::disk::{Disk, DiskFile, DiskSpace, OpenMode};
use super::disk_os::OsDisk;

/// The name of the file in the data directory.
pub const RESERVE_FILE: &str = "reserve";

/// The space that is released at a time.
const STEP_BYTES: u64 = 1 << 20;
/// The reserve takes at most the disk's size divided by this.
const DISK_SHARE: u64 = 16;

#[derive(Debug, Default)]
struct ReserveSize {
    wanted: u64,
    held: u64,
}

/// The reserve of one data directory.
#[derive(Debug)]
pub struct DiskReserve {
    dir: PathBuf,
    size: Mutex<ReserveSize>,
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

impl DiskReserve {
    /// Finds the reserve that an earlier run has left in `dir`, if any. It does not grow before [`Self::set_size`].
    #[must_use]
    pub fn open(dir: &Path) -> Arc<Self> {
        let file = std::fs::metadata(dir.join(RESERVE_FILE));
        // A copy of the file may have no blocks.
        let held = file.map_or(0, |file| file.len().min(file.blocks() * 512));
        Arc::new(Self {
            dir: dir.to_owned(),
            size: Mutex::new(ReserveSize { wanted: 0, held }),
        })
    }

    /// Sets the size to which [`Self::refill`] extends the reserve. It is less on a small disk.
    pub fn set_size(&self, bytes: u64) {
        let disk = fs4::total_space(&self.dir).unwrap_or(0);
        self.size.lock().wanted = bytes.min(disk / DISK_SHARE);
    }

    /// Returns whether the reserve is smaller than it should be.
    #[must_use]
    pub fn is_short(&self) -> bool {
        let size = self.size.lock();
        size.held < size.wanted
    }

    /// Restores the reserve's full size, if the disk has room for that.
    pub fn refill(&self) {
        let mut size = self.size.lock();
        let missing = size.wanted.saturating_sub(size.held);
        if missing == 0 || OsDisk.space(&self.dir).free < missing + STEP_BYTES {
            return;
        }
        match self.file().and_then(|file| file.allocate(size.wanted)) {
            Ok(()) => size.held = size.wanted,
            // Return what was allocated in part.
            Err(error) if is_out_of_space(&error) => drop(self.shorten(size.held)),
            Err(error) => {
                tracing::warn!(%error, "cannot reserve disk space, so the node stops if its disk fills up");
                size.wanted = 0;
            }
        }
    }

    /// Runs `write`. While it fails for lack of space, releases a part of the reserve and runs it again.
    ///
    /// # Errors
    /// The last error of `write`.
    pub fn write_with<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match write() {
                Err(error) if is_out_of_space(&error) && self.release_step() => {}
                result => return result,
            }
        }
    }

    /// Returns whether there was anything to release.
    fn release_step(&self) -> bool {
        let mut size = self.size.lock();
        let rest = size.held.saturating_sub(STEP_BYTES);
        if size.held == 0 || self.shorten(rest).is_err() {
            return false;
        }
        if size.held >= size.wanted {
            tracing::warn!("the disk is full; the node is using its reserve of disk space");
        }
        size.held = rest;
        true
    }

    fn shorten(&self, bytes: u64) -> io::Result<()> {
        let file = self.file()?;
        file.set_len(bytes)?;
        // Some file systems reuse freed blocks only after their journal is committed.
        file.sync_all()
    }

    fn file(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        options.open(self.dir.join(RESERVE_FILE))
    }
}

/// The operating system's file system, with a reserve for the writes that find it full.
#[derive(Clone, Debug)]
pub struct ReservedDisk(pub Arc<DiskReserve>);

struct ReservedFile {
    file: Arc<dyn DiskFile>,
    reserve: Arc<DiskReserve>,
}

impl DiskFile for ReservedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.reserve
            .write_with(|| self.file.write_at(bytes, offset))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn durable_writes(&self) -> bool {
        self.file.durable_writes()
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }
}

impl Disk for ReservedDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.write_with(|| OsDisk.create_dir(path))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.0.write_with(|| OsDisk.open(path, mode))?;
        let reserve = Arc::clone(&self.0);
        Ok(Arc::new(ReservedFile { file, reserve }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.write_with(|| OsDisk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn shorten(&self, path: &Path, bytes: u64) -> io::Result<u64> {
        OsDisk.shorten(path, bytes)
    }

    fn space(&self, dir: &Path) -> DiskSpace {
        DiskSpace {
            reserved: self.0.size.lock().held,
            ..OsDisk.space(dir)
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        OsDisk.sync_dir(dir)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn reserve_is_released_only_as_far_as_a_write_needs_it() {
        let dir = tempfile::tempdir().unwrap();
        let steps = || {
            let file = std::fs::metadata(dir.path().join(RESERVE_FILE));
            file.unwrap().len() / STEP_BYTES
        };
        let write_that_leaves = |reserve: &DiskReserve, most: Option<u64>| {
            reserve.write_with(|| match Some(steps()) <= most {
                true => Ok(()),
                false => Err(ErrorKind::StorageFull.into()),
            })
        };
        let reserve = DiskReserve::open(dir.path());
        reserve.set_size(4 * STEP_BYTES);
        assert!(reserve.is_short());
        reserve.refill();
        assert_eq!((steps(), reserve.is_short()), (4, false));

        let denied = reserve.write_with::<()>(|| Err(ErrorKind::PermissionDenied.into()));
        assert!(denied.is_err() && steps() == 4);
        write_that_leaves(&reserve, Some(2)).unwrap();
        assert_eq!((steps(), reserve.is_short()), (2, true));

        let restarted = DiskReserve::open(dir.path());
        write_that_leaves(&restarted, Some(1)).unwrap();
        write_that_leaves(&restarted, None).unwrap_err();
        assert_eq!(steps(), 0);
    }
}
