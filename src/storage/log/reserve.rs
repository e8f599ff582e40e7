//! Disk space that a node sets aside, so that it can start, deliver and record acknowledgements when its disk is full.
//!
//! The reserve is a file whose blocks are allocated but never written. When a write fails for lack of space, [`ReservedDisk`] shortens the
//! file and repeats the whole write. The file is given up in small steps and only on demand, because another program may be filling the
//! disk. For the same reason, it takes back the space of a deleted file at once.
//!
//! Followers, compactions and snapshot transfers leave a quarter of it to the leaders' logs. The last eighth is kept for the next start.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fs4::FileExt;
use parking_lot::Mutex;

use super::disk::{Disk, DiskFile, DiskSpace, OpenMode};
use super::disk_os::OsDisk;

/// The name of the file in the data directory.
pub const RESERVE_FILE: &str = "reserve";

/// The space that is released first. It doubles while the same write keeps failing.
const STEP_BYTES: u64 = 64 << 10;
/// The free space that a refill leaves to the files that do not use the reserve.
const LEFT_FREE_BYTES: u64 = 1 << 20;
/// The reserve takes at most the disk's size divided by this.
const DISK_SHARE: u64 = 16;

#[derive(Debug, Default)]
struct ReserveSize {
    wanted: u64,
    /// The largest size that the file has had since the start.
    full: u64,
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
    /// Finds the reserve that an earlier run has left in `dir`, if any.
    #[must_use]
    pub fn open(dir: &Path) -> Arc<Self> {
        let file = std::fs::metadata(dir.join(RESERVE_FILE));
        // A copy of the file may have no blocks.
        let held = file.map_or(0, |file| file.len().min(file.blocks() * 512));
        Arc::new(Self {
            dir: dir.to_owned(),
            size: Mutex::new(ReserveSize {
                wanted: 0,
                full: held,
                held,
            }),
        })
    }

    /// Sets the size to which [`Self::refill`] extends the reserve. It is less on a small disk.
    pub fn set_size(&self, bytes: u64) {
        let disk = fs4::total_space(&self.dir).unwrap_or(0);
        self.size.lock().wanted = bytes.min(disk / DISK_SHARE);
    }

    /// Returns whether a part of the reserve has been used, and not yet restored.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        let size = self.size.lock();
        size.held < size.full
    }

    /// Restores what has been used, as far as the disk has room. Extends the reserve to its wanted size only if as much space again stays
    /// free above `free_limit`, so that a new reserve does not raise the disk alarm.
    pub fn refill(&self, free_limit: u64) {
        let mut size = self.size.lock();
        if size.held >= size.wanted.max(size.full) {
            return;
        }
        let free = OsDisk.space(&self.dir).free;
        let missing = size.wanted.saturating_sub(size.held);
        let target = match free.saturating_sub(free_limit) / 2 >= missing {
            true => size.wanted.max(size.full),
            false => size.full,
        };
        let target = target.min(
            size.held
                .saturating_add(free.saturating_sub(LEFT_FREE_BYTES)),
        );
        if target <= size.held {
            return;
        }
        match self.file().and_then(|file| file.allocate(target)) {
            Ok(()) => (size.held, size.full) = (target, size.full.max(target)),
            // Return what was allocated in part.
            Err(error) if is_out_of_space(&error) => drop(self.shorten(size.held)),
            Err(error) => {
                tracing::warn!(%error, "cannot reserve disk space, so the node stops if its disk fills up");
                (size.wanted, size.full) = (0, size.held);
            }
        }
    }

    /// Runs `write`. While it fails for lack of space, releases a part of the reserve and runs it again.
    ///
    /// # Errors
    /// The last error of `write`.
    pub fn write_with<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut step = STEP_BYTES;
        loop {
            match write() {
                Err(error) if is_out_of_space(&error) && self.release(step) => {
                    step = step.saturating_mul(2);
                }
                result => return result,
            }
        }
    }

    /// Releases up to `bytes`, and returns whether there was anything to release.
    fn release(&self, bytes: u64) -> bool {
        let mut size = self.size.lock();
        let rest = size.held.saturating_sub(bytes).max(size.full / 8);
        if rest >= size.held || self.shorten(rest).is_err() {
            return false;
        }
        if size.held == size.full {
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
        OsDisk.remove(path).inspect(|()| self.0.refill(u64::MAX))
    }

    fn shorten(&self, path: &Path, bytes: u64) -> io::Result<u64> {
        let rest = OsDisk.shorten(path, bytes);
        rest.inspect(|_| self.0.refill(u64::MAX))
    }

    fn space(&self, dir: &Path) -> DiskSpace {
        let size = self.0.size.lock();
        DiskSpace {
            reserved: size.held.saturating_sub(size.full / 4),
            releasable: size.held.saturating_sub(size.full / 8),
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
        reserve.set_size(64 * STEP_BYTES);
        reserve.refill(u64::MAX);
        assert!(!dir.path().join(RESERVE_FILE).exists() && !reserve.is_in_use());
        reserve.refill(0);
        assert_eq!((steps(), reserve.is_in_use()), (64, false));

        let denied = reserve.write_with::<()>(|| Err(ErrorKind::PermissionDenied.into()));
        assert!(denied.is_err() && steps() == 64);
        write_that_leaves(&reserve, Some(62)).unwrap();
        assert_eq!((steps(), reserve.is_in_use()), (61, true));
        reserve.refill(u64::MAX);
        assert_eq!((steps(), reserve.is_in_use()), (64, false));
        write_that_leaves(&reserve, None).unwrap_err();
        assert_eq!(steps(), 8);

        let restarted = DiskReserve::open(dir.path());
        write_that_leaves(&restarted, Some(7)).unwrap();
        assert_eq!(steps(), 7);
    }
}
