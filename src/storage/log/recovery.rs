//! Crash recovery: rebuilds a log's state from its files.
//!
//! | Finding | Condition | Meaning | Action |
//! | --- | --- | --- | --- |
//! | Newest file has a foreign header, or only zeros | | Crash before its first write | Remove it |
//! | Older file has the next segment's header | No write follows | Release 0.2.0 reused it and the rename was lost | Remove it |
//! | Any other invalid header | | Corruption | Fail |
//! | Newest segment ends in an invalid item | No later frame marks it durable | Torn, unacknowledged write | Truncate there |
//! | Newest segment ends in an invalid item | A later frame's `durable` is past it | Corruption | See below |
//! | Older segment is invalid before the end that its successor records | | Corruption | See below |
//! | Corruption | The next valid record is at most one past the purge mark | Raft does not need the lost records | Report |
//! | Corruption | A later truncation removed the whole segment | The records are not needed | Report |
//! | Corruption before the log's first valid record | Never purged, and that index is not 0 | The start of the log is lost | Fail |
//! | Corruption | Otherwise | An acknowledged record is lost | Fail |
//! | An index repeats after corruption | | The corruption hid a truncation | Mark earlier records as damaged |
//! | Records past a later segment's truncation or first record | | Unfinished truncation | Truncate again |
//! | No record, and the log ends before the last truncation | | A segment is lost | Fail |
//! | Newest segment has an index file | It ends where the index says | Its successor is lost | Fail unless a peer has it |
//! | Index file is missing, torn or has another salt | | It was not synced | Rebuild it by scanning |
//!
//! A truncation is first written to the active segment. The last sealed segment that survives then gets its own truncation record after its
//! end, and only then are the later ones removed. This is needed because the active segment may be deleted first, and the truncated records
//! must not reappear. That record's frame also proves where the segment ends, which a removed successor can no longer do.
//!
//! Corruption can hide a truncation. Records before it in the same segment are trusted only below the purge mark, and even there one may be
//! a truncated record.
//!
//! Segments are scanned in full from the newest backwards, until the hard state and the purge mark are known. Older ones are loaded from
//! their index files. A log that was never purged is scanned in full.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::LogError;
use super::disk::{Disk, DiskFile, OpenMode, read_exact, read_full};
use super::record::{FRAME_MAGIC, FRAME_SIZE, HEADER_SIZE, RecordHeader, RecordKind, WriteFrame};
use super::segment::{Segment, index_path, segment_path};
use super::segment_file::{
    DAMAGED, GONE, INDEX_HEADER_BYTES, IndexHeader, RECORDS_START, SegmentHeader,
};

/// A corrupt part of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Number of the segment.
    pub segment: u64,
    /// The byte offset at which the corruption begins.
    pub offset: u64,
    /// The first record index that may be lost.
    pub first: u64,
}

/// The result of opening a log.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The newest durable hard state.
    pub hard_state: Option<Bytes>,
    /// First index of Raft's log, if it holds any record.
    pub first: Option<u64>,
    /// Last index of Raft's log, if it holds any record.
    pub last: Option<u64>,
    /// The purge mark.
    pub purged: Option<(u64, Bytes)>,
    /// Bytes discarded after a torn write: the distance from the log's end to the last non-zero byte, or 0.
    pub cut_bytes: u64,
    /// Corrupt parts of segments that Raft no longer needs.
    pub damages: Vec<Damage>,
    /// If the newest segment is missing: its number, and the first index that it may have held.
    pub missing_segment: Option<(u64, u64)>,
}

/// The result of reading a whole segment.
#[derive(Debug, Default)]
pub(super) struct SegmentScan {
    pub(super) first: u64,
    pub(super) offsets: Vec<u32>,
    pub(super) cut: Option<u64>,
    pub(super) end: u64,
    pub(super) hard_state: Option<Bytes>,
    pub(super) purged: Option<(u64, Bytes)>,
    pub(super) damages: Vec<DamagedRange>,
}

/// A corrupt range, which may have held any records before `until`.
#[derive(Clone, Copy, Debug)]
pub(super) struct DamagedRange {
    offset: u64,
    /// The index that was expected.
    first: u64,
    /// The index of the next valid record or of a later truncation, or `u64::MAX` if there is neither.
    until: u64,
}

/// Reads all frames and records of a segment. Everything before `known_end` was once durable.
pub(super) fn scan(bytes: &[u8], head: &SegmentHeader, known_end: Option<u64>) -> SegmentScan {
    let mut scan = SegmentScan {
        first: head.first,
        ..SegmentScan::default()
    };
    let mut at = RECORDS_START as usize;
    let mut nonce = None;
    loop {
        let rest = bytes.get(at..).unwrap_or_default();
        if let Some(frame) = WriteFrame::decode(rest, head.salt, at as u64) {
            nonce = Some(frame.nonce);
            at += FRAME_SIZE;
            continue;
        }
        let record = RecordHeader::decode(rest)
            .filter(|header| Some(header.nonce) == nonce && header.is_valid(rest, head.salt));
        if let Some(header) = record {
            scan.apply_record(&header, rest, at, head);
            at += header.record_size();
            continue;
        }
        if known_end == Some(at as u64) {
            break;
        }
        let Some(next) = next_frame(bytes, head.salt, at) else {
            if known_end.is_some_and(|end| end > at as u64) {
                scan.record_damage(at);
            }
            break;
        };
        scan.record_damage(at);
        at = next;
    }
    // Only a truncation record can follow a known end.
    scan.end = known_end.map_or(at as u64, |end| end.min(at as u64));
    if head.compacted {
        scan.offsets.resize(head.count as usize, GONE);
    }
    scan
}

/// Finds the next frame which proves that offset `at` was durable.
fn next_frame(bytes: &[u8], salt: u32, at: usize) -> Option<usize> {
    let mut from = at + 1;
    while let Some(rest) = bytes.get(from..) {
        let found = from + rest.iter().position(|byte| *byte == FRAME_MAGIC[0])?;
        let frame = WriteFrame::decode(&bytes[found..], salt, found as u64);
        if frame.is_some_and(|frame| frame.durable > at as u64) {
            return Some(found);
        }
        from = found + 1;
    }
    None
}

impl SegmentScan {
    /// Returns the offset at which each corrupt range begins.
    pub(super) fn damage_offsets(&self) -> impl Iterator<Item = u64> {
        self.damages
            .iter()
            .map(|damaged_range| damaged_range.offset)
    }

    fn next_index(&self) -> u64 {
        self.first + self.offsets.len() as u64
    }

    fn record_damage(&mut self, at: usize) {
        self.damages.push(DamagedRange {
            offset: at as u64,
            first: self.next_index(),
            until: u64::MAX,
        });
    }

    fn apply_record(
        &mut self,
        header: &RecordHeader,
        bytes: &[u8],
        at: usize,
        head: &SegmentHeader,
    ) {
        let body = &bytes[HEADER_SIZE..header.record_size()];
        let (meta, payload) = body.split_at(header.meta_len);
        match header.kind {
            RecordKind::Entry if head.compacted => {
                self.add_compacted_entry(header.index, at, head.count)
            }
            RecordKind::Entry => self.add_entry(header.index, at, (at + bytes.len()) as u64),
            RecordKind::HardState => self.hard_state = Some(Bytes::copy_from_slice(payload)),
            RecordKind::Purge => self.purged = Some((header.index, Bytes::copy_from_slice(meta))),
            // A compacted segment is fully purged, so it is never truncated.
            RecordKind::Truncate if head.compacted => {}
            RecordKind::Truncate => self.truncate(header.index),
        }
    }

    fn add_compacted_entry(&mut self, index: u64, at: usize, count: u64) {
        let Some(skip) = index.checked_sub(self.next_index()) else {
            return;
        };
        if index - self.first < count {
            let holes = self.offsets.len() + skip as usize;
            self.offsets.resize(holes, GONE);
            self.offsets.push(at as u32);
        }
    }

    fn add_entry(&mut self, index: u64, at: usize, size: u64) {
        if index < self.next_index() {
            // An index can repeat only if corruption hid a truncation, whose extent is then unknown.
            if self.damages.is_empty() {
                return;
            }
            self.truncate(index);
            self.offsets.fill(DAMAGED);
        }
        if self.offsets.is_empty() {
            self.first = index;
        }
        let skip = index - self.next_index();
        // Only corruption can explain a gap in the indexes.
        if skip > 0 && (self.damages.is_empty() || skip > size) {
            return;
        }
        self.offsets
            .resize(self.offsets.len() + skip as usize, DAMAGED);
        self.offsets.push(at as u32);
        for damaged_range in self.damages.iter_mut().filter(|one| one.until == u64::MAX) {
            damaged_range.until = index;
        }
    }

    /// Drops the records from `index` on.
    fn truncate(&mut self, index: u64) {
        let keep = index.saturating_sub(self.first);
        self.offsets
            .truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        if self.offsets.is_empty() {
            self.first = index;
            self.cut = Some(self.cut.map_or(index, |cut| cut.min(index)));
        }
        for damaged_range in &mut self.damages {
            damaged_range.until = damaged_range.until.min(index);
        }
    }
}

/// Rebuilds a sealed segment's record offsets by scanning it.
pub(super) fn rescan(dir: &Path, segment: &Segment) -> Result<Vec<u32>, LogError> {
    let path = segment_path(dir, segment.number);
    let failed = |error| LogError::io(&path, error);
    let bytes = read_file(&*segment.file).map_err(failed)?;
    let head = SegmentHeader::decode(&bytes).filter(|head| head.salt == segment.salt);
    let head = head.ok_or_else(|| damaged(&path, 0, segment.first))?;
    let mut found = scan(&bytes, &head, Some(segment.end));
    // If the first records are corrupt, the scan starts at a later index.
    let skipped = found.first.saturating_sub(segment.first).min(segment.count);
    let mut offsets = vec![DAMAGED; skipped as usize];
    offsets.append(&mut found.offsets);
    offsets.resize(segment.count as usize, DAMAGED);
    Ok(offsets)
}

fn damaged(path: &Path, offset: u64, first: u64) -> LogError {
    LogError::Damaged {
        path: path.to_owned(),
        offset,
        first,
        last: u64::MAX,
    }
}

pub(super) fn read_file(file: &dyn DiskFile) -> std::io::Result<Vec<u8>> {
    let size = usize::try_from(file.size()?).unwrap_or(usize::MAX);
    read_exact(file, size, 0)
}

/// The segments and state that recovery found.
#[derive(Default)]
pub(super) struct RecoveredSegments {
    /// In order; the last was the active one.
    pub(super) segments: Vec<(Segment, Option<Vec<u32>>)>,
    pub(super) recovered: Recovered,
}

/// Reads the log in `dir`.
pub(super) fn recover(disk: &dyn Disk, dir: &Path) -> Result<RecoveredSegments, LogError> {
    let mut heads = read_heads(disk, dir)?;
    super::legacy::remove_reused(disk, dir, &mut heads)?;
    remove_unwritten(disk, dir, &mut heads)?;
    let mut found = RecoveredSegments::default();
    let mut damages = Vec::new();
    // Earlier segments are truncated from this index on, by a later segment's truncation or first record.
    let mut truncated_from = u64::MAX;
    for at in (0..heads.len()).rev() {
        let (number, head, file) = &heads[at];
        let path = segment_path(dir, *number);
        let head = head.ok_or_else(|| damaged(&path, 0, 0))?;
        let newest = at + 1 == heads.len();
        let next = heads
            .get(at + 1)
            .and_then(|next| next.1.as_ref().map(|head| (next.0, head)));
        let known_end = match next {
            _ if head.compacted => Some(head.end),
            Some((next, after)) if next == number + 1 => Some(after.previous_end),
            _ => None,
        };
        // Every segment repeats the hard state and the purge mark once they exist, unless its first writes were torn.
        let known = found.recovered.hard_state.is_some() && found.recovered.purged.is_some();
        let side = side_index(disk, dir, &head, known_end).filter(|_| !newest && known);
        let segment = |first, count, end, cut| Segment {
            number: *number,
            salt: head.salt,
            first,
            count,
            end,
            cut,
            file: Arc::clone(file),
        };
        if let Some(side) = side {
            let one = segment(side.first, side.count, side.end, side.cut);
            truncated_from = truncated_from.min(one.lowest());
            found.segments.push((one, None));
            continue;
        }
        let bytes = read_file(&**file).map_err(|error| LogError::io(&path, error))?;
        let scanned = scan(&bytes, &head, known_end);
        if newest {
            let tail = bytes.get(scanned.end as usize..).unwrap_or_default();
            let used = tail
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            found.recovered.cut_bytes = used as u64;
            // The index file is written only once the successor is durable, so its presence means that the successor is lost.
            let sealed =
                !head.compacted && side_index(disk, dir, &head, Some(scanned.end)).is_some();
            found.recovered.missing_segment = sealed.then(|| (number + 1, scanned.next_index()));
        }
        for damaged_range in &scanned.damages {
            let (offset, first) = (damaged_range.offset, damaged_range.first);
            let segment = *number;
            let damage = Damage {
                segment,
                offset,
                first,
            };
            let until = damaged_range.until.min(truncated_from);
            // If the segment has no valid record, the check for gaps finds what is missing, provided that there is a purge mark to count
            // from.
            let no_valid_records = scanned.offsets.is_empty() && found.recovered.purged.is_some();
            // Records lost before a later segment's first valid record show up as a gap. Those lost at the start of the log do not.
            let beginning = at == 0 && found.recovered.purged.is_none() && scanned.first > 0;
            let gone = truncated_from <= scanned.first || (until <= scanned.first && !beginning);
            let harmless = !newest && (gone || (no_valid_records && until < u64::MAX));
            damages.push((damage, (!harmless).then_some(until)));
        }
        if !head.compacted {
            let state = &mut found.recovered;
            state.hard_state = state.hard_state.take().or(scanned.hard_state);
            state.purged = state.purged.take().or(scanned.purged);
        }
        let count = scanned.offsets.len() as u64;
        let one = segment(scanned.first, count, scanned.end, scanned.cut);
        truncated_from = truncated_from.min(one.lowest());
        found.segments.push((one, Some(scanned.offsets)));
    }
    found.segments.reverse();
    check_damages(dir, &found, damages).map(|damages| found.recovered.damages = damages)?;
    Ok(found)
}

/// Fails if any corruption may hide records that Raft needs. Each item has the index before which records may be lost, or `None` if it is
/// harmless.
fn check_damages(
    dir: &Path,
    found: &RecoveredSegments,
    damages: Vec<(Damage, Option<u64>)>,
) -> Result<Vec<Damage>, LogError> {
    let purged = found.recovered.purged.as_ref().map(|(index, _)| *index);
    let newest = found.segments.last().map(|(one, _)| one.number);
    for (damage, until) in &damages {
        let Some(until) = *until else { continue };
        let needed = purged.is_none_or(|purged| until > purged.saturating_add(1));
        if needed || Some(damage.segment) == newest {
            return Err(LogError::Damaged {
                path: segment_path(dir, damage.segment),
                offset: damage.offset,
                first: damage.first,
                last: until
                    .checked_sub(1)
                    .filter(|_| until < u64::MAX)
                    .unwrap_or(u64::MAX),
            });
        }
    }
    Ok(damages.into_iter().map(|(damage, ..)| damage).collect())
}

pub(super) type SegmentFile = (u64, Option<SegmentHeader>, Arc<dyn DiskFile>);

fn read_heads(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentFile>, LogError> {
    let mut read_heads = Vec::new();
    for name in disk.list(dir).map_err(|error| LogError::io(dir, error))? {
        let Some(number) = name.strip_suffix(".seg").and_then(|stem| stem.parse().ok()) else {
            continue;
        };
        let path = dir.join(&name);
        let failed = |error| LogError::io(&path, error);
        let file = disk.open(&path, OpenMode::Read).map_err(failed)?;
        let mut block = [0; 64];
        let read = read_full(&*file, &mut block, 0).map_err(failed)?;
        let head = SegmentHeader::decode(&block[..read]);
        let foreign = head.is_some_and(|head| head.number != number);
        // The header is durable before any record is written, so a blank header in front of data is corruption.
        let is_blank = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        let unwritten =
            foreign || (is_blank(&block) && is_blank(&read_file(&*file).map_err(failed)?));
        // Number 0 marks a file that was never written, which distinguishes it from one with a corrupt header (`None`).
        read_heads.push((
            number,
            head.filter(|_| !unwritten)
                .or(unwritten.then(unwritten_head)),
            file,
        ));
    }
    Ok(read_heads)
}

fn unwritten_head() -> SegmentHeader {
    SegmentHeader {
        number: 0,
        salt: 0,
        compacted: false,
        previous_end: 0,
        first: 0,
        count: 0,
        end: 0,
    }
}

fn remove_unwritten(
    disk: &dyn Disk,
    dir: &Path,
    heads: &mut Vec<SegmentFile>,
) -> Result<(), LogError> {
    while let Some((number, Some(head), _)) = heads.last()
        && head.number == 0
    {
        let path = segment_path(dir, *number);
        disk.remove(&path)
            .map_err(|error| LogError::io(&path, error))?;
        heads.pop();
    }
    match heads
        .iter()
        .find(|(_, head, _)| head.is_none_or(|head| head.number == 0))
    {
        Some((number, ..)) => Err(damaged(&segment_path(dir, *number), 0, 0)),
        None => Ok(()),
    }
}

fn side_index(
    disk: &dyn Disk,
    dir: &Path,
    head: &SegmentHeader,
    end: Option<u64>,
) -> Option<IndexHeader> {
    let file = disk
        .open(&index_path(dir, head.number), OpenMode::Read)
        .ok()?;
    let bytes = read_exact(&*file, INDEX_HEADER_BYTES, 0).ok()?;
    let side = IndexHeader::decode(&bytes)?;
    let same = side.number == head.number && side.salt == head.salt;
    (same && end.is_none_or(|end| end == side.end)).then_some(side)
}
