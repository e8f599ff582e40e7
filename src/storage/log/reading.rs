//! Reads records from the tail cache, the read cache or the disk.
//!
//! Every whole record read from disk is checked against its CRC and index. A record that fails the check is either corrupt, or was
//! overwritten after its segment was deleted. Records below the purge mark stay readable for as long as their segment exists.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::LogError;
use super::disk::{read_exact, read_full};
use super::record::{HEADER_SIZE, Record, RecordHeader, RecordKind};
use super::segment::{RecordLocation, Segment, segment_path};
use super::segment_file::{DAMAGED, GONE};
use super::wal::Log;
use leveret_base::Limit;

/// Size of the first disk read for a single record.
const INITIAL_READ_BYTES: usize = 4096;
/// Maximum size of one disk read for several records.
pub(super) const READ_AHEAD: usize = 1024 * 1024;

/// Size of the first disk read for parts of a record. It covers the headers of the record and of its payload.
const PARTS_HEAD_BYTES: usize = 96;

/// Reads a range of a record's payload.
pub type ReadPayloadPart<'a> = &'a dyn Fn(Range<usize>) -> Option<Bytes>;

impl Log {
    /// Lets `pick` read parts of a committed record's payload from the disk, given the payload's size. The record's CRC is not verified, so
    /// `pick` must verify what it reads. After a result of `None`, [`Self::get`] finds out what is wrong. Blocks.
    pub fn read_parts<T>(
        &self,
        index: u64,
        pick: impl FnOnce(usize, ReadPayloadPart<'_>) -> Option<T>,
    ) -> Option<T> {
        let location = self.locate(index, 1).ok()?;
        let (file, at) = (&*location.file, u64::from(*location.offsets.first()?));
        self.shared().counters.disk_reads.fetch_add(1, Relaxed);
        let head = Bytes::from(read_exact(file, PARTS_HEAD_BYTES, at).ok()?);
        let header = RecordHeader::decode(&head).filter(|header| {
            header.kind == RecordKind::Entry
                && header.index == index
                && at + header.record_size() as u64 <= location.end
        })?;
        let payload_at = HEADER_SIZE + header.meta_len;
        let picked = pick(header.payload_len, &|part| {
            if part.start > part.end || part.end > header.payload_len {
                return None;
            }
            let (start, end) = (payload_at + part.start, payload_at + part.end);
            match end <= head.len() {
                true => Some(head.slice(start..end)),
                false => read_exact(file, part.len(), at + start as u64)
                    .ok()
                    .map(Bytes::from),
            }
        })?;
        // The file of a deleted segment is reused, and may then hold other valid messages at the same offsets.
        (self.locate(index, 1).ok()?.salt == location.salt).then_some(picked)
    }

    /// Reads the unpurged records in `from..to_exclusive`: at most `bytes_max` bytes, but at least one record.
    ///
    /// # Errors
    /// [`LogError::Missing`] if one of them was never appended or is purged.
    pub fn read(
        &self,
        from: u64,
        to_exclusive: u64,
        bytes_max: usize,
    ) -> Result<Vec<Record>, LogError> {
        let (mut out, mut bytes, mut index) = (Vec::new(), 0, from);
        let first = self.purged().map_or(0, |(purged, _)| purged + 1);
        if from < first && from < to_exclusive {
            return Err(LogError::Missing { index: from });
        }
        while index < to_exclusive && (out.is_empty() || bytes < bytes_max) {
            let tail = self.shared().tail.read();
            let before = index;
            while index < to_exclusive
                && let Some(record) = tail.get(index)
            {
                if !out.is_empty() && bytes + record.payload.len() > bytes_max {
                    return Ok(out);
                }
                bytes += record.payload.len();
                index += 1;
                out.push(record.clone());
            }
            drop(tail);
            if index > before {
                continue;
            }
            // Raft reads a few entries at a time, so one disk read also serves the next calls.
            let more = match self.read_cached(index) {
                Some(record) => vec![record],
                None => self.read_ahead(index, READ_AHEAD)?,
            };
            for record in more {
                let fits = out.is_empty() || bytes + record.payload.len() <= bytes_max;
                if record.index >= to_exclusive || !fits {
                    return Ok(out);
                }
                if record.index != index {
                    break;
                }
                bytes += record.payload.len();
                index += 1;
                out.push(record);
            }
        }
        Ok(out)
    }

    /// Reads one record. A purged record can be read for as long as its segment exists.
    ///
    /// # Errors
    /// [`LogError::Gone`], [`LogError::Missing`], [`LogError::Damaged`], [`LogError::Io`].
    pub fn get(&self, index: u64) -> Result<Record, LogError> {
        if let Some(record) = self.cached(index) {
            self.shared().counters.tail_hits.fetch_add(1, Relaxed);
            return Ok(record);
        }
        if let Some(record) = self.shared().cache.lock().get(index) {
            self.shared().counters.read_hits.fetch_add(1, Relaxed);
            return Ok(record);
        }
        let generation = self.shared().cache.lock().generation();
        let record = self.load(index)?;
        self.shared().cache.lock().put(record.clone(), generation);
        Ok(record)
    }

    /// Returns the size of all its caches, according to its options.
    #[must_use]
    pub fn full_cache_bytes(&self) -> usize {
        let options = &self.shared().options;
        options.cache_bytes + 2 * options.read_cache_bytes
    }

    /// Sets each cache to this fraction of its size in the options.
    pub fn scale_caches(&self, fraction: f64) {
        let (shared, scaled) = (self.shared(), |bytes: usize| {
            (bytes as f64 * fraction) as usize
        });
        let read_bytes = scaled(shared.options.read_cache_bytes);
        shared
            .tail
            .write()
            .resize(scaled(shared.options.cache_bytes));
        shared.cache.lock().resize(read_bytes);
        shared.blocks.resize_cache(read_bytes);
    }

    /// A record of the tail cache. Never touches the disk. O(1).
    #[must_use]
    pub fn cached(&self, index: u64) -> Option<Record> {
        self.shared().tail.read().get(index).cloned()
    }

    /// Returns a record from the read cache. Never touches the disk.
    #[must_use]
    pub fn read_cached(&self, index: u64) -> Option<Record> {
        self.shared().cache.lock().get(index)
    }

    fn locate(&self, index: u64, count: usize) -> Result<RecordLocation, LogError> {
        // Records on disk from this index on are truncated, even if the writer has not processed the truncation yet.
        let written = self.shared().tail.read().written;
        let available = written
            .checked_sub(index)
            .filter(|available| *available > 0);
        let available = available.ok_or(LogError::Missing { index })?;
        let count = usize::try_from(available).unwrap_or(count).min(count);
        self.shared().segments.lock().locate(index, count)
    }

    /// Like [`Self::get`], but bypasses the caches.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn load(&self, index: u64) -> Result<Record, LogError> {
        let location = self.locate(index, 1)?;
        let at = location
            .offsets
            .first()
            .copied()
            .ok_or(LogError::Gone { index })?;
        let path = segment_path(&self.shared().dir, location.number);
        let failed = |error| LogError::io(&path, error);
        self.shared().counters.disk_reads.fetch_add(1, Relaxed);
        let mut bytes = vec![0; INITIAL_READ_BYTES];
        let read = read_full(&*location.file, &mut bytes, u64::from(at)).map_err(failed)?;
        bytes.truncate(read);
        if let Some(header) = RecordHeader::decode(&bytes)
            && header.record_size() > read
            && u64::from(at) + header.record_size() as u64 <= location.end
        {
            bytes.resize(header.record_size(), 0);
            let rest = &mut bytes[read..];
            read_full(&*location.file, rest, u64::from(at) + read as u64).map_err(failed)?;
        }
        parse_record(&Bytes::from(bytes), 0, index, location.salt)
            .map_err(|()| self.invalid_record_error(index, &path, at))
    }

    /// Returns the error for a record that failed validation: `Gone` if its segment was deleted meanwhile, otherwise `Damaged`.
    fn invalid_record_error(&self, index: u64, path: &Path, at: u32) -> LogError {
        if let Err(LogError::Gone { index }) = self.locate(index, 1) {
            return LogError::Gone { index };
        }
        LogError::Damaged {
            path: path.to_owned(),
            offset: u64::from(at),
            first: index,
            last: index,
        }
    }

    /// Reads records from `index` on with one disk read of about `bytes`, into the read cache too.
    ///
    /// # Errors
    /// As [`Log::get`], for the first record.
    pub fn read_ahead(&self, index: u64, bytes: usize) -> Result<Vec<Record>, LogError> {
        let bytes = bytes.clamp(INITIAL_READ_BYTES, READ_AHEAD);
        let generation = self.shared().cache.lock().generation();
        let location = self.locate(index, bytes / HEADER_SIZE)?;
        let at = location
            .offsets
            .first()
            .copied()
            .ok_or(LogError::Gone { index })?;
        // The read ends with a whole record, because the next read would fetch a partial one again.
        let ends = location
            .offsets
            .iter()
            .map(|offset| u64::from(*offset))
            .chain([location.end]);
        let lengths = ends.filter_map(|end| usize::try_from(end.checked_sub(at.into())?).ok());
        let len = lengths.filter(|len| *len <= bytes).max().unwrap_or(0);
        let path = segment_path(&self.shared().dir, location.number);
        let read = self.shared().buffers.fill(|buffer| {
            let len = len.min(buffer.len());
            let into = buffer.get_mut(..len).unwrap_or_default();
            read_full(&*location.file, into, u64::from(at))
        });
        let buffer = read.map_err(|error| LogError::io(&path, error))?;
        self.shared().counters.disk_reads.fetch_add(1, Relaxed);
        let mut out = Vec::new();
        for (skip, offset) in location.offsets.iter().enumerate() {
            let Some(from) = offset.checked_sub(at) else {
                continue;
            };
            match parse_record(&buffer, from as usize, index + skip as u64, location.salt) {
                Ok(record) => out.push(record),
                Err(()) => break,
            }
        }
        if out.is_empty() {
            return self.get(index).map(|record| vec![record]);
        }
        let mut cache = self.shared().cache.lock();
        for record in &out {
            cache.put(record.clone(), generation);
        }
        Ok(out)
    }

    /// Reads about `bytes` of the records in `from..end` that are still on disk, in order, skipping dropped ones. Returns none if there are
    /// no more. Only durable records are visible. Blocks.
    ///
    /// # Errors
    /// [`LogError::Damaged`] for the first record that fails validation; [`LogError::Io`].
    pub fn read_surviving(
        &self,
        from: u64,
        end: u64,
        bytes: usize,
    ) -> Result<Vec<Record>, LogError> {
        let mut from = from;
        loop {
            let Some((segment, offsets)) = self.next_offsets(from, end)? else {
                return Ok(Vec::new());
            };
            from = from.max(segment.first);
            let first = offsets.iter().position(|offset| *offset != GONE);
            let Some(first) = first else {
                from += offsets.len() as u64;
                continue;
            };
            let path = segment_path(&self.shared().dir, segment.number);
            from += first as u64;
            let at = offsets[first];
            if at == DAMAGED {
                return Err(LogError::Damaged {
                    path,
                    offset: 0,
                    first: from,
                    last: from,
                });
            }
            let len = usize::try_from(segment.end.saturating_sub(u64::from(at)));
            let mut buffer = vec![0; len.unwrap_or(bytes).min(bytes)];
            let read = read_full(&*segment.file, &mut buffer, u64::from(at));
            buffer.truncate(read.map_err(|error| LogError::io(&path, error))?);
            let buffer = Bytes::from(buffer);
            let mut found = Vec::new();
            for (index, offset) in (from..).zip(&offsets[first..]) {
                if *offset == GONE {
                    continue;
                }
                let Some(skip) = offset.checked_sub(at) else {
                    break;
                };
                match parse_record(&buffer, skip as usize, index, segment.salt) {
                    Ok(record) => found.push(record),
                    Err(()) => break,
                }
            }
            if found.is_empty() {
                // The record is larger than the buffer, or corrupt. A single-record read handles both cases.
                found.push(self.load(from)?);
            }
            return Ok(found);
        }
    }

    /// Returns the segment that holds the first index in `from..end`, and its record offsets from that index on.
    fn next_offsets(&self, from: u64, end: u64) -> Result<Option<(Segment, Vec<u32>)>, LogError> {
        const OFFSETS_MAX: Limit<usize> = Limit::new(1 << 16, 2);
        let mut segments = self.shared().segments.lock();
        let at = segments
            .sealed
            .partition_point(|one| one.first + one.count <= from);
        let (segment, all) = match segments.sealed.get(at).cloned() {
            Some(segment) => (segment, segments.offsets(at)?),
            None => {
                let active = &segments.active;
                let past = active.first + active.count <= from;
                if active.count == 0 || past {
                    return Ok(None);
                }
                (active.clone(), Arc::new(segments.active_offsets.clone()))
            }
        };
        let start = from.max(segment.first);
        if start >= end {
            return Ok(None);
        }
        let skip = (start - segment.first) as usize;
        let remaining = usize::try_from(end - start).unwrap_or(OFFSETS_MAX.get());
        let offsets = all.iter().skip(skip).take(remaining.min(OFFSETS_MAX.get()));
        let offsets = offsets.copied().collect();
        Ok(Some((segment, offsets)))
    }
}

/// Parses the record at offset `from`. Fails unless it is complete, valid and has the expected index.
pub(super) fn parse_record(
    buffer: &Bytes,
    from: usize,
    index: u64,
    salt: u32,
) -> Result<Record, ()> {
    let bytes = buffer.get(from..).ok_or(())?;
    let header = RecordHeader::decode(bytes).ok_or(())?;
    if header.kind != RecordKind::Entry || header.index != index || !header.is_valid(bytes, salt) {
        return Err(());
    }
    let meta = from + HEADER_SIZE;
    let payload = meta + header.meta_len;
    Ok(Record {
        index,
        meta: buffer.slice(meta..payload),
        payload: buffer.slice(payload..payload + header.payload_len),
    })
}
