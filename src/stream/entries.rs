//! Reads the entries of a Publish frame, and expands its sub-entry batches.

use std::io::Read;

use bytes::{Buf, Bytes};

use crate::codec::FieldReader;

const UNCOMPRESSED_BYTES_MAX: u32 = 64 * 1024 * 1024;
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

/// Iterates over the records of a Publish frame. An error means that the frame is truncated.
pub struct EntryReader {
    entries: FieldReader,
    has_filters: bool,
    record_bytes_max: usize,
    /// The publishing ID and the remaining records of the batch in progress, last first.
    batch: (u64, Vec<Bytes>),
}

fn decompress(codec: u8, data: Bytes, length: u32) -> Option<Bytes> {
    let reader: Box<dyn Read + '_> = match codec {
        0 => return Some(data),
        _ if length > UNCOMPRESSED_BYTES_MAX => return None,
        1 => Box::new(flate2::read::MultiGzDecoder::new(&data[..])),
        2 => Box::new(snap::read::FrameDecoder::new(&data[..])),
        3 => Box::new(lz4_flex::frame::FrameDecoder::new(&data[..])),
        4 => Box::new(ruzstd::decoding::StreamingDecoder::new(&data[..]).ok()?),
        _ => return None,
    };
    // Some clients leave the records' own length fields out of the announced length.
    let mut plain = Vec::new();
    reader
        .take(u64::from(length) + 4 * u64::from(u16::MAX))
        .read_to_end(&mut plain)
        .ok()?;
    Some(plain.into())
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
        }
    }

    fn entry(&mut self) -> Option<PublishedRecord> {
        let fields = &mut self.entries;
        let (id, filter) = (
            fields.u64()?,
            if self.has_filters {
                fields.nullable()?
            } else {
                None
            },
        );
        if *fields.0.first()? < BATCH_FLAG {
            let length = fields.u32()?;
            return Some(PublishedRecord {
                id,
                remaining: 0,
                filter,
                message: Some(fields.take(length as usize)?),
            });
        }
        let (codec, count, plain_length, length) = (
            fields.u8()? >> 4 & 7,
            fields.u16()?,
            fields.u32()?,
            fields.u32()?,
        );
        let data = fields.take(length as usize)?;
        self.batch = (
            id,
            decompress(codec, data, plain_length)
                .and_then(|plain| records(plain, count))
                .filter(|records| {
                    records
                        .iter()
                        .all(|record| record.len() <= self.record_bytes_max)
                })
                .unwrap_or_default(),
        );
        self.batch.1.reverse();
        Some(self.batch_record())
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
        self.batch.1.is_empty() && self.entries.0.is_empty()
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
        if !self.batch.1.is_empty() {
            return Some(Ok(self.batch_record()));
        }
        (!self.entries.0.is_empty()).then(|| self.entry().ok_or_else(|| self.entries.0.clear()))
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
