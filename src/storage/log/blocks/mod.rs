//! Block files, which hold the messages that have outlived their log segment.
//!
//! A block file is immutable, and covers a range of purged entries. Its name is `<generation>-<first>-<last>.blk`, where the generation
//! tells the files of an [installed](super::install) log from those of the log before it. [`mod@format`] specifies the content.
//!
//! Invariants:
//! - A file holds every message of its range that was live when it was written.
//! - The ranges of files do not overlap. A new file replaces those whose ranges it contains, and opening the log completes that.
//! - A file is durable before it is listed, so the segments of its range may be deleted as soon as it is.
//!
//! Memory holds one range for each file, and the cache. A file is open only while it is being read.

mod cache;
mod format;
mod index;
mod reader;
#[cfg(test)]
mod test;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use self::cache::BlockCache;
pub use self::format::{BLOCK_BYTES, BlockFileBuilder, IndexedRun, StoredRun};
use self::format::{BlockFileHeader, check_file};
pub use self::index::BlockIndex;
pub use self::reader::BlockReader;
use self::reader::collect_payloads;
use super::directory::ignore_missing;
use super::disk::{Disk, DiskFile, OpenMode, read_exact, temp_path, write_atomically};
use super::wal::Log;
use super::{LogError, LogOptions};
use leveret_base::{Position, PositionRun};

/// A summary of one block file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockFileInfo {
    /// The first entry of its range.
    pub first: u64,
    /// The last entry of its range.
    pub last: u64,
    /// The size of the file.
    pub bytes: u64,
}

impl BlockFileInfo {
    fn new(header: BlockFileHeader, file: &[u8]) -> Self {
        Self {
            first: header.first,
            last: header.last,
            bytes: file.len() as u64,
        }
    }

    /// Verifies every checksum of a file's bytes, and describes it.
    #[must_use]
    pub fn of_verified(file: &[u8]) -> Option<Self> {
        Some(Self::new(check_file(file).ok()?, file))
    }

    pub(super) fn path(self, dir: &Path, generation: u64) -> PathBuf {
        dir.join(format!(
            "{generation}-{:020}-{:020}.blk",
            self.first, self.last
        ))
    }
}

/// Returns the generation and the first and last entry in the name of a block file.
pub(super) fn parse_name(name: &str) -> Option<[u64; 3]> {
    let numbers = name
        .strip_suffix(".blk")?
        .split('-')
        .map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()
}

/// The block files of a log.
#[derive(Default)]
pub(super) struct BlockFiles {
    pub generation: u64,
    by_first: BTreeMap<u64, BlockFileInfo>,
}

impl BlockFiles {
    /// Lists the files in `dir`, and removes those that another one has replaced. The directory must have been synced.
    pub fn open(disk: &dyn Disk, dir: &Path) -> Result<Self, LogError> {
        let names = disk.list(dir).map_err(|error| LogError::io(dir, error))?;
        let mut found: Vec<_> = names
            .iter()
            .filter_map(|name| Some((parse_name(name)?, dir.join(name))))
            .collect();
        found.sort_unstable_by_key(|([_, first, last], _)| (*first, Reverse(*last)));
        let mut files = Self::default();
        for ([generation, first, last], path) in found {
            let failed = |error| LogError::io(&path, error);
            let previous = files.by_first.values().next_back();
            match previous {
                Some(previous)
                    if generation != files.generation || (first..last).contains(&previous.last) =>
                {
                    return Err(LogError::Format { path });
                }
                Some(previous) if last <= previous.last => disk.remove(&path).map_err(failed)?,
                _ => {
                    let bytes = disk
                        .open(&path, OpenMode::Read)
                        .and_then(|file| file.size())
                        .map_err(failed)?;
                    files.generation = generation;
                    files
                        .by_first
                        .insert(first, BlockFileInfo { first, last, bytes });
                }
            }
        }
        Ok(files)
    }

    /// Returns the first file that ends at or after entry `index`.
    fn first_from(&self, index: u64) -> Option<BlockFileInfo> {
        let covering = self
            .by_first
            .range(..=index)
            .next_back()
            .filter(|(_, file)| file.last >= index);
        covering
            .or_else(|| self.by_first.range(index..).next())
            .map(|(_, file)| *file)
    }
}

/// The block files of a log, and their cache.
#[derive(Default)]
pub(super) struct BlockStore {
    pub files: Mutex<BlockFiles>,
    cache: Mutex<BlockCache>,
    /// Whether the files need not survive a crash.
    is_transient: AtomicBool,
}

impl BlockStore {
    pub fn resize_cache(&self, bytes: usize) {
        self.cache.lock().resize(bytes);
    }
}

impl Log {
    /// Creates a log in an empty directory that takes block files for any entries, and does not sync them. It must not be opened again.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_for_blocks(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        options: LogOptions,
    ) -> Result<Self, LogError> {
        let (log, _) = Self::open(disk, dir, options)?;
        log.purge(u64::MAX / 2, Bytes::new())?;
        log.shared().blocks.is_transient.store(true, Relaxed);
        Ok(log)
    }

    /// Returns all block files, oldest first.
    #[must_use]
    pub fn block_files(&self) -> Vec<BlockFileInfo> {
        self.shared()
            .blocks
            .files
            .lock()
            .by_first
            .values()
            .copied()
            .collect()
    }

    /// Returns the first block file that ends at or after entry `index`.
    #[must_use]
    pub fn block_file_from(&self, index: u64) -> Option<BlockFileInfo> {
        self.shared().blocks.files.lock().first_from(index)
    }

    /// Returns the block file that covers entry `index`.
    #[must_use]
    pub fn block_file_of(&self, index: u64) -> Option<BlockFileInfo> {
        self.block_file_from(index)
            .filter(|file| file.first <= index)
    }

    /// Returns the size of the segments' records and of the block files.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        let blocks: u64 = self
            .shared()
            .blocks
            .files
            .lock()
            .by_first
            .values()
            .map(|file| file.bytes)
            .sum();
        blocks
            + self
                .segments()
                .iter()
                .map(|segment| segment.bytes)
                .sum::<u64>()
    }

    fn block_file_path(&self, file: BlockFileInfo) -> PathBuf {
        file.path(
            &self.shared().dir,
            self.shared().blocks.files.lock().generation,
        )
    }

    /// Opens the file that covers entry `index`. With `is_missing_damage`, a missing file counts as corrupt.
    fn open_block_file(
        &self,
        index: u64,
        is_missing_damage: bool,
    ) -> Result<(Arc<dyn DiskFile>, PathBuf, BlockFileInfo), LogError> {
        loop {
            let info = self.block_file_of(index).ok_or(LogError::Gone { index })?;
            let path = self.block_file_path(info);
            match self.shared().disk.open(&path, OpenMode::Read) {
                Ok(file) => return Ok((file, path, info)),
                // The file was replaced or deleted after it was looked up.
                Err(_) if self.block_file_of(index) != Some(info) => {}
                Err(error) if is_missing_damage && error.kind() == ErrorKind::NotFound => {
                    return Err(damaged_file(path, info));
                }
                Err(error) => return Err(LogError::io(&path, error)),
            }
        }
    }

    /// Returns a reader of the block file that covers entry `index`. It bypasses the cache. Blocks.
    ///
    /// # Errors
    /// [`LogError::Gone`] if there is no such file; [`LogError::Damaged`], [`LogError::Io`].
    pub fn block_reader(&self, index: u64) -> Result<BlockReader, LogError> {
        let (file, path, info) = self.open_block_file(index, true)?;
        BlockReader::open(file, path, info)
    }

    /// Returns the verified bytes of the block file that covers entry `index`. Blocks.
    ///
    /// # Errors
    /// As [`Self::block_reader`].
    pub fn read_block_file(&self, index: u64) -> Result<Bytes, LogError> {
        let (file, path, info) = self.open_block_file(index, true)?;
        let bytes = file
            .size()
            .and_then(|size| read_exact(&*file, size as usize, 0));
        let bytes = bytes.map_err(|error| LogError::io(&path, error))?;
        match BlockFileInfo::of_verified(&bytes) {
            Some(found) if (found.first, found.last) == (info.first, info.last) => Ok(bytes.into()),
            _ => Err(damaged_file(path, info)),
        }
    }

    /// Returns the cached payload that holds `run`, with a second one if the run continues there. Never touches the disk.
    #[must_use]
    pub fn cached_in_blocks(&self, run: PositionRun) -> Option<(Bytes, Option<Bytes>)> {
        let cache = self.shared().blocks.cache.lock();
        let stored = cache.get(PositionRun::single(run.first))?;
        if stored.run.contains(run) {
            return Some((stored.payload, None));
        }
        let (first, count) = (stored.run.end(), (run.end().0 - stored.run.end().0) as u32);
        Some((
            stored.payload,
            Some(cache.get(PositionRun { first, count })?.payload),
        ))
    }

    /// Returns the payloads that together hold `run`, and caches the rest of their blocks. For a sequential reader, it also caches the
    /// next blocks of the same lane. Blocks.
    ///
    /// # Errors
    /// [`LogError::Gone`] if no block file holds one of the messages; [`LogError::Damaged`], [`LogError::Io`].
    pub fn read_blocks(&self, run: PositionRun) -> Result<Vec<Bytes>, LogError> {
        let (shared, mut reader) = (self.shared(), None);
        collect_payloads(run, |position: Position| {
            if let Some(stored) = shared
                .blocks
                .cache
                .lock()
                .get(PositionRun::single(position))
            {
                return Ok(stored);
            }
            let reader = match &mut reader {
                Some(reader) => reader,
                None => {
                    // The file may come back, and a consumer without acknowledgements drops a corrupt message.
                    let (file, path, info) = self.open_block_file(position.index(), false)?;
                    reader.insert(BlockReader::open(file, path, info)?)
                }
            };
            shared.counters.disk_reads.fetch_add(1, Relaxed);
            let stored = reader.run_at(position)?;
            let id = |reader: &BlockReader, ahead| {
                (
                    reader.info().first,
                    reader.last_block().unwrap_or(0) + ahead,
                )
            };
            let cache = &shared.blocks.cache;
            if cache.lock().is_expected(id(reader, 0)) {
                let bytes = cache.lock().read_ahead_bytes();
                reader.read_ahead(bytes);
            }
            cache.lock().expect(id(reader, 1));
            for block in reader.take_blocks() {
                cache.lock().put(block);
            }
            Ok(stored)
        })
    }

    /// Durably stores the result of a [`BlockFileBuilder`], and deletes the block files whose ranges it contains. Blocks.
    ///
    /// # Errors
    /// [`LogError::SegmentInUse`] if its range is not purged, or includes only a part of another file; [`LogError::DiskFull`],
    /// [`LogError::Io`].
    pub fn add_block_file(&self, bytes: &[u8]) -> Result<BlockFileInfo, LogError> {
        let shared = self.shared();
        let header = BlockFileHeader::decode(bytes).map_err(|_| LogError::Format {
            path: shared.dir.clone(),
        })?;
        let new = BlockFileInfo::new(header, bytes);
        let _guard = shared.maintenance.lock();
        let sync = (!shared.blocks.is_transient.load(Relaxed)).then_some(&*shared.poisoned);
        if sync.is_some() {
            self.sync_barrier()?;
        }
        let mut replaced = self.block_files();
        replaced.retain(|old| old.first <= new.last && old.last >= new.first);
        let is_purged = self.purged().is_some_and(|(purged, _)| new.last <= purged);
        if !is_purged
            || replaced
                .iter()
                .any(|old| old.first < new.first || old.last > new.last)
        {
            return Err(LogError::SegmentInUse { first: new.first });
        }
        self.check_room(new.bytes)?;
        let path = self.block_file_path(new);
        if let Err(error) = write_atomically(&*shared.disk, &path, bytes, sync) {
            drop(shared.disk.remove(&temp_path(&path)));
            return Err(LogError::io(&path, error));
        }
        let mut files = shared.blocks.files.lock();
        for old in &replaced {
            files.by_first.remove(&old.first);
        }
        files.by_first.insert(new.first, new);
        drop(files);
        replaced.retain(|old| (old.first, old.last) != (new.first, new.last));
        replaced
            .into_iter()
            .try_for_each(|old| self.remove_block_file(old))?;
        Ok(new)
    }

    /// Deletes the block file that begins with entry `first`, if there is one. Blocks.
    ///
    /// # Errors
    /// [`LogError::Closed`], [`LogError::Io`].
    pub fn delete_block_file(&self, first: u64) -> Result<(), LogError> {
        let shared = self.shared();
        let _guard = shared.maintenance.lock();
        drop(self.queue().ok_or(LogError::Closed)?);
        let removed = shared.blocks.files.lock().by_first.remove(&first);
        if self.block_file_from(0).is_none() {
            *shared.blocks.cache.lock() = BlockCache::default();
        }
        removed.map_or(Ok(()), |file| self.remove_block_file(file))
    }

    /// The removal need not be durable: a file that returns after a crash is either contained in a newer one, or still valid.
    fn remove_block_file(&self, file: BlockFileInfo) -> Result<(), LogError> {
        let path = self.block_file_path(file);
        ignore_missing(self.shared().disk.remove(&path)).map_err(|error| LogError::io(&path, error))
    }
}

fn damaged_file(path: PathBuf, BlockFileInfo { first, last, .. }: BlockFileInfo) -> LogError {
    let offset = 0;
    LogError::Damaged {
        path,
        offset,
        first,
        last,
    }
}
