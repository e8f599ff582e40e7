//! The entry that carries a [`TierAction`]. It has the layout of a [transfer's entry](super::transfer).
//!
//! The bodies of its messages are the chunks of an object that is kept in the log.

use bytes::Bytes;

use super::extract::{CompactedEntry, extract};
use super::transfer::trailer;
use super::{MAGIC_COMPACTED, MAGIC_TIER};
use crate::set::tier::{TierAction, TierObject, TieredRun};
use leveret_base::coding::{CodecError, Stored};

/// The flags of a chunk's record, and the lengths of its exchange, routing key and properties.
const CHUNK_PREFIX: [u8; 7] = [0; 7];

/// Returns an entry without a stamp, or `None` if the object exceeds the format's 4 GiB.
#[must_use]
pub fn tier_entry(action: &TierAction, object: &[u8]) -> Option<Bytes> {
    let mut entry = CompactedEntry::of_kind(MAGIC_TIER);
    for (chunk, slot) in object.chunks(TierObject::CHUNK_BYTES as usize).zip(0..) {
        entry.add_record(slot, &[&CHUNK_PREFIX, chunk])?;
    }
    entry.finish_with(&action.to_bytes())
}

/// Returns the action in an entry, or `None` for an entry of another kind.
///
/// # Errors
/// The action is invalid.
#[inline]
pub fn tier_action(payload: &[u8]) -> Result<Option<TierAction>, CodecError> {
    trailer(payload, MAGIC_TIER)?
        .map(TierAction::from_bytes)
        .transpose()
}

/// Builds a payload with exactly these messages, in their current slots, from an object's payloads. Returns `None` if one is missing or
/// corrupt.
#[must_use]
pub fn tiered_messages(
    parts: &[Bytes],
    TieredRun {
        run,
        stored,
        origin,
    }: TieredRun,
) -> Option<Bytes> {
    let payload = extract(parts, &[stored.slots()])?;
    let Some(set) = origin else {
        return Some(payload);
    };
    let mut entry = CompactedEntry::of_kind(MAGIC_COMPACTED);
    for (slot, at) in run.slots().zip(0..) {
        entry.add_moved(slot, &payload, set, stored.first.plus(at))?;
    }
    entry.finish()
}
