//! A queue's pending dead letters. The broker set keeps each one until it has been published to its destination.
//!
//! From feature level 7 on, dead letters outlive their queue: deleting it moves them to `SetMachine::orphaned`.

use std::collections::BTreeSet;

use crate::set::index::{LostPages, PageContext, Piece, Run, SortedRuns};
#[cfg(doc)]
use crate::set::model::DeadLetter;
use crate::set::model::DeathReason;
use crate::set::queue::context::QueueContext;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, QueueId, Timestamp};

/// The most acceptances that one queue remembers. Beyond this, a new leader sends a dead letter to all its targets again.
const ACCEPTANCES_MAX: usize = 65_536;

/// The pending dead letters of one queue. Each holds a reference to its log entry in the [`LiveMap`](crate::set::LiveMap).
pub(crate) struct DeadLetters {
    /// A run of one message for each. Its due time is the ID, its level the reason, and its expiry [`DeadLetter::expired_at`].
    runs: SortedRuns,
    count: u64,
    bytes: u64,
    next_id: u64,
    /// The IDs of those that are being retried, each with a target that has accepted it.
    accepted: BTreeSet<(u64, QueueId)>,
}

impl Default for DeadLetters {
    fn default() -> Self {
        Self {
            runs: SortedRuns::default(),
            count: 0,
            bytes: 0,
            next_id: 1,
            accepted: BTreeSet::new(),
        }
    }
}

/// Dead letters are sorted by their IDs, which take the place of due times. No ID is so high that a transfer would shift it.
fn key_of(id: u64) -> Timestamp {
    Timestamp(id)
}

fn piece_of(first: Position, reason: DeathReason, size: u32, expires_at: Timestamp) -> Piece {
    let run = Run {
        first,
        count: 1,
        size,
        expires_at,
        group: 0,
        key: 0,
    };
    Piece::new(run, reason as u8)
}

/// Returns the reason of a run in [`DeadLetters::runs`].
pub(crate) fn reason_of(piece: &Piece) -> DeathReason {
    [
        DeathReason::Expired,
        DeathReason::MaxLen,
        DeathReason::DeliveryLimit,
    ]
    .into_iter()
    .find(|reason| *reason as u8 == piece.level)
    .unwrap_or(DeathReason::Rejected)
}

/// This is all that a snapshot has below feature level 7.
impl Stored for DeadLetters {
    fn put(&self, out: &mut Vec<u8>) {
        self.runs.front().len().put(out);
        for (id, piece) in self.runs.front().iter() {
            (id.0, (piece.run.first, reason_of(&piece), piece.run.size)).put(out);
        }
        (self.bytes, self.next_id).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (mut runs, count) = (Vec::new(), from.varint()?);
        for _ in 0..count {
            let (id, (position, reason, size)) = Stored::get(from)?;
            runs.push((key_of(id), piece_of(position, reason, size, Timestamp(0))));
        }
        let (bytes, next_id) = Stored::get(from)?;
        Ok(Self {
            runs: SortedRuns::of(runs),
            count,
            bytes,
            next_id,
            accepted: BTreeSet::new(),
        })
    }
}

impl DeadLetters {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The sum of the body sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn runs(&self) -> &SortedRuns {
        &self.runs
    }

    /// The runs, for paging them.
    pub fn runs_mut(&mut self) -> &mut SortedRuns {
        &mut self.runs
    }

    /// Adds a message that is still live, and returns its ID.
    pub fn push(
        &mut self,
        position: Position,
        reason: DeathReason,
        size: u32,
        expired_at: Timestamp,
        store: &mut PageContext,
    ) -> u64 {
        let id = self.next_id;
        self.runs.insert(
            key_of(id),
            piece_of(position, reason, size, expired_at),
            store,
        );
        self.next_id += 1;
        self.count += 1;
        self.bytes += u64::from(size);
        id
    }

    /// Drops all dead letters. Those in pages are left to the [garbage](crate::set::index::Garbage).
    pub fn clear(&mut self, context: &mut QueueContext) {
        context.release_runs(&std::mem::take(&mut self.runs));
        (self.count, self.bytes) = (0, 0);
        self.accepted.clear();
    }

    /// Removes the lost pages, and returns the number of their messages.
    pub fn give_up_pages(&mut self, lost: &LostPages, store: &mut PageContext) -> u64 {
        let (count, bytes) = self.runs.give_up_pages(lost, store);
        self.accepted.clear();
        (self.count, self.bytes) = (self.count - count, self.bytes - bytes);
        count
    }

    pub(crate) fn remove(&mut self, id: u64, context: &mut QueueContext) {
        if let Some(piece) = self.runs.remove_due(key_of(id), context.store.get_mut()) {
            self.count -= 1;
            self.bytes -= piece.run.bytes();
            context.release_entries(&piece);
        }
        for target in self.accepted_by(id) {
            self.accepted.remove(&(id, target));
        }
    }

    pub fn last_id(&self) -> u64 {
        self.next_id - 1
    }

    /// Notes that a target has stored a pending dead letter.
    pub fn accept(&mut self, id: u64, target: QueueId, store: &mut PageContext) {
        let next = self.runs.starting_at(key_of(id), 1, store);
        if next.first().is_some_and(|(pending, _)| pending.0 == id)
            && self.accepted.len() < ACCEPTANCES_MAX
        {
            self.accepted.insert((id, target));
        }
    }

    pub(crate) fn accepted_by(&self, id: u64) -> Vec<QueueId> {
        self.accepted
            .range((id, QueueId(0))..=(id, QueueId(u64::MAX)))
            .map(|(_, target)| *target)
            .collect()
    }

    /// Encodes what snapshots have from feature level 7 on.
    pub(crate) fn put_seventh(&self, out: &mut Vec<u8>) {
        self.runs
            .front()
            .iter()
            .for_each(|(_, piece)| piece.run.expires_at.put(out));
        self.count.put(out);
        self.accepted.put(out);
        self.runs.put_later(out);
    }

    pub(crate) fn get_seventh(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        let times = self.runs.front().iter().map(|_| Timestamp::get(from));
        let times: Vec<Timestamp> = times.collect::<Result<_, _>>()?;
        self.set_expiry_times(times);
        self.count = Stored::get(from)?;
        self.accepted = Stored::get(from)?;
        self.runs.get_later(from)
    }

    /// Replaces the expiry times of dead letters that have not been paged.
    pub(crate) fn set_expiry_times(&mut self, times: impl IntoIterator<Item = Timestamp>) {
        let runs = self
            .runs
            .front()
            .iter()
            .zip(times)
            .map(|((id, mut piece), time)| {
                piece.run.expires_at = time;
                (id, piece)
            });
        self.runs = SortedRuns::of(runs);
    }
}
