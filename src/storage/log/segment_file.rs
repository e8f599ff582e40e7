//! The formats of a segment's header block and of a sealed segment's index file. Integers are little-endian.
//!
//! The header of `<number>.seg`, padded with zeros to 4 KiB:
//!
//! | Offset | Size | Field | Notes |
//! | --- | --- | --- | --- |
//! | 0 | 8 | magic "LVRTSEG" and version 1 | |
//! | 8 | 8 | number | Orders the segments. Must match the file name, which detects misplaced files |
//! | 16 | 4 | salt | Chosen at random each time the file is reused |
//! | 20 | 4 | compacted: 0 or 1 | A compacted segment has gaps |
//! | 24 | 8 | end of the previous segment | Everything before it was durable when this segment began |
//! | 32 | 8 | first index | Of the range that a compacted segment covers; otherwise 0 |
//! | 40 | 8 | count | Of that range; otherwise 0 |
//! | 48 | 8 | end | Of a compacted segment's records; otherwise 0 |
//! | 56 | 4 | CRC | Covers bytes 0..56 |
//!
//! A sealed segment's end may be followed by one more frame with a truncation record, if a later truncation reached into the segment or
//! removed everything after it. See the `recovery` module.
//!
//! `<number>.idx` holds: magic "LVRTIDX" and version 1 (8 bytes), number (8), salt (4), zero (4), first index (8), count (8), end (8),
//! truncation index (8; `u64::MAX` if none), a CRC of all these (4), `count` offsets (4 each; 0 = dropped, 1 = damaged), and a CRC of the
//! offsets (4). If the file is lost, a scan of the segment rebuilds it. A different salt means that it belongs to an earlier use of the
//! segment file.

use leveret_base::coding::{Reader, Truncated};

/// The offset at which records begin, after the header block.
pub(super) const RECORDS_START: u64 = 4096;
/// Offset of a record that was dropped.
pub(super) const GONE: u32 = 0;
/// Offset of a record that could not be read.
pub(super) const DAMAGED: u32 = 1;
/// Size of an index file's header, which precedes the offsets.
pub(super) const INDEX_HEADER_BYTES: usize = 60;
const SEGMENT_MAGIC: &[u8; 8] = b"LVRTSEG\x01";
const INDEX_MAGIC: &[u8; 8] = b"LVRTIDX\x01";

/// A segment's header block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    pub(super) salt: u32,
    pub(super) compacted: bool,
    pub(super) previous_end: u64,
    pub(super) first: u64,
    pub(super) count: u64,
    pub(super) end: u64,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(RECORDS_START as usize);
        out.extend_from_slice(SEGMENT_MAGIC);
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.salt.to_le_bytes());
        out.extend_from_slice(&u32::from(self.compacted).to_le_bytes());
        for word in [self.previous_end, self.first, self.count, self.end] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
        out.resize(RECORDS_START as usize, 0);
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        Self::parse(bytes).ok().flatten()
    }

    fn parse(bytes: &[u8]) -> Result<Option<Self>, Truncated> {
        let mut reader = Reader::new(bytes);
        let magic = reader.bytes(8)? == SEGMENT_MAGIC;
        let head = Self {
            number: reader.u64()?,
            salt: reader.u32()?,
            compacted: reader.u32()? != 0,
            previous_end: reader.u64()?,
            first: reader.u64()?,
            count: reader.u64()?,
            end: reader.u64()?,
        };
        let crc = crc32fast::hash(&bytes[..reader.offset()]);
        Ok((magic && reader.u32()? == crc).then_some(head))
    }
}

/// The header of an index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexHeader {
    pub(super) number: u64,
    pub(super) salt: u32,
    pub(super) first: u64,
    pub(super) count: u64,
    pub(super) end: u64,
    /// Records from this index on are truncated in earlier segments.
    pub(super) cut: Option<u64>,
}

impl IndexHeader {
    pub(super) fn encode(&self, offsets: &[u32]) -> Vec<u8> {
        let mut out = Vec::with_capacity(INDEX_HEADER_BYTES + offsets.len() * 4 + 4);
        out.extend_from_slice(INDEX_MAGIC);
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.salt.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        let cut = self.cut.unwrap_or(u64::MAX);
        for word in [self.first, self.count, self.end, cut] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
        for offset in offsets {
            out.extend_from_slice(&offset.to_le_bytes());
        }
        let crc = crc32fast::hash(&out[INDEX_HEADER_BYTES..]);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        Self::parse(bytes).ok().flatten()
    }

    fn parse(bytes: &[u8]) -> Result<Option<Self>, Truncated> {
        let mut reader = Reader::new(bytes);
        let magic = reader.bytes(8)? == INDEX_MAGIC;
        let (number, salt, _zero) = (reader.u64()?, reader.u32()?, reader.u32()?);
        let head = Self {
            number,
            salt,
            first: reader.u64()?,
            count: reader.u64()?,
            end: reader.u64()?,
            cut: Some(reader.u64()?).filter(|cut| *cut != u64::MAX),
        };
        let crc = crc32fast::hash(&bytes[..reader.offset()]);
        Ok((magic && reader.u32()? == crc).then_some(head))
    }

    /// Returns the offsets that follow the header, if the whole file in `bytes` is valid.
    pub(super) fn offsets(&self, bytes: &[u8]) -> Option<Vec<u32>> {
        let (body, crc) = bytes.get(INDEX_HEADER_BYTES..)?.split_last_chunk::<4>()?;
        let valid = body.len() as u64 == self.count.checked_mul(4)?
            && crc32fast::hash(body) == u32::from_le_bytes(*crc);
        let words = body.as_chunks::<4>().0.iter();
        valid.then(|| words.map(|word| u32::from_le_bytes(*word)).collect())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn headers_round_trip_and_detect_a_flipped_byte() {
        let head = SegmentHeader {
            number: 3,
            salt: 77,
            compacted: true,
            previous_end: 5000,
            first: 9,
            count: 4,
            end: 8000,
        };
        let mut bytes = head.encode();
        assert_eq!(bytes.len() as u64, RECORDS_START);
        assert_eq!(
            bytes[..24],
            *b"LVRTSEG\x01\x03\0\0\0\0\0\0\0\x4d\0\0\0\x01\0\0\0"
        );
        assert_eq!(SegmentHeader::decode(&bytes), Some(head));
        for at in 0..60 {
            bytes[at] ^= 4;
            assert_eq!(SegmentHeader::decode(&bytes), None);
            bytes[at] ^= 4;
        }
        let index = IndexHeader {
            number: 3,
            salt: 77,
            first: 9,
            count: 2,
            end: 8000,
            cut: None,
        };
        let bytes = index.encode(&[4096, 5000]);
        assert_eq!(bytes[..20], *b"LVRTIDX\x01\x03\0\0\0\0\0\0\0\x4d\0\0\0");
        assert_eq!(IndexHeader::decode(&bytes), Some(index));
        assert_eq!(index.offsets(&bytes), Some(vec![4096, 5000]));
        assert_eq!(index.offsets(&bytes[..bytes.len() - 1]), None);
    }
}
