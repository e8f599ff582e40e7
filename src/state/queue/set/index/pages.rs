//! Cold index pages: most of a long backlog's index is stored outside the state machine.
//!
//! A page never changes, and is discarded when its runs return to memory or to another page. Its bytes depend only on the
//! commands, so every replica writes the same page under the same ID.
//!
//! The format is little-endian:
//!
//! | Field | Size | Meaning |
//! | --- | --- | --- |
//! | CRC-32 | 4 | Covers everything after it; a page that fails the check is never used |
//! | Runs | varint | At most [`RUNS_MAX`] |
//! | Per run: position delta | zigzag varint | From the previous run's first position |
//! | Count, size | varint each | Messages (plus [`GROUPED`] if a group follows), and body bytes of each |
//! | Time | varint | Expiry, or arrival in a stream, in ms plus 1; 0 for never |
//! | Group | varint | Only if the run has one |
//! | Key | 4 | Only if the run has one, which [`KEYED`] announces |
//! | After the runs | | Only in a page of [sorted runs](crate::set::index::sorted): each run's due time and delivery state |
//!
//! A page without runs belongs to a [table](crate::set::index::paged_table). One byte for the kind of its records follows, and then the
//! records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::budget::IndexBudget;
use super::relocation::{Relocation, relocated};
use leveret_base::coding::{CodecError, Reader, Stored, Truncated, Writer};
use leveret_base::{Position, Timestamp};

/// Number of runs in a page. A page that claims more is corrupt.
pub(crate) const RUNS_MAX: usize = 4096;
/// Flag in a run's count, set if a message group follows.
const GROUPED: u64 = 1 << 24;
/// Flag in a run's count, set if a key follows.
const KEYED: u64 = 1 << 25;
/// The expiry of a message that has none.
pub(crate) const NEVER: Timestamp = Timestamp(u64::MAX);

/// Messages of one entry, one size, one expiry and one group, in consecutive slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    /// Position of the first message.
    pub first: Position,
    /// Number of messages.
    pub count: u32,
    /// Body size of each message, in bytes.
    pub size: u32,
    /// Expiry time, or [`NEVER`]. In a stream, this is the arrival time instead.
    pub expires_at: Timestamp,
    /// Their message group ([`crate::set::backlog::groups`]), 0 for none.
    pub group: u32,
    /// The start of its message's [key](crate::set::model::keys), 0 for none. A run with a key has one message.
    pub key: u32,
}

impl Run {
    /// Total body bytes.
    pub fn bytes(&self) -> u64 {
        u64::from(self.count) * u64::from(self.size)
    }

    /// Whether `next` continues this run.
    pub fn is_continued_by(&self, next: &Self) -> bool {
        self.first.0 + u64::from(self.count) == next.first.0
            && self.first.index() == next.first.index()
            && self.size == next.size
            && self.expires_at == next.expires_at
            && self.group == next.group
            && self.key | next.key == 0
    }
}

/// A reference to an external page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageRef {
    pub id: u64,
    pub messages: u64,
    pub bytes: u64,
    pub index_min: u64,
    pub index_max: u64,
}

impl PageRef {
    /// The positions that the page may hold.
    pub fn positions(&self) -> Range<Position> {
        Position::new(self.index_min, 0)..Position::new(self.index_max + 1, 0)
    }

    /// Whether the page may hold one of these positions.
    pub fn may_hold(&self, positions: &BTreeSet<Position>) -> bool {
        !positions.is_empty() && positions.range(self.positions()).next().is_some()
    }

    /// Whether the page may hold a message of entries `from..=to`.
    pub fn overlaps(&self, from: u64, to: u64) -> bool {
        self.index_min <= to && self.index_max >= from
    }
}

/// An error reading a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// There is no page of this id.
    #[error("page {id} is missing")]
    Missing {
        /// The page.
        id: u64,
    },
    /// Reading it failed, which proves nothing about its bytes.
    #[error("page {id} cannot be read")]
    Unreadable {
        /// The page.
        id: u64,
    },
    /// Its bytes are not those that were written.
    #[error("page {id} is damaged")]
    Damaged {
        /// The page.
        id: u64,
    },
}

/// Storage for cold index pages. It is outside the state machine, but has the same bytes on every replica.
pub trait Pages: Send {
    /// Stores a page. The state machine assigns the IDs, and never reuses one.
    fn write(&mut self, id: u64, bytes: &[u8]);

    /// Reads a page.
    ///
    /// # Errors
    /// [`PageError`]. A query then fails, and a command stops the state machine: see
    /// [`SetMachine::page_error`](crate::set::SetMachine::page_error).
    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError>;

    /// The state machine no longer needs the page. The implementation must keep it while a durable snapshot refers to it.
    fn discard(&mut self, id: u64);

    /// The page will be read soon. This must not block.
    fn prefetch(&mut self, id: u64);

    /// When indexes move to pages. It must be the same on all replicas, so only tests use another.
    fn budget(&self) -> IndexBudget {
        IndexBudget::STANDARD
    }
}

/// Pages in memory, for a state machine that is not durable. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct MemoryPages(Arc<Mutex<BTreeMap<u64, Bytes>>>);

impl MemoryPages {
    /// Returns pages that keep their present content.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.0.lock().clone())))
    }
}

impl Pages for MemoryPages {
    fn write(&mut self, id: u64, bytes: &[u8]) {
        self.0.lock().insert(id, Bytes::copy_from_slice(bytes));
    }

    fn read(&mut self, id: u64) -> Result<Vec<u8>, PageError> {
        let page = self.0.lock().get(&id).map(|page| page.to_vec());
        page.ok_or(PageError::Missing { id })
    }

    fn discard(&mut self, id: u64) {
        self.0.lock().remove(&id);
    }

    fn prefetch(&mut self, _id: u64) {}
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

/// Writes one run; `last` is the first position of the run before it, 0 at the start.
pub(crate) fn put_run(out: &mut Vec<u8>, run: &Run, last: &mut u64) {
    out.put_varint(zigzag(run.first.0.wrapping_sub(*last) as i64));
    let grouped = if run.group == 0 { 0 } else { GROUPED };
    let keyed = if run.key == 0 { 0 } else { KEYED };
    out.put_varint(u64::from(run.count) | grouped | keyed);
    out.put_varint(u64::from(run.size));
    out.put_varint(run.expires_at.0.wrapping_add(1));
    if run.group != 0 {
        out.put_varint(u64::from(run.group));
    }
    if run.key != 0 {
        out.extend_from_slice(&run.key.to_le_bytes());
    }
    *last = run.first.0;
}

/// Reads what [`put_run`] wrote.
pub(crate) fn get_run(reader: &mut Reader<'_>, last: &mut u64) -> Result<Run, CodecError> {
    let first = last.wrapping_add(unzigzag(reader.varint()?) as u64);
    let count = reader.varint()?;
    let (grouped, keyed) = (count & GROUPED != 0, count & KEYED != 0);
    let count = u32::try_from(count & !(GROUPED | KEYED)).map_err(|_| CodecError::Inconsistent)?;
    let size = u32::try_from(reader.varint()?).map_err(|_| CodecError::Inconsistent)?;
    let expires_at = Timestamp(reader.varint()?.wrapping_sub(1));
    let group = match grouped {
        true => u32::try_from(reader.varint()?).map_err(|_| CodecError::Inconsistent)?,
        false => 0,
    };
    let slot = (first & u64::from(Position::SLOTS_MAX - 1)) as u32;
    if count == 0 || u64::from(slot) + u64::from(count) > u64::from(Position::SLOTS_MAX) {
        return Err(CodecError::Inconsistent);
    }
    *last = first;
    Ok(Run {
        first: Position(first),
        count,
        size,
        expires_at,
        group,
        key: if keyed { reader.u32()? } else { 0 },
    })
}

/// The bytes of a page with `details` after its runs.
pub(crate) fn encode_page(runs: &[Run], details: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(runs.len() * 8 + 8 + details.len());
    out.extend_from_slice(&[0; 4]);
    out.put_varint(runs.len() as u64);
    let mut last = 0;
    for run in runs {
        put_run(&mut out, run, &mut last);
    }
    out.extend_from_slice(details);
    let crc = crc32fast::hash(&out[4..]);
    out[..4].copy_from_slice(&crc.to_le_bytes());
    out
}

/// The runs of page `id`, and the bytes after them.
///
/// # Errors
/// [`PageError::Damaged`] if the bytes are not a page.
pub(crate) fn decode_page(id: u64, bytes: &[u8]) -> Result<(Vec<Run>, &[u8]), PageError> {
    let damaged = |_: Truncated| PageError::Damaged { id };
    let mut reader = Reader::new(bytes);
    let crc = reader.u32().map_err(damaged)?;
    if crc != crc32fast::hash(reader.rest()) {
        return Err(PageError::Damaged { id });
    }
    let count = reader.varint().map_err(damaged)?;
    if count > RUNS_MAX as u64 {
        return Err(PageError::Damaged { id });
    }
    let mut runs = Vec::with_capacity(count as usize);
    let mut last = 0;
    for _ in 0..count {
        runs.push(get_run(&mut reader, &mut last).map_err(|_| PageError::Damaged { id })?);
    }
    Ok((runs, reader.rest()))
}

/// The IDs of the pages that are corrupt or missing.
pub(crate) type LostPages = BTreeSet<u64>;

impl Stored for PageRef {
    fn put(&self, out: &mut Vec<u8>) {
        (self.id, self.messages, self.bytes).put(out);
        (self.index_min, self.index_max).put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let ((id, messages, bytes), (index_min, index_max)) = Stored::get(from)?;
        relocated(
            Self {
                id,
                messages,
                bytes,
                index_min,
                index_max,
            },
            from,
        )
    }
}

impl Stored for Run {
    fn put(&self, out: &mut Vec<u8>) {
        put_run(out, self, &mut 0);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let run = get_run(from, &mut 0)?;
        from.translation::<Relocation>()
            .map_or(Ok(run), |to| to.run(run))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn sample() -> Vec<Run> {
        (0..100u32)
            .map(|i| Run {
                first: Position::new(u64::from(1000 - i * 7), i),
                count: i + 1,
                size: i * 1000,
                key: i % 5,
                expires_at: if i % 3 == 0 {
                    NEVER
                } else {
                    Timestamp(u64::from(i))
                },
                group: if i % 5 == 0 { u32::MAX - i } else { 0 },
            })
            .collect()
    }

    #[test]
    fn page_round_trips_with_positions_in_any_order() {
        let runs = sample();
        assert_eq!(
            decode_page(7, &encode_page(&runs, b"more")),
            Ok((runs, &b"more"[..]))
        );
    }

    #[test]
    fn a_page_with_any_byte_changed_is_damaged() {
        let good = encode_page(&sample(), &[]);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(
                decode_page(7, &bad),
                Err(PageError::Damaged { id: 7 }),
                "byte {at}"
            );
        }
        for cut in 0..good.len() {
            assert!(decode_page(7, &good[..cut]).is_err());
        }
    }
}
