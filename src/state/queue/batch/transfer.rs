//! The entry that carries one step of a queue's transfer into the target's log.
//!
//! It has the header, the message records and the directory of a compacted entry. The encoded [`TransferStep`] lies between the records and
//! the directory, and the header has its offset in place of the number of chunks.

use bytes::{BufMut, Bytes};

use leveret_base::coding::{Reader, Truncated};
use leveret_base::{Millis, Position, PositionRun, SetId};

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
    pub stamp: Millis,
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
        stamp: Millis(record.u64().ok()?),
        set: SetId(record.u32().ok()?),
        position: Position(record.u64().ok()?),
    })
}

/// Returns the time at which the message in this slot entered its queue. All messages of a run have the same.
#[must_use]
pub fn published_at(payload: &[u8], slot: u32) -> Option<Millis> {
    first_place(payload, slot)
        .map(|place| place.stamp)
        .or_else(|| stamp(payload))
}

/// Returns the step in an entry, or `None` for an entry of another kind.
///
/// # Errors
/// [`Truncated`] if the step is invalid.
#[inline]
pub fn transfer_step(payload: &[u8]) -> Result<Option<TransferStep>, Truncated> {
    let Some(header) = payload.strip_prefix(&[MAGIC_TRANSFER, VERSION, 0, 0]) else {
        return Ok(None);
    };
    let step = payload
        .get(Reader::new(header).u32()? as usize..)
        .ok_or(Truncated)?;
    TransferStep::decode(step).map(Some)
}

/// Builds the entry for a [`TransferPlan`].
pub struct TransferEntry(CompactedEntry);

impl Default for TransferEntry {
    fn default() -> Self {
        let mut out = vec![MAGIC_TRANSFER, VERSION];
        out.resize(HEADER_SIZE, 0);
        Self(CompactedEntry {
            out,
            directory: Vec::new(),
        })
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
        let CompactedEntry { out, directory } = &mut self.0;
        for position in (0..run.count).map(|count| run.first.plus(count)) {
            let (record, start) = (
                verified_record(payload, find_record(payload, position.slot())?)?,
                out.len(),
            );
            directory.push((plan.slot_of(position), u32::try_from(start).ok()?));
            let (flags, rest) = record[8..].split_first()?;
            if flags & HAS_MOVED != 0 {
                out.put_slice(record);
                continue;
            }
            out.put_u32_le(0);
            out.put_u32_le(u32::try_from(1 + FIRST_PLACE_SIZE + rest.len()).ok()?);
            out.put_u8(flags | HAS_MOVED);
            out.put_u64_le(stamp(payload)?.0);
            out.put_u32_le(plan.source().0);
            out.put_u64_le(position.0);
            out.put_slice(rest);
            let crc = checksum(&out[start + 4..]);
            out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        }
        Some(())
    }

    /// Returns the payload, which has no stamp yet.
    #[must_use]
    pub fn finish(mut self, plan: &TransferPlan) -> Option<Bytes> {
        let offset = u32::try_from(self.size()).ok()?;
        self.0.out[4..8].copy_from_slice(&offset.to_le_bytes());
        self.0.out.put_slice(&plan.step.encode());
        self.0.finish()
    }
}
