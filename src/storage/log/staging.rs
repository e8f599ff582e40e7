//! Stages a peer's records and block files beside the log, until [`Log::install`] adds them to it.
//!
//! The files are compacted segments and block files whose names end in `.staged`. They replace the log's entries from
//! [`StagedLog::kept_end`] on. The first segment begins with that entry, so that recovery truncates the older segments there.
//!
//! A checkpoint lets an interrupted transfer continue. Its file, `progress.staged`, is framed like a snapshot, with magic "LVRTPRG" and
//! version 1. Staged files that it does not count are removed after an interruption.
//!
//! Only one transfer runs at a time. It uses one write buffer, and four bytes per index of the segment being written.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::LogError;
use super::appender::Appender;
use super::blocks::{BlockFileInfo, parse_name};
use super::directory::ignore_missing;
use super::disk::{Disk, DiskFile, OpenMode, or_poison, read_exact, write_atomically};
use super::record::{HEADER_SIZE, META_SIZE_MAX, Record, RecordHeader, RecordKind};
use super::segment::{index_path, segment_path};
use super::segment_file::{GONE, IndexHeader, RECORDS_START, SegmentHeader};
use super::snapshot_file::{add_checksum, read_checked};
use super::wal::{Log, LogShared};
use leveret_base::coding::Stored;
use leveret_base::fields;

const MAGIC: &[u8; 8] = b"LVRTPRG\x01";
/// Releases before 0.5.0 remove every file with the suffix, so the checkpoint never outlives the files that it counts.
pub(super) const CHECKPOINT_FILE: &str = "progress.staged";
pub(super) const SUFFIX: &str = ".staged";
/// Maximum number of indexes that one staged segment spans, which bounds its offset table.
const RANGE_MAX: u64 = 1 << 20;
/// The bytes that are staged between two checks of the free space.
const ROOM_CHECK_BYTES: u64 = 1 << 20;
/// Segment numbers reserved for the current log to use while the staged segments are written.
const NUMBERS_AHEAD: u64 = 4096;

pub(super) fn staged_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(SUFFIX);
    name.into()
}

/// Writes and syncs the staged form of the file at `path`.
pub(super) fn write_staged(shared: &LogShared, path: &Path, bytes: &[u8]) -> Result<(), LogError> {
    let path = staged_path(path);
    let written = shared.disk.open(&path, OpenMode::Write).and_then(|file| {
        file.write_at(bytes, 0)?;
        or_poison(file.sync(), &shared.poisoned)
    });
    written.map_err(|error| LogError::io(&path, error))
}

/// The durable part of an interrupted transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// See [`StagedLog::kept_end`].
    pub kept_end: u64,
    /// The entry with which the transfer continues.
    pub next: u64,
    /// The term and the index of the last entry of the newest snapshot that the staged messages were selected for.
    pub snapshot: (u64, u64),
    base: u64,
    segments: u64,
    block_files: u64,
}

fields!(Checkpoint {
    kept_end,
    next,
    snapshot,
    base,
    segments,
    block_files
});

impl Checkpoint {
    /// An unreadable checkpoint counts as none, because the transfer can begin again.
    fn read(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        Self::from_bytes(&read_checked(disk, &dir.join(CHECKPOINT_FILE), MAGIC).ok()?).ok()
    }

    /// Returns whether the staged file with this name was complete at the checkpoint.
    fn counts(&self, name: &str) -> bool {
        let number = name
            .strip_suffix(".seg")
            .or_else(|| name.strip_suffix(".idx"));
        match number.and_then(|number| number.parse::<u64>().ok()) {
            Some(number) => (self.base..self.base + self.segments).contains(&number),
            None => parse_name(name).is_some_and(|[.., last]| last < self.next),
        }
    }
}

/// A segment being written.
struct StagedSegment {
    head: SegmentHeader,
    nonce: u32,
    offsets: Vec<u32>,
    file: Arc<dyn DiskFile>,
    out: Appender,
}

/// The part of a peer's log that has been received, in ascending index order. Dropping it before [`Log::install`] removes the files that
/// were added after the last checkpoint.
pub struct StagedLog {
    log: Log,
    kept_end: u64,
    /// The number of the first segment, and the generation of the block files.
    pub(super) base: u64,
    open: Option<StagedSegment>,
    pub(super) sealed: Vec<IndexHeader>,
    block_files: u64,
    next: u64,
    /// The entry after the range of the last block file.
    next_in_blocks: u64,
    /// The bytes that may be added before the free space is checked again.
    room: u64,
    bytes_since_checkpoint: u64,
    /// The installation was passed to the writer. From then on, `install.commit` decides whether the staged files are kept.
    pub(super) submitted: bool,
}

impl StagedLog {
    /// Returns the first entry that the transfer replaces. It keeps the earlier ones.
    #[must_use]
    pub fn kept_end(&self) -> u64 {
        self.kept_end
    }

    /// Returns the entry after the last record or block file.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.next.max(self.next_in_blocks)
    }

    /// Returns the size of what has been added since the last checkpoint.
    #[must_use]
    pub fn bytes_since_checkpoint(&self) -> u64 {
        self.bytes_since_checkpoint
    }

    /// Makes the staged files durable, so that [`Log::resume_install`] can continue with entry [`Self::next`]. The caller must have added
    /// everything before that entry. Blocks.
    ///
    /// # Errors
    /// [`LogError::DiskFull`], [`LogError::Io`].
    pub fn save_checkpoint(&mut self, snapshot: (u64, u64)) -> Result<(), LogError> {
        if std::mem::take(&mut self.bytes_since_checkpoint) == 0 {
            return Ok(());
        }
        self.seal()?;
        let checkpoint = Checkpoint {
            kept_end: self.kept_end,
            next: self.next(),
            snapshot,
            base: self.base,
            segments: self.sealed.len() as u64,
            block_files: self.block_files,
        };
        let (shared, bytes) = (
            self.log.shared(),
            add_checksum(MAGIC, &checkpoint.to_bytes()),
        );
        let path = shared.dir.join(CHECKPOINT_FILE);
        or_poison(shared.disk.sync_dir(&shared.dir), &shared.poisoned)
            .and_then(|()| write_atomically(&*shared.disk, &path, &bytes, Some(&shared.poisoned)))
            .map_err(|error| LogError::io(&path, error))
    }

    /// Adds a record. Durable with [`Log::install`]. Blocks.
    ///
    /// # Errors
    /// [`LogError::NotContiguous`] if it does not come after the last one; [`LogError::TooLarge`]; [`LogError::DiskFull`],
    /// [`LogError::Io`].
    pub fn push(&mut self, record: &Record) -> Result<(), LogError> {
        let index = record.index;
        if index < self.next {
            return Err(LogError::NotContiguous {
                index,
                expected: self.next,
            });
        }
        if record.meta.len() > META_SIZE_MAX || u32::try_from(record.payload.len()).is_err() {
            return Err(LogError::TooLarge { index });
        }
        let size = (HEADER_SIZE + record.meta.len() + record.payload.len()) as u64;
        if self.room < size {
            self.log.check_room(size + ROOM_CHECK_BYTES)?;
            self.room = size + ROOM_CHECK_BYTES;
        }
        self.room -= size;
        let limit = self.log.shared().options.segment_size_bytes;
        let full = |open: &StagedSegment| {
            let is_too_large = open.out.end() + size > limit && index > open.head.first;
            is_too_large || index - open.head.first >= RANGE_MAX
        };
        if self.open.as_ref().is_some_and(full) {
            self.seal()?;
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.begin(index)?,
        };
        let put = open.put(record);
        let number = open.head.number;
        self.open = Some(open);
        put.map_err(|error| LogError::io(&self.path(number), error))?;
        self.next = index + 1;
        self.bytes_since_checkpoint += size;
        Ok(())
    }

    /// Adds a whole block file. Blocks.
    ///
    /// # Errors
    /// [`LogError::Format`] if it is corrupt; [`LogError::NotContiguous`] if it does not come after the last one; [`LogError::DiskFull`],
    /// [`LogError::Io`].
    pub fn push_block_file(&mut self, bytes: &[u8]) -> Result<(), LogError> {
        let shared = self.log.shared();
        let info = BlockFileInfo::of_verified(bytes).ok_or_else(|| LogError::Format {
            path: shared.dir.clone(),
        })?;
        let (index, expected) = (info.first, self.next_in_blocks);
        if index < expected {
            return Err(LogError::NotContiguous { index, expected });
        }
        self.log.check_room(info.bytes)?;
        write_staged(shared, &info.path(&shared.dir, self.base), bytes)?;
        self.next_in_blocks = info.last.saturating_add(1);
        self.block_files += 1;
        self.bytes_since_checkpoint += info.bytes;
        Ok(())
    }

    fn path(&self, number: u64) -> PathBuf {
        staged_path(&segment_path(&self.log.shared().dir, number))
    }

    fn begin(&self, first: u64) -> Result<StagedSegment, LogError> {
        let number = self.base + self.sealed.len() as u64;
        let head = SegmentHeader {
            number,
            salt: rand::random(),
            compacted: true,
            previous_end: self.sealed.last().map_or(RECORDS_START, |last| last.end),
            first,
            count: 0,
            end: 0,
        };
        let path = self.path(number);
        let failed = |error| LogError::io(&path, error);
        let disk = &self.log.shared().disk;
        let file = disk.open(&path, OpenMode::Write).map_err(failed)?;
        let nonce = rand::random();
        Ok(StagedSegment {
            head,
            nonce,
            offsets: Vec::new(),
            out: Appender::begin(Arc::clone(&file), &head, nonce).map_err(failed)?,
            file,
        })
    }

    /// Makes the open segment durable.
    pub(super) fn seal(&mut self) -> Result<(), LogError> {
        let Some(mut open) = self.open.take() else {
            return Ok(());
        };
        let shared = self.log.shared();
        let path = self.path(open.head.number);
        let failed = |error| LogError::io(&path, error);
        or_poison(open.finish(), &shared.poisoned).map_err(failed)?;
        let head = index_header(&open.head);
        // The index file is not synced, because it can be rebuilt.
        let index_file = staged_path(&index_path(&shared.dir, head.number));
        let file = shared.disk.open(&index_file, OpenMode::Write);
        file.and_then(|file| file.write_at(&head.encode(&open.offsets), 0))
            .map_err(|error| LogError::io(&index_file, error))?;
        self.sealed.push(head);
        Ok(())
    }
}

impl StagedSegment {
    fn put(&mut self, record: &Record) -> std::io::Result<()> {
        let at = u32::try_from(self.out.end()).map_err(std::io::Error::other)?;
        let (index, salt) = (record.index, self.head.salt);
        let (meta, payload) = (&record.meta, &record.payload);
        let header =
            RecordHeader::encode(RecordKind::Entry, index, meta, payload, self.nonce, salt);
        for part in [&header[..], meta, payload] {
            self.out.put(part)?;
        }
        // The range of a segment is bounded by `RANGE_MAX`.
        self.offsets
            .resize((index - self.head.first) as usize, GONE);
        self.offsets.push(at);
        Ok(())
    }

    fn finish(&mut self) -> std::io::Result<()> {
        self.out.commit()?;
        self.head.end = self.out.end();
        self.head.count = self.offsets.len() as u64;
        self.file.write_at(&self.head.encode(), 0)?;
        self.file.sync()
    }
}

impl Drop for StagedLog {
    fn drop(&mut self) {
        let shared = self.log.shared();
        if !self.submitted
            && let Err(error) = remove_uncounted(&*shared.disk, &shared.dir)
        {
            tracing::warn!(dir = %shared.dir.display(), %error, "cannot delete the files of an interrupted snapshot transfer");
        }
        *self.log.staging().lock() = None;
    }
}

impl Log {
    /// Starts staging a peer's entries from `kept_end` on, and discards those of an earlier transfer. Blocks.
    ///
    /// # Errors
    /// [`LogError::Installing`] if another installation is in progress; [`LogError::SegmentInUse`] if the log has purged entry `kept_end`;
    /// [`LogError::Poisoned`]; [`LogError::Io`].
    pub fn begin_install(&self, kept_end: u64) -> Result<StagedLog, LogError> {
        let (mut staged, shared) = (self.claim_staging(kept_end)?, self.shared());
        remove_checkpoint(shared)?;
        remove_uncounted(&*shared.disk, &shared.dir)?;
        if kept_end > 0 {
            let mut first = staged.begin(kept_end)?;
            first.offsets.push(GONE);
            staged.open = Some(first);
        }
        Ok(staged)
    }

    /// Continues the transfer that has reached `checkpoint`. Blocks.
    ///
    /// # Errors
    /// As [`Self::begin_install`]; [`LogError::Format`] if the staged files have changed since.
    pub fn resume_install(&self, checkpoint: Checkpoint) -> Result<StagedLog, LogError> {
        let (mut staged, shared) = (self.claim_staging(checkpoint.kept_end)?, self.shared());
        let changed = || LogError::Format {
            path: shared.dir.join(CHECKPOINT_FILE),
        };
        remove_uncounted(&*shared.disk, &shared.dir)?;
        let found = self.read_staged().filter(|(found, _)| *found == checkpoint);
        (_, staged.sealed) = found.ok_or_else(changed)?;
        (staged.base, staged.block_files) = (checkpoint.base, checkpoint.block_files);
        (staged.next, staged.next_in_blocks) = (checkpoint.next, checkpoint.next);
        Ok(staged)
    }

    /// Returns the last checkpoint, if a transfer can continue from it. Blocks.
    #[must_use]
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        Some(self.read_staged()?.0)
    }

    /// Deletes the files of an interrupted transfer, unless it can continue and `is_needed` accepts its checkpoint. Blocks.
    ///
    /// # Errors
    /// [`LogError::Poisoned`], [`LogError::Io`].
    pub fn discard_staged_unless(
        &self,
        is_needed: impl FnOnce(Checkpoint) -> bool,
    ) -> Result<(), LogError> {
        let shared = self.shared();
        if Checkpoint::read(&*shared.disk, &shared.dir).is_none()
            || self.checkpoint().is_some_and(is_needed)
        {
            return Ok(());
        }
        match self.begin_install(0) {
            Ok(_) | Err(LogError::Installing) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the [`StagedLog::kept_end`] of the transfer that is running. The files with later entries must not be rewritten.
    #[must_use]
    pub fn staged_from(&self) -> Option<u64> {
        *self.staging().lock()
    }

    fn claim_staging(&self, kept_end: u64) -> Result<StagedLog, LogError> {
        if self.poisoned() {
            return Err(LogError::Poisoned);
        }
        let mut staging = self.staging().lock();
        if staging.is_some() {
            return Err(LogError::Installing);
        }
        if !self.can_keep(kept_end) {
            return Err(LogError::SegmentInUse { first: kept_end });
        }
        *staging = Some(kept_end);
        drop(staging);
        let number = self.shared().segments.lock().active.number;
        let generation = self.shared().blocks.files.lock().generation;
        Ok(StagedLog {
            log: self.clone(),
            kept_end,
            base: (number + NUMBERS_AHEAD).max(generation + 1),
            open: None,
            sealed: Vec::new(),
            block_files: 0,
            next: kept_end,
            next_in_blocks: kept_end,
            room: 0,
            bytes_since_checkpoint: 0,
            submitted: false,
        })
    }

    /// Returns whether the log can be truncated before entry `kept_end`. Purged entries may have moved to files that cannot.
    fn can_keep(&self, kept_end: u64) -> bool {
        let unpurged = self.purged().map_or(0, |(purged, _)| purged + 1);
        let end = self.last_index().map_or(unpurged, |last| last + 1);
        kept_end == 0 || (unpurged..=end).contains(&kept_end)
    }

    /// Returns the checkpoint and its segments, if all its files exist and still fit the log.
    fn read_staged(&self) -> Option<(Checkpoint, Vec<IndexHeader>)> {
        let (shared, disk) = (self.shared(), &*self.shared().disk);
        let checkpoint = Checkpoint::read(disk, &shared.dir)?;
        let read_header = |number| {
            let path = staged_path(&segment_path(&shared.dir, number));
            let file = disk.open(&path, OpenMode::Read).ok()?;
            let head = SegmentHeader::decode(&read_exact(&*file, RECORDS_START as usize, 0).ok()?)?;
            Some(index_header(&head))
        };
        let numbers = checkpoint.base..checkpoint.base + checkpoint.segments;
        let sealed = numbers.map(read_header).collect::<Option<_>>()?;
        let names = staged_names(disk, &shared.dir).ok()?;
        let block_files = names
            .iter()
            .filter(|name| parse_name(name).is_some() && checkpoint.counts(name));
        let number = shared.segments.lock().active.number;
        let fits =
            number + NUMBERS_AHEAD / 2 < checkpoint.base && self.can_keep(checkpoint.kept_end);
        (fits && block_files.count() as u64 == checkpoint.block_files)
            .then_some((checkpoint, sealed))
    }
}

fn index_header(head: &SegmentHeader) -> IndexHeader {
    IndexHeader {
        number: head.number,
        salt: head.salt,
        first: head.first,
        count: head.count,
        end: head.end,
        cut: None,
    }
}

/// Returns the names that the staged files will have.
pub(super) fn staged_names(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, LogError> {
    let names = disk.list(dir).map_err(|error| LogError::io(dir, error))?;
    let staged = names
        .iter()
        .filter(|name| *name != CHECKPOINT_FILE)
        .filter_map(|name| name.strip_suffix(SUFFIX));
    Ok(staged.map(str::to_owned).collect())
}

/// The removal is durable, because the next transfer may use the names of the files again.
fn remove_checkpoint(shared: &LogShared) -> Result<(), LogError> {
    let path = shared.dir.join(CHECKPOINT_FILE);
    let removed = shared.disk.remove(&path);
    let removed =
        removed.and_then(|()| or_poison(shared.disk.sync_dir(&shared.dir), &shared.poisoned));
    ignore_missing(removed).map_err(|error| LogError::io(&path, error))
}

/// Removes the staged files that no checkpoint counts.
pub(super) fn remove_uncounted(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    let checkpoint = Checkpoint::read(disk, dir);
    for name in staged_names(disk, dir)? {
        if !checkpoint.is_some_and(|checkpoint| checkpoint.counts(&name)) {
            let path = staged_path(&dir.join(name));
            disk.remove(&path)
                .map_err(|error| LogError::io(&path, error))?;
        }
    }
    Ok(())
}
