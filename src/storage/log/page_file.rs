//! Queue index pages, stored as `pages/<id>.page` and framed like a snapshot, with magic "LVRTPAG" and version 1.
//!
//! A page is written without a sync, so a snapshot that refers to it must call [`PageFiles::snapshot_prepare`] first. A discarded page is
//! kept until a later snapshot is durable, because the previous snapshot may refer to it. While the disk is full, a new page
//! waits in memory. Only a snapshot that needs it writes it then, from the disk's reserve and without a copy.
//!
//! Each page has an unsynced copy, `<id>.page.copy`. A queue's index cannot be rebuilt from its messages, so a corrupt page
//! is restored from the copy.
//!
//! Pages from a peer or a backup are staged as `<id>.page.staged` and `<id>.page.copy.staged`. They are either committed together, or
//! removed when the directory is next opened.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use super::disk::{Disk, DiskFile, OpenMode, or_poison, write_atomically};
use super::snapshot_file::{add_checksum, read_checked};
use super::{Log, LogError};

const MAGIC: &[u8; 8] = b"LVRTPAG\x01";
/// A disk with less free space counts as full.
const FREE_BYTES_MIN: u64 = 1 << 20;
/// The most pages that are read ahead and not yet used. The oldest is dropped first, and is then in the operating system's cache.
const READ_AHEAD_MAX: usize = 64;

#[derive(Debug, Default)]
struct State {
    /// The pages that will be needed soon, with their bytes once they have been read.
    read_ahead: VecDeque<(u64, Option<Bytes>)>,
    is_reading_ahead: bool,
    unwritten: BTreeMap<u64, Bytes>,
    unsynced: BTreeSet<u64>,
    discarded: BTreeSet<u64>,
    pending_removal: BTreeSet<u64>,
    staged: BTreeSet<u64>,
}

impl State {
    fn in_memory(&self, id: u64) -> Option<Bytes> {
        let read_ahead = || {
            self.read_ahead
                .iter()
                .find(|(page, _)| *page == id)?
                .1
                .clone()
        };
        self.unwritten.get(&id).cloned().or_else(read_ahead)
    }

    /// Returns the next page to read ahead, or notes that the reader has finished.
    fn next_to_read_ahead(&mut self) -> Option<u64> {
        let next = self.read_ahead.iter().find(|(_, bytes)| bytes.is_none());
        self.is_reading_ahead = next.is_some();
        Some(next?.0)
    }
}

/// The page files of one broker set. Each ID is written only once.
#[derive(Debug)]
pub struct PageFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    state: Mutex<State>,
    poisoned: Mutex<Arc<AtomicBool>>,
}

impl PageFiles {
    /// The name of the page directory, inside the log's directory.
    pub const DIRECTORY: &str = "pages";

    /// Returns a handle to the pages in `dir`, without any I/O. New pages stay in memory unless the directory exists.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self {
            disk,
            dir,
            state: Mutex::default(),
            poisoned: Mutex::default(),
        }
    }

    /// Opens the pages in `dir`, and removes any staged ones.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self, LogError> {
        disk.create_dir(&dir)
            .map_err(|error| LogError::io(&dir, error))?;
        let files = Self::new(disk, dir);
        let failed = |error| LogError::io(&files.dir, error);
        for name in files.disk.list(&files.dir).map_err(failed)? {
            if name.ends_with(".staged") {
                let path = files.dir.join(&name);
                let removed = files.disk.remove(&path);
                removed.map_err(|error| LogError::io(&path, error))?;
            }
        }
        Ok(files)
    }

    /// Shares the poison flag with `log`, so that a failed sync in either stops writes to both.
    pub fn bind(&self, log: &Log) {
        let mut poisoned = self.poisoned.lock();
        let log_poisoned = Arc::clone(&log.shared().poisoned);
        // A page sync may already have failed.
        log_poisoned.fetch_or(poisoned.load(Relaxed), Relaxed);
        *poisoned = log_poisoned;
    }

    /// Returns the poison flag, or an error if it is already set.
    fn check_not_poisoned(&self) -> Result<Arc<AtomicBool>, LogError> {
        let poisoned = Arc::clone(&self.poisoned.lock());
        if poisoned.load(Relaxed) {
            return Err(LogError::Poisoned);
        }
        Ok(poisoned)
    }

    /// Removes all pages except `ids`. Used after a restart to delete pages that the restored state does not refer to.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn retain(&self, ids: &BTreeSet<u64>) -> Result<(), LogError> {
        let failed = |error| LogError::io(&self.dir, error);
        for name in self.disk.list(&self.dir).map_err(failed)? {
            let stem = name.strip_suffix(".copy").unwrap_or(&name);
            let id = stem
                .strip_suffix(".page")
                .and_then(|stem| stem.parse().ok());
            let kept = id.is_some_and(|id: u64| ids.contains(&id));
            if !kept && (id.is_some() || name.ends_with(".aside")) {
                let path = self.dir.join(&name);
                let removed = self.disk.remove(&path);
                removed.map_err(|error| LogError::io(&path, error))?;
            }
        }
        let mut state = self.state.lock();
        state.read_ahead.clear();
        state.unwritten.retain(|id, _| ids.contains(id));
        state.unsynced.retain(|id| ids.contains(id));
        state.discarded.retain(|id| ids.contains(id));
        state.pending_removal.retain(|id| ids.contains(id));
        Ok(())
    }

    /// Returns the disk and the directory of the pages.
    #[must_use]
    pub fn location(&self) -> (&dyn Disk, &Path) {
        (&*self.disk, &self.dir)
    }

    /// Creates a file without a name, whose space is freed when it is dropped.
    ///
    /// # Errors
    /// The disk has less than twice these `bytes` free, or any I/O error.
    pub fn scratch_file(&self, bytes: u64) -> std::io::Result<Arc<dyn DiskFile>> {
        if self.disk.space(&self.dir).free < 2 * bytes {
            return Err(ErrorKind::StorageFull.into());
        }
        // The lock keeps the name from being used twice. After a crash, the file is removed like a staged page.
        let (_state, path) = (self.state.lock(), self.dir.join("scratch.staged"));
        let file = self.disk.open(&path, OpenMode::Write)?;
        self.disk.remove(&path).map(|()| file)
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:020}.page"))
    }

    /// Stores a page; durable after the next [`PageFiles::snapshot_prepare`].
    pub fn write(&self, id: u64, bytes: &[u8]) {
        let written = match self.has_room() {
            true => self.write_files(id, bytes),
            false => Err(LogError::DiskFull {
                path: self.path(id),
            }),
        };
        let mut state = self.state.lock();
        if let Err(error) = written {
            if state.unwritten.is_empty() {
                tracing::warn!(%error, "cannot write index pages yet; keeping them in memory");
            }
            state.unwritten.insert(id, Bytes::copy_from_slice(bytes));
        }
        state.discarded.remove(&id);
        state.pending_removal.remove(&id);
    }

    /// Returns the size of the pages that wait in memory, and that the next snapshot must write.
    #[must_use]
    pub fn unwritten_bytes(&self) -> u64 {
        let state = self.state.lock();
        let needed = state
            .unwritten
            .iter()
            .filter(|(id, _)| !state.discarded.contains(id) && !state.pending_removal.contains(id));
        needed.map(|(_, bytes)| bytes.len() as u64).sum()
    }

    fn has_room(&self) -> bool {
        self.disk.space(&self.dir).free >= FREE_BYTES_MIN
    }

    fn write_files(&self, id: u64, bytes: &[u8]) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        let path = self.path(id);
        let sealed = add_checksum(MAGIC, bytes);
        write_atomically(&*self.disk, &path, &sealed, None)
            .map_err(|error| LogError::io(&path, error))?;
        if self.has_room() {
            self.write_unsynced(&self.copy_path(id), &sealed)?;
        }
        let mut state = self.state.lock();
        state.unsynced.insert(id);
        state.unwritten.remove(&id);
        Ok(())
    }

    fn write_unsynced(&self, path: &Path, bytes: &[u8]) -> Result<(), LogError> {
        let opened = self.disk.open(path, OpenMode::Write);
        opened
            .and_then(|file| file.write_at(bytes, 0))
            .map_err(|error| LogError::io(path, error))
    }

    fn copy_path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:020}.page.copy"))
    }

    fn staged_path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:020}.page.staged"))
    }

    fn staged_copy_path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:020}.page.copy.staged"))
    }

    /// Stages a page from a peer. It is neither readable nor durable until [`PageFiles::commit_staged`].
    ///
    /// # Errors
    /// [`LogError::Io`], [`LogError::DiskFull`], [`LogError::Poisoned`].
    pub fn stage(&self, id: u64, bytes: &[u8]) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        self.state.lock().staged.insert(id);
        let sealed = add_checksum(MAGIC, bytes);
        self.write_unsynced(&self.staged_path(id), &sealed)?;
        self.write_unsynced(&self.staged_copy_path(id), &sealed)
    }

    /// Durably renames the staged pages to their final names. An existing page with the same ID has the same bytes.
    ///
    /// # Errors
    /// [`LogError::Io`], [`LogError::Poisoned`]. Some pages may already have been renamed.
    pub fn commit_staged(&self) -> Result<(), LogError> {
        let poisoned = self.check_not_poisoned()?;
        let ids = self.state.lock().staged.clone();
        for id in &ids {
            let path = self.staged_path(*id);
            let failed = |error| LogError::io(&path, error);
            let file = self.disk.open(&path, OpenMode::Read).map_err(failed)?;
            or_poison(file.sync(), &poisoned).map_err(failed)?;
            self.disk.rename(&path, &self.path(*id)).map_err(failed)?;
            let copy = self.staged_copy_path(*id);
            let renamed = self.disk.rename(&copy, &self.copy_path(*id));
            renamed.map_err(|error| LogError::io(&copy, error))?;
            let mut state = self.state.lock();
            state.staged.remove(id);
            state.discarded.remove(id);
            state.pending_removal.remove(id);
        }
        or_poison(self.disk.sync_dir(&self.dir), &poisoned)
            .map_err(|error| LogError::io(&self.dir, error))
    }

    /// Removes the staged pages after an interrupted transfer.
    ///
    /// # Errors
    /// [`LogError::Io`]. Remaining files are removed when the directory is next opened.
    pub fn discard_staged(&self) -> Result<(), LogError> {
        let ids = std::mem::take(&mut self.state.lock().staged);
        let paths = |id| [self.staged_path(id), self.staged_copy_path(id)];
        for path in ids.into_iter().flat_map(paths) {
            match self.disk.remove(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(LogError::io(&path, error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads a page, and restores it from its copy if it is corrupt.
    ///
    /// # Errors
    /// The page's [`LogError::Damaged`] or [`LogError::Io`], if the copy is unreadable too.
    pub fn read(&self, id: u64) -> Result<Bytes, LogError> {
        if let Some(bytes) = self.state.lock().in_memory(id) {
            return Ok(bytes);
        }
        let path = self.path(id);
        let error = match read_checked(&*self.disk, &path, MAGIC) {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        let Ok(bytes) = read_checked(&*self.disk, &self.copy_path(id), MAGIC) else {
            return Err(error);
        };
        tracing::warn!(%error, "an index page is damaged; restoring it from its copy");
        // If the disk is full, the next read tries again.
        if write_atomically(&*self.disk, &path, &add_checksum(MAGIC, &bytes), None).is_ok() {
            self.state.lock().unsynced.insert(id);
        }
        Ok(bytes)
    }

    /// Marks a page as unused. Its file is deleted after the next snapshot.
    pub fn discard(&self, id: u64) {
        let mut state = self.state.lock();
        state.discarded.insert(id);
        state.read_ahead.retain(|(page, _)| *page != id);
    }

    /// Notes that a page will be needed soon. Returns whether the caller must have [`Self::read_ahead`] called on another thread.
    #[must_use]
    pub fn announce_read(&self, id: u64) -> bool {
        let mut state = self.state.lock();
        if state.read_ahead.iter().any(|(page, _)| *page == id) {
            return false;
        }
        if state.read_ahead.len() >= READ_AHEAD_MAX {
            state.read_ahead.pop_front();
        }
        state.read_ahead.push_back((id, None));
        !std::mem::replace(&mut state.is_reading_ahead, true)
    }

    /// Reads the announced pages into memory. An unreadable one is left to [`Self::read`]. Blocks.
    pub fn read_ahead(&self) {
        let next = || self.state.lock().next_to_read_ahead();
        while let Some(id) = next() {
            let bytes = read_checked(&*self.disk, &self.path(id), MAGIC).ok();
            let pages = &mut self.state.lock().read_ahead;
            match pages.iter().position(|(page, _)| *page == id) {
                Some(at) if bytes.is_some() => pages[at].1 = bytes,
                Some(at) => drop(pages.remove(at)),
                None => {}
            }
        }
    }

    /// Records that a snapshot was just taken. It does not refer to the pages discarded so far.
    pub fn snapshot_begin(&self) {
        let mut state = self.state.lock();
        let discarded = std::mem::take(&mut state.discarded);
        state.pending_removal.extend(discarded);
    }

    /// Makes all pages durable for the most recent snapshot.
    ///
    /// # Errors
    /// [`LogError::Io`], [`LogError::DiskFull`], [`LogError::Poisoned`]. No snapshot that refers to these pages may then be published.
    pub fn snapshot_prepare(&self) -> Result<(), LogError> {
        let poisoned = self.check_not_poisoned()?;
        let unwritten = self.state.lock().unwritten.clone();
        for (id, bytes) in unwritten {
            if !self.state.lock().pending_removal.contains(&id) {
                self.write_files(id, &bytes)?;
            }
        }
        let unsynced: Vec<u64> = {
            let mut state = self.state.lock();
            let unsynced = std::mem::take(&mut state.unsynced);
            unsynced
                .difference(&state.pending_removal)
                .copied()
                .collect()
        };
        let synced = self.sync_all(&unsynced, &poisoned);
        if synced.is_err() {
            self.state.lock().unsynced.extend(unsynced);
        }
        synced
    }

    fn sync_all(&self, ids: &[u64], poisoned: &AtomicBool) -> Result<(), LogError> {
        for id in ids {
            let path = self.path(*id);
            let failed = |error| LogError::io(&path, error);
            let file = self.disk.open(&path, OpenMode::Read).map_err(failed)?;
            or_poison(file.sync(), poisoned).map_err(failed)?;
        }
        or_poison(self.disk.sync_dir(&self.dir), poisoned)
            .map_err(|error| LogError::io(&self.dir, error))
    }

    /// Removes the pages that were discarded before the snapshot began. Call it once the snapshot is durable.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn snapshot_done(&self) -> Result<(), LogError> {
        loop {
            let Some(id) = self.state.lock().pending_removal.first().copied() else {
                return Ok(());
            };
            self.remove(id)?;
        }
    }

    /// Deletes a page to which no snapshot refers.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn remove(&self, id: u64) -> Result<(), LogError> {
        for path in [self.path(id), self.copy_path(id)] {
            match self.disk.remove(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(LogError::io(&path, error));
                }
                _ => {}
            }
        }
        let mut state = self.state.lock();
        state.pending_removal.remove(&id);
        state.unsynced.remove(&id);
        state.unwritten.remove(&id);
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::super::LogOptions;
    use super::super::faulty_disk::FaultyDisk;
    use super::*;

    #[test]
    fn page_that_was_read_ahead_needs_no_disk() {
        let disk = Arc::new(FaultyDisk::new(1));
        let files = PageFiles::open(disk, "/pages".into()).unwrap();
        let last = READ_AHEAD_MAX as u64;
        for id in 0..=last {
            files.write(id, b"page");
            assert_eq!(files.announce_read(id), id == 0, "one reader suffices");
        }
        files.read_ahead();
        (0..=last).for_each(|id| files.remove(id).unwrap());
        assert!(files.read(0).is_err() && files.read(1).is_ok() && files.read(last).is_ok());
        assert!(files.announce_read(0));
    }

    #[test]
    fn a_failed_page_sync_poisons_the_log_before_and_after_the_page_files_are_bound_to_it() {
        for bound_first in [true, false] {
            let disk = FaultyDisk::new(3);
            let shared: Arc<dyn Disk> = Arc::new(disk.clone());
            let pages = PageFiles::open(Arc::clone(&shared), "/pages".into()).unwrap();
            let (log, _) = Log::open(shared, "/log", LogOptions::default()).unwrap();
            if bound_first {
                pages.bind(&log);
            }
            pages.write(1, b"page");
            disk.fail_syncs_after(0);
            assert!(pages.snapshot_prepare().is_err());
            assert_eq!(log.poisoned(), bound_first);
            pages.bind(&log);
            assert!(log.poisoned());
            assert!(matches!(pages.snapshot_prepare(), Err(LogError::Poisoned)));
        }
    }

    #[test]
    fn page_waits_in_memory_while_the_disk_is_full() {
        let disk = FaultyDisk::new(3);
        let open = || PageFiles::open(Arc::new(disk.clone()), "/pages".into()).unwrap();
        let pages = open();
        disk.leave_free(0);
        pages.write(1, b"page");
        assert_eq!(pages.read(1).unwrap(), b"page"[..]);
        pages.snapshot_begin();
        assert!(pages.snapshot_prepare().is_err());
        disk.clear_faults();
        pages.snapshot_prepare().unwrap();
        assert_eq!(open().read(1).unwrap(), b"page"[..]);
    }

    #[test]
    fn staged_page_gets_a_copy_when_committed_and_leaves_no_file_when_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let pages = PageFiles::open(Arc::new(super::super::OsDisk), dir.path().into()).unwrap();
        pages.stage(7, b"the runs of a queue").unwrap();
        assert!(pages.read(7).is_err());
        pages.discard_staged().unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        pages.stage(7, b"the runs of a queue").unwrap();
        pages.commit_staged().unwrap();
        std::fs::write(pages.path(7), b"nothing").unwrap();
        assert_eq!(pages.read(7).unwrap(), b"the runs of a queue"[..]);
    }

    #[test]
    fn corrupt_page_is_restored_from_its_copy() {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(super::super::OsDisk);
        let pages = PageFiles::open(disk, dir.path().into()).unwrap();
        pages.write(7, b"the runs of a queue");
        let (path, copy) = (pages.path(7), pages.copy_path(7));
        let intact = std::fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut bad = intact.clone();
            bad[at] ^= 1;
            std::fs::write(&path, &bad).unwrap();
            assert_eq!(
                pages.read(7).unwrap(),
                b"the runs of a queue"[..],
                "byte {at}"
            );
            assert_eq!(std::fs::read(&path).unwrap(), intact);
        }
        std::fs::write(&path, b"nothing").unwrap();
        std::fs::write(&copy, b"nothing").unwrap();
        assert!(matches!(pages.read(7), Err(LogError::Damaged { .. })));
        pages.snapshot_begin();
        pages.retain(&BTreeSet::new()).unwrap();
        assert!(!path.exists() && !copy.exists());
    }
}
