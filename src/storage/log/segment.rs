//! The segments of a log, and the locations of their records.
//!
//! Sealed segments are ordered by number and by index, are not empty, and do not overlap. The active segment follows them. The offsets of
//! at most [`CACHED_OFFSETS_MAX`] sealed segments are in memory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::LogError;
use super::disk::{Disk, DiskFile, OpenMode, or_poison, read_exact, write_atomically};
use super::record::{RecordHeader, RecordKind, WriteFrame};
use super::segment_file::{DAMAGED, GONE, IndexHeader};
use leveret_base::Limit;

/// Maximum number of sealed segments whose offsets are cached.
const CACHED_OFFSETS_MAX: Limit<usize> = Limit::new(8, 1);

/// A summary of one segment, for log maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Index of its first record.
    pub first: u64,
    /// Index of its last record.
    pub last: u64,
    /// Size of its records in bytes.
    pub bytes: u64,
    /// Whether it is no longer written.
    pub sealed: bool,
}

/// One segment.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) salt: u32,
    pub(super) first: u64,
    pub(super) count: u64,
    pub(super) end: u64,
    pub(super) cut: Option<u64>,
    pub(super) file: Arc<dyn DiskFile>,
}

impl Segment {
    pub(super) fn info(&self, sealed: bool) -> SegmentInfo {
        SegmentInfo {
            first: self.first,
            last: (self.first + self.count).saturating_sub(1),
            bytes: self.end,
            sealed,
        }
    }

    /// Returns the index from which no earlier segment has live records.
    pub(super) fn lowest(&self) -> u64 {
        let first = (self.count > 0).then_some(self.first);
        first.into_iter().chain(self.cut).min().unwrap_or(u64::MAX)
    }

    pub(super) fn index_head(&self) -> IndexHeader {
        IndexHeader {
            number: self.number,
            salt: self.salt,
            first: self.first,
            count: self.count,
            end: self.end,
            cut: self.cut,
        }
    }
}

/// Where a record is.
pub(super) struct RecordLocation {
    pub(super) number: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) salt: u32,
    /// The offsets of the record and its successors, up to the requested count or the end of the segment.
    pub(super) offsets: Vec<u32>,
    pub(super) end: u64,
}

/// All segments.
pub(super) struct Segments {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) poisoned: Arc<AtomicBool>,
    pub(super) sealed: Vec<Segment>,
    pub(super) active: Segment,
    pub(super) active_offsets: Vec<u32>,
    /// Least recently used first.
    pub(super) cached_offsets: Vec<(u64, Arc<Vec<u32>>)>,
}

pub(super) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.seg"))
}

pub(super) fn index_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.idx"))
}

impl Segments {
    pub(super) fn infos(&self) -> Vec<SegmentInfo> {
        let mut all: Vec<_> = self.sealed.iter().map(|one| one.info(true)).collect();
        if self.active.count > 0 {
            all.push(self.active.info(false));
        }
        all
    }

    /// Syncs the active segment and the directory.
    pub(super) fn sync_active(&self) -> Result<(), LogError> {
        let path = segment_path(&self.dir, self.active.number);
        let failed = |error| LogError::io(&path, error);
        or_poison(self.active.file.sync(), &self.poisoned).map_err(failed)?;
        or_poison(self.disk.sync_dir(&self.dir), &self.poisoned).map_err(failed)
    }

    /// Makes `next` the active segment, and seals the previous one. If that one is empty, returns it without sealing it.
    pub(super) fn seal_active(&mut self, next: Segment) -> Result<Option<Segment>, LogError> {
        let old = std::mem::replace(&mut self.active, next);
        let offsets = std::mem::take(&mut self.active_offsets);
        if old.count == 0 {
            return Ok(Some(old));
        }
        self.write_index(&old, &offsets, false)?;
        self.cache_offsets(old.number, Arc::new(offsets));
        self.sealed.push(old);
        Ok(None)
    }

    /// Position of the sealed segment that holds `index`.
    pub(super) fn find(&self, index: u64) -> Option<usize> {
        let at = self.sealed.partition_point(|one| one.first <= index);
        let at = at.checked_sub(1)?;
        (index - self.sealed[at].first < self.sealed[at].count).then_some(at)
    }

    /// Locates record `index` and up to `count - 1` following records.
    pub(super) fn locate(&mut self, index: u64, count: usize) -> Result<RecordLocation, LogError> {
        let active = &self.active;
        if active.count > 0 && index >= active.first && index - active.first < active.count {
            let skip = (index - active.first) as usize;
            return Ok(RecordLocation {
                number: active.number,
                file: Arc::clone(&active.file),
                salt: active.salt,
                offsets: self
                    .active_offsets
                    .iter()
                    .skip(skip)
                    .take(count)
                    .copied()
                    .collect(),
                end: active.end,
            });
        }
        let at = self.find(index).ok_or(LogError::Gone { index })?;
        let offsets = self.offsets(at)?;
        let one = &self.sealed[at];
        let skip = (index - one.first) as usize;
        let offsets: Vec<u32> = offsets.iter().skip(skip).take(count).copied().collect();
        match offsets.first() {
            None | Some(&GONE) => Err(LogError::Gone { index }),
            Some(&DAMAGED) => Err(LogError::Damaged {
                path: segment_path(&self.dir, one.number),
                offset: 0,
                first: index,
                last: index,
            }),
            Some(_) => Ok(RecordLocation {
                number: one.number,
                file: Arc::clone(&one.file),
                salt: one.salt,
                offsets,
                end: one.end,
            }),
        }
    }

    /// Returns a sealed segment's record offsets, from its index file or, if that is lost, by scanning.
    pub(super) fn offsets(&mut self, at: usize) -> Result<Arc<Vec<u32>>, LogError> {
        let number = self.sealed[at].number;
        if let Some(known) = self
            .cached_offsets
            .iter()
            .position(|(one, _)| *one == number)
        {
            let entry = self.cached_offsets.remove(known);
            let offsets = Arc::clone(&entry.1);
            self.cached_offsets.push(entry);
            return Ok(offsets);
        }
        let offsets = match self.read_index(&self.sealed[at]) {
            Some(offsets) => offsets,
            None => {
                let offsets = super::recovery::rescan(&self.dir, &self.sealed[at])?;
                self.write_index(&self.sealed[at], &offsets, false)?;
                offsets
            }
        };
        let offsets = Arc::new(offsets);
        self.cache_offsets(number, Arc::clone(&offsets));
        Ok(offsets)
    }

    pub(super) fn cache_offsets(&mut self, number: u64, offsets: Arc<Vec<u32>>) {
        self.cached_offsets.retain(|(one, _)| *one != number);
        self.cached_offsets.push((number, offsets));
        if self.cached_offsets.len() > CACHED_OFFSETS_MAX.get() {
            self.cached_offsets.remove(0);
        }
    }

    fn read_index(&self, segment: &Segment) -> Option<Vec<u32>> {
        let path = index_path(&self.dir, segment.number);
        let file = self.disk.open(&path, OpenMode::Read).ok()?;
        let size = usize::try_from(file.size().ok()?).ok()?;
        let bytes = read_exact(&*file, size, 0).ok()?;
        let head = IndexHeader::decode(&bytes)?;
        (head == segment.index_head()).then(|| head.offsets(&bytes))?
    }

    pub(super) fn write_index(
        &self,
        segment: &Segment,
        offsets: &[u32],
        sync: bool,
    ) -> Result<(), LogError> {
        let path = index_path(&self.dir, segment.number);
        let bytes = segment.index_head().encode(offsets);
        let sync = sync.then_some(&*self.poisoned);
        write_atomically(&*self.disk, &path, &bytes, sync)
            .map_err(|error| LogError::io(&path, error))
    }

    /// Removes the records from `next` on from all segments. The truncation record must already be durable.
    pub(super) fn truncate(&mut self, next: u64) -> Result<(), LogError> {
        let active = &mut self.active;
        let keep = next.saturating_sub(active.first).min(active.count);
        if active.count > 0 {
            active.count = keep;
            self.active_offsets.truncate(keep as usize);
        }
        if active.count == 0 {
            active.first = next;
            active.cut = Some(active.cut.map_or(next, |truncate| truncate.min(next)));
        }
        self.truncate_sealed(next)
    }

    /// Removes the records from `next` on from the sealed segments. The truncation record must be kept until this returns.
    pub(super) fn truncate_sealed(&mut self, next: u64) -> Result<(), LogError> {
        let keep = self.sealed.partition_point(|one| one.first < next);
        let removed: Vec<u64> = self.sealed[keep..].iter().map(|one| one.number).collect();
        let last = keep.checked_sub(1);
        let straddling = last.filter(|at| self.sealed[*at].first + self.sealed[*at].count > next);
        if removed.is_empty() && straddling.is_none() {
            return Ok(());
        }
        if let Some(last) = last {
            self.append_truncation(last, next)?;
        }
        if let Some(at) = straddling {
            let mut offsets = self.offsets(at)?.as_ref().clone();
            let one = &mut self.sealed[at];
            one.count = next - one.first;
            offsets.truncate(one.count as usize);
            // Sync it, because the index file from before the truncation would still look valid.
            self.write_index(&self.sealed[at], &offsets, true)?;
            self.cache_offsets(self.sealed[at].number, Arc::new(offsets));
        }
        self.sealed.truncate(keep);
        // Remove the newest first, so that a crash leaves no gap.
        for number in removed.iter().rev() {
            self.remove_files(*number)?;
        }
        let synced = self.disk.sync_dir(&self.dir);
        or_poison(synced, &self.poisoned).map_err(|error| LogError::io(&self.dir, error))
    }

    /// Writes a truncation record after the end of a sealed segment, where a scan finds it. It supersedes any earlier one there.
    fn append_truncation(&self, at: usize, next: u64) -> Result<(), LogError> {
        let Segment {
            number, salt, end, ..
        } = self.sealed[at];
        let path = segment_path(&self.dir, number);
        let failed = |error| LogError::io(&path, error);
        let nonce = rand::random();
        let frame = WriteFrame {
            nonce,
            durable: end,
        };
        let mut bytes = frame.encode(salt, end).to_vec();
        bytes.extend_from_slice(&RecordHeader::encode(
            RecordKind::Truncate,
            next,
            &[],
            &[],
            nonce,
            salt,
        ));
        let file = self.disk.open(&path, OpenMode::Write).map_err(failed)?;
        file.write_at(&bytes, end).map_err(failed)?;
        or_poison(file.sync(), &self.poisoned).map_err(failed)
    }

    pub(super) fn remove_files(&mut self, number: u64) -> Result<(), LogError> {
        self.cached_offsets.retain(|(one, _)| *one != number);
        for path in [
            index_path(&self.dir, number),
            segment_path(&self.dir, number),
        ] {
            match self.disk.remove(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(LogError::io(&path, error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
