//! Builds compacted entries, which hold some of an entry's messages and none of its commands.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use leveret_base::coding::Reader;

use super::message::{find_record, verified_record};
use super::{HEADER_SIZE, MAGIC_BATCH, MAGIC_COMPACTED, VERSION};

/// Unwanted messages between wanted ones are read too if they take about this much, because that is cheaper than another read.
const GAP_BYTES_MAX: usize = 512;

pub(super) struct CompactedEntry {
    pub out: Vec<u8>,
    pub directory: Vec<(u32, u32)>,
}

impl CompactedEntry {
    /// Begins an entry with the stamp in this header.
    fn new(header: &[u8]) -> Option<Self> {
        let mut out = Vec::with_capacity(256);
        out.put_u8(MAGIC_COMPACTED);
        out.put_u8(VERSION);
        out.put_bytes(0, 6);
        out.put_slice(header.get(8..16)?);
        out.put_bytes(0, HEADER_SIZE - 16);
        let directory = Vec::new();
        Some(Self { out, directory })
    }

    /// Adds the record at `offset` of `bytes`, if its CRC is valid.
    fn add(&mut self, slot: u32, bytes: &[u8], offset: usize) -> Option<()> {
        let record = verified_record(bytes, offset)?;
        self.directory
            .push((slot, u32::try_from(self.out.len()).ok()?));
        // The second term is room for the directory, so that a large message is not copied again.
        self.out.reserve(record.len() + 8 * self.directory.len());
        self.out.put_slice(record);
        Some(())
    }

    pub fn finish(mut self) -> Option<Bytes> {
        let count = u32::try_from(self.directory.len()).ok()?;
        let offset = u32::try_from(self.out.len()).ok()?;
        self.out[16..20].copy_from_slice(&count.to_le_bytes());
        self.out[20..24].copy_from_slice(&offset.to_le_bytes());
        for (slot, offset) in self.directory {
            self.out.put_u32_le(slot);
            self.out.put_u32_le(offset);
        }
        Some(self.out.into())
    }
}

/// Builds a compacted entry with the messages in `slots`, which ascend. `parts` are payloads of one entry, in the order of their slots.
/// Returns `None` if a message is missing or corrupt.
#[must_use]
pub fn extract(mut parts: &[Bytes], slots: &[Range<u32>]) -> Option<Bytes> {
    let mut entry = CompactedEntry::new(parts.first()?)?;
    for slot in slots.iter().cloned().flatten() {
        loop {
            let (part, later) = parts.split_first()?;
            match find_record(part, slot) {
                Some(offset) => break entry.add(slot, part, offset)?,
                None => parts = later,
            }
        }
    }
    entry.finish()
}

/// Returns the number of messages in an entry's payload.
#[must_use]
#[inline]
pub fn message_count(payload: &[u8]) -> u32 {
    let count = payload.get(16..).and_then(<[u8]>::first_chunk);
    count.map_or(0, |count| u32::from_le_bytes(*count))
}

/// Like [`extract`], for a batch of `size` bytes of which `read` returns ranges. Returns `None` if the whole entry has to be read instead:
/// it is compacted or corrupt, or every message is wanted.
///
/// The header and the directory have no CRC of their own. A corrupt offset that happens to be that of another message is recognised because
/// the offsets must ascend, including those of the neighbouring slots.
pub fn extract_by_reading(
    size: usize,
    slots: &[Range<u32>],
    read: &dyn Fn(Range<usize>) -> Option<Bytes>,
) -> Option<Bytes> {
    let header = read(0..HEADER_SIZE)?;
    let count = message_count(&header);
    let directory = Reader::new(header.get(20..)?).u32().ok()?;
    let is_batch = header.starts_with(&[MAGIC_BATCH, VERSION])
        && directory as usize + count as usize * 4 == size;
    if !is_batch
        || slots.last()?.end > count
        || slots.iter().map(Range::len).sum::<usize>() == count as usize
    {
        return None;
    }
    let gap_max = GAP_BYTES_MAX * count as usize / size;
    let mut entry = CompactedEntry::new(&header)?;
    for group in slots.chunk_by(|one, next| (one.end..next.start).len() <= gap_max) {
        let (first, end) = (group.first()?.start, group.last()?.end);
        let (low, high) = (first.saturating_sub(1), count.min(end + 1));
        let words =
            read(directory as usize + low as usize * 4..directory as usize + high as usize * 4)?;
        let words = words
            .as_chunks::<4>()
            .0
            .iter()
            .map(|word| u32::from_le_bytes(*word));
        let offsets: Vec<u32> = words.chain([directory]).collect();
        if !offsets.is_sorted_by(|one, next| one < next) {
            return None;
        }
        let offset = |slot: u32| Some(*offsets.get(slot.checked_sub(low)? as usize)? as usize);
        let records = read(offset(first)?..offset(end)?)?;
        for slot in group.iter().cloned().flatten() {
            entry.add(slot, &records, offset(slot)?.checked_sub(offset(first)?)?)?;
        }
    }
    entry.finish()
}

#[cfg(test)]
mod test {
    #![allow(clippy::single_range_in_vec_init, reason = "slot lists are ranges")]

    use std::cell::Cell;

    use super::*;
    use crate::batch::{BatchBuilder, MessageFlags, MessageParts, PublishOptions, message};
    use leveret_base::{NodeId, PipeId, QueueId};

    /// Returns an entry of 64 messages, each of whose body repeats its slot.
    fn entry(body_size: usize) -> Bytes {
        let mut builder = BatchBuilder::default();
        for slot in 0..64 {
            let parts = MessageParts {
                flags: MessageFlags::default(),
                exchange: b"",
                routing_key: b"key",
                bcc_keys: &[],
                properties: &[0, 0],
                body: &[vec![slot; body_size]],
            };
            builder.publish(&[QueueId(1)], PublishOptions::default(), &parts);
        }
        let (node, incarnation) = (NodeId(1), 1);
        builder.close(PipeId { node, incarnation }, 1).freeze()
    }

    #[test]
    fn parts_of_an_entry_are_joined() {
        let entry = [entry(10)];
        let parts = [0..4, 4..5, 9..20].map(|slots| extract(&entry, &[slots]).unwrap());
        let wanted = [2..5, 10..11];
        assert_eq!(
            extract(&parts, &wanted).unwrap(),
            extract(&entry, &wanted).unwrap()
        );
        assert_eq!(extract(&parts, &[4..6]), None);
    }

    #[test]
    fn reading_fetches_little_more_than_the_wanted_messages() {
        let (entry, fetched) = (entry(1000), Cell::new(0));
        let read = |part: Range<usize>| {
            fetched.set(fetched.get() + part.len());
            Some(entry.slice(part))
        };
        let wanted = [0..1, 7..9, 63..64];
        let found = extract_by_reading(entry.len(), &wanted, &read).unwrap();
        assert_eq!(Some(found), extract(std::slice::from_ref(&entry), &wanted));
        assert!(fetched.get() < 4300, "{fetched:?}");
    }

    #[test]
    fn no_flipped_bit_makes_reading_return_another_message() {
        // With some body size, the distance between two records is a power of two.
        for body_size in 0..32 {
            let good = entry(body_size);
            for bit in (0..HEADER_SIZE)
                .chain(good.len() - 64 * 4..good.len())
                .flat_map(|at| at * 8..at * 8 + 8)
            {
                let mut bad = good.to_vec();
                bad[bit / 8] ^= 1 << (bit % 8);
                let read = |part: Range<usize>| bad.get(part).map(Bytes::copy_from_slice);
                for slot in [0, 31, 63] {
                    if let Some(found) = extract_by_reading(bad.len(), &[slot..slot + 1], &read) {
                        assert_eq!(message(&found, slot), message(&good, slot));
                    }
                }
            }
        }
    }
}
