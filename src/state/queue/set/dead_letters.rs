//! A queue's pending dead letters. The broker set keeps each one until it has been published to its destination.
//!
//! From feature level 7 on, dead letters outlive their queue: deleting it moves them to `SetMachine::orphaned`.

use std::collections::BTreeSet;

use super::effect::{DeadLetter, DeathReason};
use super::lease::Piece;
use super::legacy::OldRule;
use super::machine::SetMachine;
use super::page_access::PageContext;
use super::pages::{PageError, Run};
use super::queue::QueueContext;
use super::rescue::LostPages;
use super::sorted::{DuePiece, SortedRuns};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Millis, Position, QueueId};

/// The most acceptances that one queue remembers. Beyond this, a new leader sends a dead letter to all its targets again.
const ACCEPTANCES_MAX: usize = 65_536;

/// The pending dead letters of one queue. Each holds a reference to its log entry in the [`LiveMap`](super::LiveMap).
pub(super) struct DeadLetters {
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

fn piece_of(first: Position, reason: DeathReason, size: u32, expires_at: Millis) -> Piece {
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
pub(super) fn reason_of(piece: &Piece) -> DeathReason {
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
            runs.push((Millis(id), piece_of(position, reason, size, Millis(0))));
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
        expired_at: Millis,
        store: &mut PageContext,
    ) -> u64 {
        let id = self.next_id;
        self.runs.insert(
            Millis(id),
            piece_of(position, reason, size, expired_at),
            store,
        );
        self.next_id += 1;
        self.count += 1;
        self.bytes += u64::from(size);
        id
    }

    /// Drops all dead letters. Those in pages are left to [`QueueContext::purged_pages`].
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

    fn remove(&mut self, id: u64, context: &mut QueueContext) {
        if let Some(piece) = self.runs.remove_due(Millis(id), context.store.get_mut()) {
            self.count -= 1;
            self.bytes -= piece.run.bytes();
            context.release_entries(&piece);
        }
        for target in self.accepted_by(id) {
            self.accepted.remove(&(id, target));
        }
    }

    fn accepted_by(&self, id: u64) -> Vec<QueueId> {
        self.accepted
            .range((id, QueueId(0))..=(id, QueueId(u64::MAX)))
            .map(|(_, target)| *target)
            .collect()
    }

    /// Encodes what snapshots have from feature level 7 on.
    fn put_seventh(&self, out: &mut Vec<u8>) {
        self.runs
            .front()
            .iter()
            .for_each(|(_, piece)| piece.run.expires_at.put(out));
        self.count.put(out);
        self.accepted.put(out);
        self.runs.put_later(out);
    }

    fn get_seventh(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        let times = self.runs.front().iter().map(|_| Millis::get(from));
        let times: Vec<Millis> = times.collect::<Result<_, _>>()?;
        self.set_expiry_times(times);
        self.count = Stored::get(from)?;
        self.accepted = Stored::get(from)?;
        self.runs.get_later(from)
    }

    /// Replaces the expiry times of dead letters that have not been paged.
    fn set_expiry_times(&mut self, times: impl IntoIterator<Item = Millis>) {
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

impl SetMachine {
    /// Returns each queue's dead letters, including those of deleted queues.
    pub(super) fn all_dead_letters(&self) -> impl Iterator<Item = (QueueId, &DeadLetters)> + Clone {
        let of_queues = self
            .queues
            .iter()
            .map(|(id, queue)| (*id, queue.dead_letters()));
        let orphaned = self.orphaned.iter().map(|(id, letters)| (*id, letters));
        of_queues
            .chain(orphaned)
            .filter(|(_, letters)| !letters.is_empty())
    }

    /// Returns the queues that have dead letters, each with its [`Self::last_dead_letter`].
    pub fn queues_with_dead_letters(&self) -> impl Iterator<Item = (QueueId, u64)> + '_ {
        self.all_dead_letters()
            .map(|(queue, letters)| (queue, letters.next_id - 1))
    }

    /// Returns the next dead letters of a queue after the one with this ID, in order.
    ///
    /// # Errors
    /// [`PageError`] if a page cannot be read.
    pub fn dead_letters_after(
        &self,
        queue: QueueId,
        id: u64,
        max: usize,
    ) -> Result<Vec<DeadLetter>, PageError> {
        let Some(letters) = self.dead_letters_of(queue) else {
            return Ok(Vec::new());
        };
        let letter = |(id, piece): DuePiece| DeadLetter {
            queue,
            id: id.0,
            position: piece.run.first,
            reason: reason_of(&piece),
            expired_at: piece.run.expires_at,
        };
        let runs = self.context.store.query(|store| {
            letters
                .runs
                .starting_at(Millis(id.saturating_add(1)), max, store)
        })?;
        Ok(runs.into_iter().map(letter).collect())
    }

    /// Returns the last ID that a queue has given to a dead letter, if any is pending.
    #[must_use]
    pub fn last_dead_letter(&self, queue: QueueId) -> Option<u64> {
        let letters = self.dead_letters_of(queue)?;
        (!letters.is_empty()).then(|| letters.next_id - 1)
    }

    /// Whether this broker set has neither the queue nor any of its dead letters.
    #[must_use]
    pub fn has_nothing_of(&self, queue: QueueId) -> bool {
        self.dead_letters_of(queue).is_none()
    }

    fn dead_letters_of(&self, queue: QueueId) -> Option<&DeadLetters> {
        let owner = self
            .transfers
            .frozen
            .get(&queue)
            .map_or(self, |frozen| &frozen.state);
        let existing = owner.queues.get(&queue).map(|queue| queue.dead_letters());
        existing.or_else(|| self.orphaned.get(&queue))
    }

    /// Encodes the expiry times and the pages of all dead letters.
    pub(super) fn put_dead_letter_details(&self, out: &mut Vec<u8>) {
        self.all_dead_letters().count().put(out);
        for (queue, letters) in self.all_dead_letters() {
            queue.put(out);
            letters.put_seventh(out);
        }
    }

    pub(super) fn get_dead_letter_details(
        &mut self,
        from: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        for _ in 0..from.varint()? {
            let id = QueueId::get(from)?;
            let existing = self
                .queues
                .get_mut(&id)
                .map(|queue| queue.dead_letters_mut());
            existing
                .or(self.orphaned.get_mut(&id))
                .ok_or(CodecError::Inconsistent)?
                .get_seventh(from)?;
        }
        Ok(())
    }

    pub(super) fn forget_expiry_times(&mut self) {
        for queue in self.queues.values_mut() {
            queue
                .dead_letters_mut()
                .set_expiry_times(std::iter::repeat(Millis(0)));
        }
    }

    /// Returns the targets that a retry of a dead letter must leave out.
    #[must_use]
    pub fn dead_letter_accepted_by(&self, letter: &DeadLetter) -> Vec<QueueId> {
        self.dead_letters_of(letter.queue)
            .map_or_else(Vec::new, |letters| letters.accepted_by(letter.id))
    }

    pub(super) fn accept_dead_letter(&mut self, queue: QueueId, id: u64, target: QueueId) {
        let Some(letters) = self
            .queues
            .get_mut(&queue)
            .map(|queue| queue.dead_letters_mut())
        else {
            return;
        };
        let next = letters
            .runs
            .starting_at(Millis(id), 1, self.context.store.get_mut());
        if next.first().is_some_and(|(pending, _)| pending.0 == id)
            && letters.accepted.len() < ACCEPTANCES_MAX
        {
            letters.accepted.insert((id, target));
        }
    }

    /// Removes a dead letter that has been published.
    pub(super) fn remove_dead_letter(&mut self, queue: QueueId, id: u64) {
        if let Some(queue) = self.queues.get_mut(&queue) {
            queue.dead_letters_mut().remove(id, &mut self.context);
        } else if let Some(letters) = self.orphaned.get_mut(&queue) {
            letters.remove(id, &mut self.context);
            if letters.is_empty() {
                self.orphaned.remove(&queue);
            }
        }
    }

    /// Takes over the dead letters of a queue that is being deleted.
    pub(super) fn orphan_dead_letters(&mut self, queue: QueueId, mut letters: DeadLetters) {
        if self
            .context
            .rules
            .include(OldRule::DeadLettersGoWithTheirQueue)
        {
            letters.clear(&mut self.context);
        }
        if !letters.is_empty() {
            self.orphaned.insert(queue, letters);
        }
    }

    /// Returns all pending dead letters.
    #[cfg(test)]
    pub(super) fn pending_dead_letters(&self) -> Vec<DeadLetter> {
        let queues = self.queues_with_dead_letters();
        queues
            .flat_map(|(queue, _)| self.dead_letters_after(queue, 0, usize::MAX).unwrap())
            .collect()
    }
}
