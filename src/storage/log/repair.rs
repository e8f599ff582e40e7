//! Repairs a corrupt sealed segment with records from another replica.
//!
//! A replica whose corruption lies within the committed log need not be rebuilt. [`SegmentRepair::plan`] reads the corrupt file and its
//! neighbours to find the missing records. [`SegmentRepair::write`] combines the valid and the fetched records in a temporary compacted
//! segment. That format stores its own range and end, so no neighbour changes. It then replaces the corrupt file, either before the log is
//! opened ([`RepairedSegment::replace_file`]) or while it is open ([`Log::install_repaired`]).
//!
//! | Finding | Result |
//! | --- | --- |
//! | The header is invalid, or the segment is the newest | Not repairable |
//! | No later segment holds the hard state | Not repairable, because this one may hold the last vote |
//! | Corruption at the start or end, and no intact neighbour shows the range | Not repairable |
//! | Any other corruption | The records between the surrounding valid ones are fetched |
//!
//! The caller fetches the records, and guarantees that the segment's whole range is committed, because a compacted segment is never
//! truncated. Valid records are kept unchanged, and a crash leaves either the old or the new file. The file is held in memory during the
//! repair.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;

use super::LogError;
use super::appender::Appender;
use super::disk::{Disk, OpenMode, or_poison, read_exact, temp_path};
use super::reading::parse_record;
use super::record::{Record, RecordHeader, RecordKind};
use super::recovery::{SegmentScan, scan};
use super::segment::{Segment, index_path, segment_path};
use super::segment_file::{DAMAGED, GONE, IndexHeader, SegmentHeader};
use super::wal::Log;

/// A plan for repairing one corrupt segment.
pub struct SegmentRepair {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    head: SegmentHeader,
    bytes: Bytes,
    range: Range<u64>,
    /// The offsets of the valid records, by index.
    valid_records: BTreeMap<u64, u32>,
    wanted: Vec<u64>,
    purged: Option<u64>,
}

/// A repaired segment that has not yet replaced the corrupt file.
pub struct RepairedSegment {
    head: SegmentHeader,
    /// The salt of the file that it replaces.
    original_salt: u32,
    offsets: Vec<u32>,
    path: PathBuf,
    temp_file: PathBuf,
}

/// A segment file that was read and scanned in full.
struct ScannedSegment {
    head: SegmentHeader,
    bytes: Vec<u8>,
    scan: SegmentScan,
}

impl ScannedSegment {
    fn read(
        disk: &dyn Disk,
        dir: &Path,
        number: u64,
        end: Option<u64>,
    ) -> Result<Option<Self>, LogError> {
        let path = segment_path(dir, number);
        let failed = |error| LogError::io(&path, error);
        let file = disk.open(&path, OpenMode::Read).map_err(failed)?;
        let size = usize::try_from(file.size().map_err(failed)?).unwrap_or(usize::MAX);
        let bytes = read_exact(&*file, size, 0).map_err(failed)?;
        let head = SegmentHeader::decode(&bytes).filter(|head| head.number == number);
        Ok(head.map(|head| {
            let end = if head.compacted { Some(head.end) } else { end };
            let scan = scan(&bytes, &head, end);
            Self { head, bytes, scan }
        }))
    }

    fn next_index(&self) -> u64 {
        self.scan.first + self.scan.offsets.len() as u64
    }

    /// Returns the indexes and offsets of the valid records.
    fn valid_records(&self) -> Vec<(u64, u32)> {
        let records = (self.scan.first..).zip(self.scan.offsets.iter().copied());
        records
            .filter(|(_, at)| *at != GONE && *at != DAMAGED)
            .collect()
    }

    /// Whether there is corruption before the first valid record.
    fn begins_damaged(&self) -> bool {
        let first = self.valid_records().first().map_or(u32::MAX, |(_, at)| *at);
        self.scan
            .damage_offsets()
            .any(|offset| offset < u64::from(first))
    }

    /// Whether there is corruption after the last valid record.
    fn ends_damaged(&self) -> bool {
        let last = self.valid_records().last().map_or(0, |(_, at)| *at);
        self.scan
            .damage_offsets()
            .any(|offset| offset > u64::from(last))
    }

    /// Returns the lowest index that the segment stores or truncates.
    fn lowest(&self) -> Option<u64> {
        let first = (!self.scan.offsets.is_empty()).then_some(self.scan.first);
        first.into_iter().chain(self.scan.cut).min()
    }
}

/// Information from the segments after the corrupt one.
#[derive(Default)]
struct LaterSegments {
    lowest: Option<u64>,
    hard_state: bool,
    purged: Option<u64>,
}

/// Returns the numbers of the segments in a directory, in order.
fn segment_numbers(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>, LogError> {
    let names = disk.list(dir).map_err(|error| LogError::io(dir, error))?;
    let number = |name: &String| name.strip_suffix(".seg")?.parse().ok();
    let mut segment_numbers: Vec<u64> = names.iter().filter_map(number).collect();
    segment_numbers.sort_unstable();
    Ok(segment_numbers)
}

impl LaterSegments {
    fn read(disk: &dyn Disk, dir: &Path, later: &[u64]) -> Result<Self, LogError> {
        let mut after = Self::default();
        for number in later {
            if after.lowest.is_some() && after.hard_state {
                break;
            }
            // A segment without a header was created but never written to.
            let Some(one) = ScannedSegment::read(disk, dir, *number, None)? else {
                continue;
            };
            if after.lowest.is_none() && one.begins_damaged() {
                return Ok(Self::default());
            }
            after.lowest = after.lowest.or(one.lowest());
            after.hard_state |= !one.head.compacted && one.scan.hard_state.is_some();
        }
        // Every written segment begins with the hard state and the purge mark, so the newest such segment has the latest purge mark.
        for number in later.iter().rev() {
            let one = ScannedSegment::read(disk, dir, *number, None)?;
            if let Some(one) = one.filter(|one| one.scan.hard_state.is_some()) {
                after.purged = one.scan.purged.map(|(index, _)| index);
                break;
            }
        }
        Ok(after)
    }
}

impl SegmentRepair {
    /// Determines which records segment `number` of the log in `dir` is missing. Returns `None` if it cannot be repaired. Blocks.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn plan(disk: Arc<dyn Disk>, dir: &Path, number: u64) -> Result<Option<Self>, LogError> {
        let all = segment_numbers(&*disk, dir)?;
        let at = all.partition_point(|one| *one < number);
        let (_, later) = match all.get(at..).and_then(<[u64]>::split_first) {
            Some((found, later)) if *found == number => (found, later),
            _ => return Ok(None),
        };
        let known_end = match later.first() {
            Some(next) if *next == number + 1 => {
                let next = ScannedSegment::read(&*disk, dir, *next, None)?;
                next.map(|next| next.head.previous_end)
            }
            _ => None,
        };
        let Some(one) = ScannedSegment::read(&*disk, dir, number, known_end)? else {
            return Ok(None);
        };
        let after = LaterSegments::read(&*disk, dir, later)?;
        if !after.hard_state {
            return Ok(None);
        }
        let before = match all[..at].last() {
            Some(before) if one.begins_damaged() && !one.head.compacted => {
                ScannedSegment::read(&*disk, dir, *before, None)?
            }
            _ => None,
        };
        let Some(range) = expected_range(&one, before.as_ref(), after.lowest) else {
            return Ok(None);
        };
        let side = side_index(&*disk, dir, &one.head);
        let head = one.head;
        // A compacted segment has only one frame, so a scan stops at the first corruption. The index file locates the remaining records.
        let known = side.as_ref().map_or_else(Vec::new, |(side, offsets)| {
            let known = (side.first..).zip(offsets.iter().copied());
            known.filter(|(_, at)| *at > DAMAGED).collect()
        });
        let scanned = one.valid_records();
        let bytes = Bytes::from(one.bytes);
        let mut valid_records: BTreeMap<u64, u32> = scanned.into_iter().collect();
        for (index, at) in known {
            if parse_record(&bytes, at as usize, index, head.salt).is_ok() {
                valid_records.entry(index).or_insert(at);
            }
        }
        valid_records.retain(|index, _| range.contains(index));
        let dropped = |index: &u64| {
            let (side, offsets) = side.as_ref()?;
            let at = usize::try_from(index.checked_sub(side.first)?).ok()?;
            offsets.get(at).filter(|at| **at == GONE)
        };
        let missing = range
            .clone()
            .filter(|index| !valid_records.contains_key(index));
        let wanted = missing.filter(|index| dropped(index).is_none()).collect();
        Ok(Some(Self {
            dir: dir.to_owned(),
            head,
            bytes,
            range,
            valid_records,
            wanted,
            purged: after.purged,
            disk,
        }))
    }

    /// Returns the range of indexes that the segment covers.
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Returns the indexes of the records to fetch, in ascending order. A compacted segment may never have held some of them.
    #[must_use]
    pub fn wanted(&self) -> &[u64] {
        &self.wanted
    }

    /// Whether Raft needs the record at `index`. Records at or below the purge mark may no longer exist on any replica.
    #[must_use]
    pub fn is_required(&self, index: u64) -> bool {
        !self.head.compacted && self.purged.is_none_or(|purged| index > purged)
    }

    /// Writes the repaired segment to a temporary file. Blocks.
    ///
    /// # Errors
    /// [`LogError::Missing`] if a record that Raft needs is not in `fetched`; [`LogError::Io`].
    pub fn write(&self, fetched: &BTreeMap<u64, Record>) -> Result<RepairedSegment, LogError> {
        let path = segment_path(&self.dir, self.head.number);
        let temp_file = temp_path(&path);
        let failed = |error| LogError::io(&path, error);
        match self.disk.remove(&temp_file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(failed(error));
            }
            _ => {}
        }
        let file = self
            .disk
            .open(&temp_file, OpenMode::Write)
            .map_err(failed)?;
        let mut head = SegmentHeader {
            salt: rand::random(),
            compacted: true,
            first: self.range.start,
            count: self.range.end - self.range.start,
            end: 0,
            ..self.head
        };
        let nonce = rand::random();
        let mut out = Appender::begin(Arc::clone(&file), &head, nonce).map_err(failed)?;
        let mut offsets = Vec::new();
        for index in self.range.clone() {
            let local = self.valid_records.get(&index);
            let local = local
                .and_then(|at| parse_record(&self.bytes, *at as usize, index, self.head.salt).ok());
            let Some(record) = local.or_else(|| fetched.get(&index).cloned()) else {
                if self.is_required(index) {
                    return Err(LogError::Missing { index });
                }
                offsets.push(GONE);
                continue;
            };
            let at = u32::try_from(out.end()).map_err(|_| LogError::TooLarge { index })?;
            let (meta, payload) = (&record.meta, &record.payload);
            let header =
                RecordHeader::encode(RecordKind::Entry, index, meta, payload, nonce, head.salt);
            for part in [&header[..], meta, payload] {
                out.put(part).map_err(failed)?;
            }
            offsets.push(at);
        }
        out.commit().map_err(failed)?;
        head.end = out.end();
        file.write_at(&head.encode(), 0).map_err(failed)?;
        file.sync().map_err(failed)?;
        Ok(RepairedSegment {
            head,
            original_salt: self.head.salt,
            offsets,
            path,
            temp_file,
        })
    }
}

/// The indexes that `one` should hold.
fn expected_range(
    one: &ScannedSegment,
    before: Option<&ScannedSegment>,
    after: Option<u64>,
) -> Option<Range<u64>> {
    if one.head.compacted {
        return Some(one.head.first..one.head.first.checked_add(one.head.count)?);
    }
    let first = one.valid_records().first().map(|(index, _)| *index);
    let start = match one.begins_damaged() {
        false => first?,
        true => {
            let before = before.filter(|before| before.scan.damage_offsets().next().is_none())?;
            let next = match before.head.compacted {
                true => before.head.first + before.head.count,
                false => before.next_index(),
            };
            (first.is_none_or(|first| next <= first)).then_some(next)?
        }
    };
    let end = match one.ends_damaged() {
        false => one.next_index().min(after.unwrap_or(u64::MAX)),
        true => after?,
    };
    // A range with more records than the file can hold indicates further corruption.
    let records_max = (one.bytes.len() / super::record::HEADER_SIZE) as u64;
    (start < end && end - start <= records_max).then_some(start..end)
}

/// Reads the segment's index file, if its salt matches.
fn side_index(
    disk: &dyn Disk,
    dir: &Path,
    head: &SegmentHeader,
) -> Option<(IndexHeader, Vec<u32>)> {
    let path = index_path(dir, head.number);
    let file = disk.open(&path, OpenMode::Read).ok()?;
    let size = usize::try_from(file.size().ok()?).ok()?;
    let bytes = read_exact(&*file, size, 0).ok()?;
    let side = IndexHeader::decode(&bytes).filter(|side| side.salt == head.salt)?;
    let offsets = side.offsets(&bytes)?;
    Some((side, offsets))
}

impl RepairedSegment {
    /// Replaces the corrupt file in a log that is not open. Blocks.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn replace_file(self, disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        let failed = |error| LogError::io(&self.path, error);
        disk.rename(&self.temp_file, &self.path).map_err(failed)?;
        match disk.remove(&index_path(dir, self.head.number)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(failed(error));
            }
            _ => {}
        }
        disk.sync_dir(dir).map_err(failed)
    }
}

impl Log {
    /// Number of the sealed segment that holds `index`, if one does.
    #[must_use]
    pub fn sealed_segment(&self, index: u64) -> Option<u64> {
        let segments = self.shared().segments.lock();
        segments.find(index).map(|at| segments.sealed[at].number)
    }

    /// Returns the log's disk and directory, for [`SegmentRepair::plan`].
    #[must_use]
    pub fn location(&self) -> (Arc<dyn Disk>, PathBuf) {
        (Arc::clone(&self.shared().disk), self.shared().dir.clone())
    }

    /// Puts a repaired segment in the place of the damaged one. Blocks.
    ///
    /// # Errors
    /// [`LogError::SegmentInUse`] if the segment changed meanwhile; [`LogError::Io`].
    pub fn install_repaired(&self, repaired: RepairedSegment) -> Result<(), LogError> {
        let shared = self.shared();
        let _guard = shared.maintenance.lock();
        let failed = |error| LogError::io(&repaired.path, error);
        let head = &repaired.head;
        let mut segments = shared.segments.lock();
        let same = |one: &Segment| {
            one.number == head.number
                && one.salt == repaired.original_salt
                && (one.first, one.count) == (head.first, head.count)
        };
        let Some(at) = segments.sealed.iter().position(same) else {
            let first = head.first;
            return Err(LogError::SegmentInUse { first });
        };
        let poisoned: &AtomicBool = &shared.poisoned;
        let file = shared.disk.open(&repaired.temp_file, OpenMode::Read);
        let file = file.map_err(failed)?;
        let renamed = shared.disk.rename(&repaired.temp_file, &repaired.path);
        renamed.map_err(failed)?;
        or_poison(shared.disk.sync_dir(&shared.dir), poisoned).map_err(failed)?;
        let new = Segment {
            salt: head.salt,
            end: head.end,
            cut: None,
            file,
            ..segments.sealed[at].clone()
        };
        segments.write_index(&new, &repaired.offsets, false)?;
        segments.cache_offsets(new.number, Arc::new(repaired.offsets));
        segments.sealed[at] = new;
        shared.cache.lock().clear();
        Ok(())
    }
}
