//! The entry that carries one step of a queue's transfer into the target's log.
//!
//! It has the header, the message records and the directory of a compacted entry. The encoded [`TransferStep`] lies between the records and
//! the directory, and the header has its offset in place of the number of chunks.

use bytes::{BufMut, Bytes};

use leveret_base::coding::{CodecError, Reader, Stored, Truncated};
use leveret_base::{Position, PositionRun, SetId, Timestamp};

use super::extract::CompactedEntry;
use super::message::{checksum, find_record, stamp, verified_record};
use super::{HEADER_SIZE, MAGIC_TRANSFER, VERSION};
use crate::set::{TransferPlan, TransferStep};

/// The flag of a record that has a [`FirstPlace`].
pub(super) const HAS_MOVED: u8 = 16;
pub(super) const FIRST_PLACE_SIZE: usize = 20;

/// The time and the place at which a transferred message was first stored. Clients know it by values that derive from these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstPlace {
    /// The stamp of its entry.
    pub stamp: Timestamp,
    /// Its broker set.
    pub set: SetId,
    /// Its position in that set.
    pub position: Position,
}

/// Returns `None` if the message in this slot has never been transferred. Does not verify its CRC.
#[must_use]
pub fn first_place(payload: &[u8], slot: u32) -> Option<FirstPlace> {
    let mut record = Reader::new(payload.get(find_record(payload, slot)? + 8..)?);
    record.u8().ok().filter(|flags| flags & HAS_MOVED != 0)?;
    Some(FirstPlace {
        stamp: Timestamp(record.u64().ok()?),
        set: SetId(record.u32().ok()?),
        position: Position(record.u64().ok()?),
    })
}

/// Returns the time at which the message in this slot entered its queue. All messages of a run have the same.
#[must_use]
pub fn published_at(payload: &[u8], slot: u32) -> Option<Timestamp> {
    first_place(payload, slot)
        .map(|place| place.stamp)
        .or_else(|| stamp(payload))
}

/// Returns the step in an entry, or `None` for an entry of another kind.
///
/// # Errors
/// The step is invalid.
#[inline]
pub fn transfer_step(payload: &[u8]) -> Result<Option<TransferStep>, CodecError> {
    trailer(payload, MAGIC_TRANSFER)?
        .map(TransferStep::decode)
        .transpose()
}

/// Returns the entry for a step whose messages are in an object.
#[must_use]
pub fn reference_entry(step: &TransferStep) -> Option<Bytes> {
    CompactedEntry::of_kind(MAGIC_TRANSFER).finish_with(&step.to_bytes())
}

/// Returns the bytes after the records of an entry of this kind.
#[inline]
pub(super) fn trailer(payload: &[u8], magic: u8) -> Result<Option<&[u8]>, Truncated> {
    let Some(header) = payload.strip_prefix(&[magic, VERSION, 0, 0]) else {
        return Ok(None);
    };
    payload
        .get(Reader::new(header).u32()? as usize..)
        .ok_or(Truncated)
        .map(Some)
}

impl CompactedEntry {
    /// Begins an entry without a stamp.
    pub(super) fn of_kind(magic: u8) -> Self {
        let mut out = vec![magic, VERSION];
        out.resize(HEADER_SIZE, 0);
        Self {
            out,
            directory: Vec::new(),
        }
    }

    /// Adds a record with these bytes after its CRC and its length.
    pub(super) fn add_record(&mut self, slot: u32, parts: &[&[u8]]) -> Option<()> {
        let (start, out) = (self.out.len(), &mut self.out);
        self.directory.push((slot, u32::try_from(start).ok()?));
        out.put_u32_le(0);
        out.put_u32_le(u32::try_from(parts.iter().map(|part| part.len()).sum::<usize>()).ok()?);
        parts.iter().for_each(|part| out.put_slice(part));
        let crc = checksum(&out[start + 4..]);
        out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        Some(())
    }

    /// Adds a message of another broker set, with its [`FirstPlace`]. Returns `None` if it is missing or corrupt.
    pub(super) fn add_moved(
        &mut self,
        slot: u32,
        payload: &[u8],
        set: SetId,
        position: Position,
    ) -> Option<()> {
        let record = &verified_record(payload, find_record(payload, position.slot())?)?[8..];
        let (flags, rest) = record.split_first()?;
        if flags & HAS_MOVED != 0 {
            return self.add_record(slot, &[record]);
        }
        self.add_record(
            slot,
            &[
                &[flags | HAS_MOVED],
                &stamp(payload)?.0.to_le_bytes(),
                &set.0.to_le_bytes(),
                &position.0.to_le_bytes(),
                rest,
            ],
        )
    }

    pub(super) fn finish_with(mut self, trailer: &[u8]) -> Option<Bytes> {
        let offset = u32::try_from(self.out.len()).ok()?;
        self.out[4..8].copy_from_slice(&offset.to_le_bytes());
        self.out.put_slice(trailer);
        self.finish()
    }
}

/// Builds the entry for a [`TransferPlan`].
pub struct TransferEntry(CompactedEntry);

impl Default for TransferEntry {
    fn default() -> Self {
        Self(CompactedEntry::of_kind(MAGIC_TRANSFER))
    }
}

impl TransferEntry {
    /// Returns its size so far.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.out.len()
    }

    /// Adds the plan's next run from a payload that holds it. Returns `None` if a message is missing or corrupt.
    #[must_use]
    pub fn add(&mut self, plan: &TransferPlan, run: PositionRun, payload: &[u8]) -> Option<()> {
        (0..run.count)
            .map(|count| run.first.plus(count))
            .try_for_each(|position| {
                self.0
                    .add_moved(plan.slot_of(position), payload, plan.source(), position)
            })
    }

    /// Returns the payload, which has no stamp yet.
    #[must_use]
    pub fn finish(self, plan: &TransferPlan) -> Option<Bytes> {
        self.0.finish_with(&plan.step.to_bytes())
    }
}
