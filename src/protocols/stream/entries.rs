//! Reads the entries of a Publish frame, and expands its sub-entry batches.

use bytes::{Buf, Bytes};

use crate::codec::FieldReader;
use crate::expansion::{BatchHeader, Expansion, ExpansionState};

/// The bit in an entry's first byte that marks a sub-entry batch.
const BATCH_FLAG: u8 = 0x80;

/// One message of a Publish frame.
#[derive(Debug, PartialEq, Eq)]
pub struct PublishedRecord {
    /// The publishing ID of its entry.
    pub id: u64,
    /// The number of records that follow it in its entry.
    pub remaining: u16,
    /// Its filter value.
    pub filter: Option<Bytes>,
    /// The message, or `None` in place of all records of a batch that is invalid.
    pub message: Option<Bytes>,
}

/// The result of [`EntryReader::step`]. Work is counted in bytes, as in [`leveret_transport::WorkBudget`].
#[derive(Debug, PartialEq, Eq)]
pub enum EntryStep {
    /// The next record.
    Record(PublishedRecord),
    /// This much work was done on a compressed batch. The first such step of a batch expands nothing.
    Expanding(usize),
    /// A batch is invalid.
    Invalid {
        /// Its publishing ID.
        id: u64,
        /// All the work of expanding it.
        wasted_bytes: usize,
    },
    /// The frame ends inside an entry.
    Truncated,
}

/// An entry as it is in the frame.
struct RawEntry {
    id: u64,
    filter: Option<Bytes>,
    batch: Option<BatchHeader>,
    data: Bytes,
}

/// Iterates over the records of a Publish frame. An error means that the frame is truncated.
pub struct EntryReader {
    entries: FieldReader,
    has_filters: bool,
    record_bytes_max: usize,
    /// The publishing ID and the remaining records of the batch in progress, last first.
    batch: (u64, Vec<Bytes>),
    /// The batch in progress and its number of records, until it is expanded.
    expansion: Option<(Box<Expansion>, u16)>,
}

fn records(plain: Bytes, count: u16) -> Option<Vec<Bytes>> {
    let mut reader = FieldReader(plain);
    let records: Vec<_> = (0..count)
        .map(|_| reader.u32().and_then(|length| reader.take(length as usize)))
        .collect::<Option<_>>()?;
    (count > 0 && reader.0.is_empty()).then_some(records)
}

impl EntryReader {
    /// Starts at the first entry. `has_filters` is set for version 2 of Publish. A batch is invalid as a whole if one of its records is
    /// larger than `record_bytes_max`.
    #[must_use]
    pub fn new(entries: Bytes, has_filters: bool, record_bytes_max: usize) -> Self {
        Self {
            entries: FieldReader(entries),
            has_filters,
            record_bytes_max,
            batch: (0, Vec::new()),
            expansion: None,
        }
    }

    fn raw_entry(&mut self) -> Option<RawEntry> {
        // The frame ends here if the entry is truncated.
        let mut fields = FieldReader(std::mem::take(&mut self.entries.0));
        let id = fields.u64()?;
        let filter = if self.has_filters {
            fields.nullable()?
        } else {
            None
        };
        let batch = if *fields.0.first()? < BATCH_FLAG {
            None
        } else {
            Some(BatchHeader {
                codec: fields.u8()? >> 4 & 7,
                count: fields.u16()?,
                announced_bytes: fields.u32()?,
            })
        };
        let length = fields.u32()?;
        let data = fields.take(length as usize)?;
        self.entries = fields;
        Some(RawEntry {
            id,
            filter,
            batch,
            data,
        })
    }

    /// Splits the batch in progress into its records, and returns whether it is valid.
    fn split_batch(&mut self, plain: Bytes, count: u16) -> bool {
        let fits = |record: &Bytes| record.len() <= self.record_bytes_max;
        self.batch.1 = records(plain, count)
            .filter(|records| records.iter().all(fits))
            .unwrap_or_default();
        self.batch.1.reverse();
        !self.batch.1.is_empty()
    }

    fn begin_entry(&mut self) -> Option<EntryStep> {
        let RawEntry {
            id,
            filter,
            batch,
            data,
        } = self.raw_entry()?;
        let Some(header) = batch else {
            return Some(EntryStep::Record(PublishedRecord {
                id,
                remaining: 0,
                filter,
                message: Some(data),
            }));
        };
        self.batch.0 = id;
        let step = if header.codec == 0 {
            self.split_batch(data, header.count)
                .then(|| EntryStep::Record(self.batch_record()))
        } else {
            Expansion::new(header, data, self.record_bytes_max).map(|(expansion, work_bytes)| {
                self.expansion = Some((Box::new(expansion), header.count));
                EntryStep::Expanding(work_bytes)
            })
        };
        Some(step.unwrap_or(EntryStep::Invalid {
            id,
            wasted_bytes: 0,
        }))
    }

    fn expand(&mut self, mut expansion: Box<Expansion>, count: u16) -> EntryStep {
        let before = expansion.work_bytes;
        let (state, work_bytes) = (expansion.step(), expansion.work_bytes);
        let is_valid = match state {
            ExpansionState::Unfinished => {
                self.expansion = Some((expansion, count));
                true
            }
            ExpansionState::Finished(plain) => self.split_batch(plain, count),
            ExpansionState::Invalid => false,
        };
        if is_valid {
            EntryStep::Expanding(work_bytes - before)
        } else {
            EntryStep::Invalid {
                id: self.batch.0,
                wasted_bytes: work_bytes,
            }
        }
    }

    /// Takes the next record, or expands a small part of a compressed batch. Returns `None` at the end of the frame.
    pub fn step(&mut self) -> Option<EntryStep> {
        if let Some((expansion, count)) = self.expansion.take() {
            return Some(self.expand(expansion, count));
        }
        if !self.batch.1.is_empty() {
            return Some(EntryStep::Record(self.batch_record()));
        }
        (!self.is_empty()).then(|| self.begin_entry().unwrap_or(EntryStep::Truncated))
    }

    /// Drops the rest of the batch in progress, or else the next entry, without expanding it. Returns its publishing ID, or `None` if there
    /// is no complete entry.
    pub fn skip_entry(&mut self) -> Option<u64> {
        if self.expansion.take().is_some() || !std::mem::take(&mut self.batch.1).is_empty() {
            return Some(self.batch.0);
        }
        self.raw_entry().map(|entry| entry.id)
    }

    /// Passes the next records to `accept` without copying them, each with its [`PublishedRecord::id`] and [`PublishedRecord::remaining`].
    /// It stops before a record that is not accepted, that may have a filter value, or that begins a batch.
    pub fn take_accepted(&mut self, mut accept: impl FnMut(u64, u16, &[u8]) -> bool) {
        while let Some((message, rest)) = self.batch.1.split_last() {
            if !accept(self.batch.0, rest.len() as u16, message) {
                return;
            }
            self.batch.1.pop();
        }
        while !self.has_filters
            && self.expansion.is_none()
            && let Some((id, rest)) = self.entries.0.split_first_chunk()
            && let Some((length, rest)) = rest.split_first_chunk()
            && length[0] < BATCH_FLAG
            && let Some(message) = rest.get(..u32::from_be_bytes(*length) as usize)
            && accept(u64::from_be_bytes(*id), 0, message)
        {
            let taken = id.len() + length.len() + message.len();
            self.entries.0.advance(taken);
        }
    }

    /// Returns whether all records have been read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.batch.1.is_empty() && self.expansion.is_none() && self.entries.0.is_empty()
    }

    fn batch_record(&mut self) -> PublishedRecord {
        let message = self.batch.1.pop();
        PublishedRecord {
            id: self.batch.0,
            remaining: self.batch.1.len() as u16,
            filter: None,
            message,
        }
    }
}

impl Iterator for EntryReader {
    type Item = Result<PublishedRecord, ()>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            return Some(match self.step()? {
                EntryStep::Record(record) => Ok(record),
                EntryStep::Expanding(_) => continue,
                EntryStep::Invalid { .. } => Ok(self.batch_record()),
                EntryStep::Truncated => Err(()),
            });
        }
    }
}

#[cfg(test)]
mod test {
    use std::io::Write;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const PLAIN: &[u8] = b"\0\0\0\x01a\0\0\0\x02bc";

    fn batch(codec: u8, plain: &[u8], announced: u32) -> Vec<u8> {
        let mut data = Vec::new();
        match codec {
            1 => flate2::write::GzEncoder::new(&mut data, flate2::Compression::fast())
                .write_all(plain)
                .unwrap(),
            2 => snap::write::FrameEncoder::new(&mut data)
                .write_all(plain)
                .unwrap(),
            3 => lz4_flex::frame::FrameEncoder::new(&mut data)
                .auto_finish()
                .write_all(plain)
                .unwrap(),
            4 => {
                data = ruzstd::encoding::compress_to_vec(
                    plain,
                    ruzstd::encoding::CompressionLevel::Fastest,
                )
            }
            _ => data = plain.to_vec(),
        }
        [
            &7u64.to_be_bytes()[..],
            &[0x80 | codec << 4, 0, 2],
            &announced.to_be_bytes(),
            &(data.len() as u32).to_be_bytes(),
            &data,
        ]
        .concat()
    }

    fn read(entries: Vec<u8>) -> Vec<(u16, Option<Bytes>)> {
        EntryReader::new(entries.into(), false, usize::MAX)
            .flatten()
            .map(|record| (record.remaining, record.message))
            .collect()
    }

    #[test]
    fn batch_of_every_codec_is_expanded() {
        for codec in 0..=4 {
            assert_eq!(
                read(batch(codec, PLAIN, 11)),
                [(1, Some("a".into())), (0, Some("bc".into()))],
                "codec {codec}"
            );
        }
        assert_eq!(read(batch(5, PLAIN, 11)), [(0, None)]);
    }

    #[test]
    fn batch_cannot_expand_far_beyond_its_announced_length() {
        let large = [&b"\0\0\0\0\0\x10\0\0"[..], &vec![0; 1 << 20]].concat();
        assert_eq!(
            (
                read(batch(1, &large, 100)),
                read(batch(1, &large, large.len() as u32)).len()
            ),
            (vec![(0, None)], 2)
        );
    }

    /// Returns a batch of one record. Its zstd frame has `window` as its window descriptor, and is `head` and then 64 MiB of zeros.
    fn zeros(window: u8, head: &[u8], announced: u32) -> EntryReader {
        let raw_block = [&[(head.len() << 3) as u8, 0, 0], head].concat();
        let blocks = [&b"\x02\0\x10\0".repeat(511)[..], b"\x03\0\x10\0"].concat();
        let data = [&b"\x28\xb5\x2f\xfd\0"[..], &[window], &raw_block, &blocks].concat();
        let mut entry = batch(0, &data, announced);
        entry[8..11].copy_from_slice(&[0xc0, 0, 1]);
        EntryReader::new(entry.into(), false, 64 << 20)
    }

    #[test]
    fn invalid_batch_is_refused_before_most_of_it_is_expanded() {
        let cases = [
            ("data after the last record", 0x38, 0, 64 << 20),
            ("a record above the limit", 0x38, u32::MAX, 64 << 20),
            ("a window of 128 MiB", 0x88, 64 << 20, 100),
        ];
        for (name, window, length, announced) in cases {
            let mut reader = zeros(window, &length.to_be_bytes(), announced);
            let last = std::iter::from_fn(|| reader.step()).last();
            assert!(
                matches!(last, Some(EntryStep::Invalid { wasted_bytes, .. }) if wasted_bytes < 1 << 20),
                "{name}: {last:?}"
            );
        }
    }

    #[test]
    fn large_batch_is_expanded_in_small_steps() {
        let plain = [&b"\0\0\0\0\0\x10\0\0"[..], &vec![0; 1 << 20]].concat();
        for codec in 1..=4 {
            let entries = batch(codec, &plain, plain.len() as u32);
            let mut reader = EntryReader::new(entries.into(), false, usize::MAX);
            let steps: Vec<_> = std::iter::from_fn(|| reader.step()).collect();
            let records = steps
                .iter()
                .filter(|step| matches!(step, EntryStep::Record(_)));
            assert_eq!(
                (records.count(), steps.len() > 10),
                (2, true),
                "codec {codec}"
            );
        }
    }

    #[test]
    fn zstd_batch_may_declare_any_window() {
        let mut entries = batch(4, PLAIN, 11);
        entries[19 + 5] = u8::MAX;
        assert_eq!(
            read(entries),
            [(1, Some("a".into())), (0, Some("bc".into()))]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn damaged_batch_gives_all_its_records_or_none(codec in 0..5u8, at: prop::sample::Index, byte: u8) {
            let mut entries = batch(codec, PLAIN, 11);
            *at.get_mut(&mut entries[19..]) = byte;
            let records = read(entries);
            prop_assert!(matches!(records[..], [(0, None)] | [(1, Some(_)), (0, Some(_))]), "{records:?}");
        }
    }
}
