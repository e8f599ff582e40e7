//! The commands and queries of [dead letters](crate::set::queue::work::dead_letters), including those of deleted queues.

use super::SetMachine;
use super::work_queue_mut;
use crate::set::index::{DuePiece, PageError};
use crate::set::model::{DeadLetter, OldRule};
use crate::set::queue::{DeadLetters, reason_of};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{QueueId, Timestamp};

impl SetMachine {
    /// Returns each queue's dead letters, including those of deleted queues.
    pub(super) fn all_dead_letters(&self) -> impl Iterator<Item = (QueueId, &DeadLetters)> + Clone {
        let of_queues = self
            .queues
            .iter()
            .filter_map(|(id, queue)| Some((*id, queue.dead_letters()?)));
        let orphaned = self.orphaned.iter().map(|(id, letters)| (*id, letters));
        of_queues
            .chain(orphaned)
            .filter(|(_, letters)| !letters.is_empty())
    }

    /// Returns the queues that have dead letters, each with its [`Self::last_dead_letter`].
    pub fn queues_with_dead_letters(&self) -> impl Iterator<Item = (QueueId, u64)> + '_ {
        self.all_dead_letters()
            .map(|(queue, letters)| (queue, letters.last_id()))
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
                .runs()
                .starting_at(Timestamp(id.saturating_add(1)), max, store)
        })?;
        Ok(runs.into_iter().map(letter).collect())
    }

    /// Returns the last ID that a queue has given to a dead letter, if any is pending.
    #[must_use]
    pub fn last_dead_letter(&self, queue: QueueId) -> Option<u64> {
        let letters = self.dead_letters_of(queue)?;
        (!letters.is_empty()).then(|| letters.last_id())
    }

    /// Whether this broker set has neither the queue nor any of its dead letters.
    #[must_use]
    pub fn has_nothing_of(&self, queue: QueueId) -> bool {
        !(self.has_queue(queue)
            || self.transfers.frozen.contains_key(&queue)
            || self.orphaned.contains_key(&queue))
    }

    fn dead_letters_of(&self, queue: QueueId) -> Option<&DeadLetters> {
        let owner = self
            .transfers
            .frozen
            .get(&queue)
            .map_or(self, |frozen| &frozen.state);
        let existing = owner
            .queues
            .get(&queue)
            .and_then(|queue| queue.dead_letters());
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
                .and_then(|queue| queue.dead_letters_mut());
            existing
                .or(self.orphaned.get_mut(&id))
                .ok_or(CodecError::Inconsistent)?
                .get_seventh(from)?;
        }
        Ok(())
    }

    pub(super) fn forget_expiry_times(&mut self) {
        for letters in self
            .queues
            .values_mut()
            .filter_map(|queue| queue.dead_letters_mut())
        {
            letters.set_expiry_times(std::iter::repeat(Timestamp(0)));
        }
    }

    /// Returns the targets that a retry of a dead letter must leave out.
    #[must_use]
    pub fn dead_letter_accepted_by(&self, letter: &DeadLetter) -> Vec<QueueId> {
        self.dead_letters_of(letter.queue)
            .map_or_else(Vec::new, |letters| letters.accepted_by(letter.id))
    }

    pub(super) fn accept_dead_letter(&mut self, queue: QueueId, id: u64, target: QueueId) {
        if let Some(queue) = work_queue_mut(&mut self.queues, queue) {
            queue
                .dead_letters_mut()
                .accept(id, target, self.context.store.get_mut());
        }
    }

    /// Removes a dead letter that has been published.
    pub(super) fn remove_dead_letter(&mut self, queue: QueueId, id: u64) {
        if let Some(queue) = work_queue_mut(&mut self.queues, queue) {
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
    pub(crate) fn pending_dead_letters(&self) -> Vec<DeadLetter> {
        let queues = self.queues_with_dead_letters();
        queues
            .flat_map(|(queue, _)| self.dead_letters_after(queue, 0, usize::MAX).unwrap())
            .collect()
    }
}
