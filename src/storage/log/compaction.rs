//! Deletion and compaction of segments, and assembly of a log's segments when it is opened.
//!
//! Invariant: surviving records are durable in the new file before it replaces the old one, and readers see one file or the other.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::LogError;
use super::appender::Appender;
use super::blocks::{BlockFiles, BlockStore};
use super::cache::ReadCache;
use super::disk::{Disk, OpenMode, or_poison, read_exact, temp_path};
use super::options::LogOptions;
use super::read_buffers::ReadBuffers;
use super::reading::READ_AHEAD;
use super::record::{FRAME_SIZE, HEADER_SIZE, Record, RecordHeader, RecordKind};
use super::recovery::{Recovered, RecoveredSegments};
use super::segment::{Segment, Segments, segment_path};
use super::segment_file::{GONE, RECORDS_START, SegmentHeader};
use super::spare::SpareSegments;
use super::stats::Counters;
use super::tail_cache::TailCache;
use super::wal::{Log, LogShared};
use super::writer::create_segment;

/// Background work leaves the size of a segment, divided by this, to the writers of all logs.
const WRITERS_SHARE: u64 = 16;

/// Returns the part of a record's payload that a compaction keeps, given the record's index.
pub type ShrinkPayload<'a> = &'a dyn Fn(u64, &Bytes) -> Bytes;

/// Builds the log's shared state from the segments that recovery found.
pub(super) fn open(
    found: RecoveredSegments,
    spare: SpareSegments,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: LogOptions,
) -> Result<(Arc<LogShared>, Recovered), LogError> {
    let mut all = found.segments;
    let (active, active_offsets, new_file) = match all.pop() {
        Some((segment, offsets)) => (segment, offsets.unwrap_or_default(), None),
        None => {
            let (segment, file) =
                create_segment(&*disk, &dir, options.direct, &spare, 1, RECORDS_START)?;
            (segment, Vec::new(), Some(file))
        }
    };
    drop(new_file);
    let poisoned = Arc::new(AtomicBool::new(false));
    let mut segments = Segments {
        disk: Arc::clone(&disk),
        dir: dir.clone(),
        sealed: Vec::new(),
        poisoned: Arc::clone(&poisoned),
        active,
        active_offsets,
        cached_offsets: Vec::new(),
    };
    // The recovered data may be only in the page cache, and it decides which files are deleted, so sync it first.
    segments.sync_active()?;
    let mut empty = Vec::new();
    let mut cut_any = segments.active.cut.is_some();
    for (segment, offsets) in all {
        segments.truncate_sealed(segment.lowest())?;
        cut_any |= segment.cut.is_some();
        if segment.count > 0 {
            if let Some(offsets) = offsets {
                segments.write_index(&segment, &offsets, false)?;
            }
            segments.sealed.push(segment);
        } else {
            empty.push(segment.number);
        }
    }
    segments.truncate_sealed(segments.active.lowest())?;
    check_complete(&segments, &found.recovered, &empty, cut_any)?;
    // Without a purge mark, keep the first file: it proves that the start of the log was not lost.
    if found.recovered.purged.is_some() {
        for number in empty {
            segments.remove_files(number)?;
        }
    }
    let blocks = BlockStore::default();
    blocks.resize_cache(options.read_cache_bytes);
    *blocks.files.lock() = BlockFiles::open(&*disk, &dir)?;
    let tail = TailCache::recovered(options.cache_bytes, &found.recovered);
    let shared = Arc::new(LogShared {
        cache: Mutex::new(ReadCache::new(options.read_cache_bytes)),
        disk,
        dir,
        options,
        tail: RwLock::new(tail),
        segments: Mutex::new(segments),
        blocks,
        buffers: ReadBuffers::new(READ_AHEAD),
        counters: Counters::default(),
        poisoned,
        spare: Arc::new(spare),
        maintenance: Mutex::new(()),
    });
    Ok((shared, found.recovered))
}

/// Fails if a segment that Raft may need is missing.
fn check_complete(
    segments: &Segments,
    recovered: &Recovered,
    empty: &[u64],
    cut: bool,
) -> Result<(), LogError> {
    let all: Vec<_> = segments.sealed.iter().chain([&segments.active]).collect();
    let purged = recovered.purged.as_ref().map(|(index, _)| *index);
    let oldest = all
        .iter()
        .map(|one| one.number)
        .chain(empty.iter().copied());
    let oldest = oldest.min().unwrap_or(1);
    let lost_error = |number, first, last| {
        Err(LogError::Damaged {
            path: segment_path(&segments.dir, number),
            offset: 0,
            first,
            last,
        })
    };
    let mut next = match purged {
        Some(purged) => purged + 1,
        // A truncation may have removed the first file.
        None if oldest > 1 && !cut => return lost_error(1, 0, u64::MAX),
        None => 0,
    };
    let mut previous_number = 0;
    for one in all.into_iter().filter(|one| one.count > 0) {
        // The very first record may have any index.
        if one.first > next && (purged.is_some() || next > 0) {
            return lost_error(previous_number + 1, next, one.first - 1);
        }
        next = next.max(one.first + one.count);
        previous_number = one.number;
    }
    // A truncation with no records after it determines where the log must end.
    let active = &segments.active;
    let end = active.cut.filter(|_| active.count == 0);
    match end.filter(|end| *end > next && (purged.is_some() || next > 0)) {
        Some(end) => lost_error(previous_number + 1, next, end - 1),
        None => Ok(()),
    }
}

impl Log {
    fn find_purged_segment(&self, first: u64) -> Result<Segment, LogError> {
        let purged = self.purged().map(|(purged, _)| purged);
        let segments = self.shared().segments.lock();
        let found = segments.sealed.iter().find(|one| one.first == first);
        let found = found.filter(|one| purged.is_some_and(|purged| one.info(true).last <= purged));
        found.cloned().ok_or(LogError::SegmentInUse { first })
    }

    /// Deletes a sealed segment whose records are all purged; its file becomes a spare. Waits for the purge mark to be
    /// durable. Blocks.
    ///
    /// # Errors
    /// [`LogError::SegmentInUse`], [`LogError::Io`].
    pub fn delete_segment(&self, first: u64) -> Result<(), LogError> {
        let shared = self.shared();
        let _guard = shared.maintenance.lock();
        self.sync_barrier()?;
        // Look up the segment after the barrier, because a queued truncation may have removed it.
        let segment = self.find_purged_segment(first)?;
        let path = segment_path(&shared.dir, segment.number);
        let failed = |error| LogError::io(&path, error);
        let mut segments = shared.segments.lock();
        segments.sealed.retain(|one| one.number != segment.number);
        shared.cache.lock().clear();
        let retired = shared.spare.retire(&path).map_err(failed)?;
        segments.remove_files(segment.number)?;
        // The space of a removed file is free only once the file is closed.
        drop((segments, segment));
        or_poison(shared.disk.sync_dir(&shared.dir), &shared.poisoned).map_err(failed)?;
        // Reuse the file only now, when a power cut can no longer restore its segment name.
        shared.spare.recycle(retired).map_err(failed)
    }

    /// Reads a record that a compaction keeps, unless an earlier compaction has dropped it.
    fn survivor(&self, index: u64, shrink: ShrinkPayload<'_>) -> Result<Option<Record>, LogError> {
        // Bypass the caches, which may still hold records that an earlier compaction dropped.
        match self.load(index) {
            Ok(record) => Ok(Some(Record {
                payload: shrink(index, &record.payload),
                ..record
            })),
            Err(LogError::Gone { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the size that a segment would have after [`Self::compact_segment`] with these arguments. Reads the records, and blocks.
    ///
    /// # Errors
    /// [`LogError::Damaged`] or [`LogError::Io`] if one of them cannot be read.
    pub fn compacted_size(&self, keep: &[u64], shrink: ShrinkPayload<'_>) -> Result<u64, LogError> {
        let mut size = RECORDS_START + FRAME_SIZE as u64;
        for index in keep {
            if let Some(record) = self.survivor(*index, shrink)? {
                size += (HEADER_SIZE + record.meta.len() + record.payload.len()) as u64;
            }
        }
        Ok(size)
    }

    /// Returns the free space of the log's disk, without its reserve.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.shared().disk.space(&self.shared().dir).free
    }

    /// Returns the free space of the log's disk, with the part of its reserve that is not kept for leaders and for the next start.
    #[must_use]
    pub fn usable_bytes(&self) -> u64 {
        let space = self.shared().disk.space(&self.shared().dir);
        space.free.saturating_add(space.reserved)
    }

    /// Returns the size beyond which a write to the log's disk is certain to fail.
    #[must_use]
    pub fn writable_bytes(&self) -> u64 {
        let space = self.shared().disk.space(&self.shared().dir);
        space.free.saturating_add(space.releasable)
    }

    /// Returns whether less than two segments are free.
    #[must_use]
    pub fn is_disk_short(&self) -> bool {
        self.shared().spare.is_disk_short()
    }

    /// Frees the spare segments that the disk cannot afford. Blocks.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn free_spares(&self) -> Result<(), LogError> {
        let shared = self.shared();
        shared
            .spare
            .shrink()
            .map_err(|error| LogError::io(&shared.dir, error))
    }

    /// Returns the size at which a segment is sealed.
    #[must_use]
    pub fn segment_size(&self) -> u64 {
        self.shared().options.segment_size_bytes
    }

    /// Checks that the disk has room for this many bytes of a compaction or a snapshot transfer.
    ///
    /// # Errors
    /// [`LogError::DiskFull`].
    pub fn check_room(&self, size: u64) -> Result<(), LogError> {
        let shared = self.shared();
        let for_writers = shared.options.segment_size_bytes / WRITERS_SHARE;
        if self.usable_bytes() < size + for_writers {
            let path = shared.dir.clone();
            return Err(LogError::DiskFull { path });
        }
        Ok(())
    }

    /// Rewrites a sealed, fully purged segment with only the records whose indexes are in `keep`, which ascends. The others are not read.
    /// Returns the new size. Blocks.
    ///
    /// # Errors
    /// [`LogError::SegmentInUse`], [`LogError::DiskFull`], or [`LogError::Damaged`] if a record cannot be read. The segment is then
    /// unchanged.
    pub fn compact_segment(
        &self,
        first: u64,
        keep: &[u64],
        shrink: ShrinkPayload<'_>,
    ) -> Result<u64, LogError> {
        let shared = self.shared();
        let _guard = shared.maintenance.lock();
        self.sync_barrier()?;
        let old = self.find_purged_segment(first)?;
        let path = segment_path(&shared.dir, old.number);
        let temp_file = temp_path(&path);
        let failed = |error| LogError::io(&path, error);
        self.remove_temp_file(&temp_file)?;
        let written = self.write_survivors(&old, &temp_file, keep, shrink);
        let (new, offsets) = written.inspect_err(|_| drop(self.remove_temp_file(&temp_file)))?;
        let mut segments = shared.segments.lock();
        shared.disk.rename(&temp_file, &path).map_err(failed)?;
        or_poison(shared.disk.sync_dir(&shared.dir), &shared.poisoned).map_err(failed)?;
        segments.write_index(&new, &offsets, false)?;
        segments.cache_offsets(new.number, Arc::new(offsets));
        let size = new.end;
        if let Some(slot) = segments
            .sealed
            .iter_mut()
            .find(|one| one.number == new.number)
        {
            *slot = new;
        }
        shared.cache.lock().clear();
        Ok(size)
    }

    /// Writes the compacted form of a segment durably to `path`. Returns it with the offsets of its records.
    fn write_survivors(
        &self,
        old: &Segment,
        path: &Path,
        keep: &[u64],
        shrink: ShrinkPayload<'_>,
    ) -> Result<(Segment, Vec<u32>), LogError> {
        let shared = self.shared();
        let failed = |error| LogError::io(path, error);
        let block = read_exact(&*old.file, 64, 0).map_err(failed)?;
        let previous_end = SegmentHeader::decode(&block).map_or(0, |head| head.previous_end);
        let file = shared.disk.open(path, OpenMode::Write).map_err(failed)?;
        let mut head = SegmentHeader {
            number: old.number,
            salt: rand::random(),
            compacted: true,
            previous_end,
            first: old.first,
            count: old.count,
            end: 0,
        };
        let nonce = rand::random();
        let mut out = Appender::begin(Arc::clone(&file), &head, nonce).map_err(failed)?;
        let mut offsets = Vec::new();
        for index in old.first..old.first + old.count {
            let survivor = match keep.binary_search(&index) {
                Ok(_) => self.survivor(index, shrink)?,
                Err(_) => None,
            };
            let Some(Record { meta, payload, .. }) = survivor else {
                offsets.push(GONE);
                continue;
            };
            let at = u32::try_from(out.end()).map_err(|_| LogError::TooLarge { index })?;
            let header =
                RecordHeader::encode(RecordKind::Entry, index, &meta, &payload, nonce, head.salt);
            for part in [&header[..], &meta, &payload] {
                out.put(part).map_err(failed)?;
            }
            offsets.push(at);
        }
        out.write().map_err(failed)?;
        head.end = out.end();
        file.write_at(&head.encode(), 0).map_err(failed)?;
        or_poison(file.sync(), &shared.poisoned).map_err(failed)?;
        let new = Segment {
            salt: head.salt,
            end: head.end,
            file: shared.disk.open(path, OpenMode::Read).map_err(failed)?,
            ..*old
        };
        Ok((new, offsets))
    }

    /// Removes the temporary file of a failed compaction, if there is one.
    fn remove_temp_file(&self, temp_file: &Path) -> Result<(), LogError> {
        match self.shared().disk.remove(temp_file) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(LogError::io(temp_file, error))
            }
            _ => Ok(()),
        }
    }

    /// Creates a spare segment if one is missing, as the background thread would.
    #[cfg(test)]
    pub(super) fn fill_spares(&self) -> Result<(), LogError> {
        let shared = self.shared();
        shared
            .spare
            .fill()
            .map_err(|error| LogError::io(&shared.dir, error))
    }
}
