//! A queue's pending dead letters. The broker set keeps each one until it has been published to its destination.
//!
//! From feature level 7 on, dead letters outlive their queue: deleting it moves them to `SetMachine::orphaned`.

use std::collections::BTreeMap;

use super::LiveMap;
use super::effect::{DeadLetter, DeathReason};
use super::legacy::OldRule;
use super::machine::SetMachine;
use super::stored::{In, Out, Stored, fields};
use leveret_base::coding::Truncated;
use leveret_base::{Millis, Position, QueueId, limits};

/// The pending dead letters of one queue. Each holds a reference to its log entry in the [`LiveMap`].
#[derive(Debug)]
pub(super) struct DeadLetters {
    /// By ID, each with its body size.
    pending: BTreeMap<u64, (Position, DeathReason, u32)>,
    bytes: u64,
    next_id: u64,
    /// When they expired: the first ID for each time. Snapshots have this from feature level 7 on.
    times: BTreeMap<u64, Millis>,
}

fields!(
    DeadLetters {
        pending,
        bytes,
        next_id
    } + { times }
);

impl Default for DeadLetters {
    fn default() -> Self {
        Self {
            pending: BTreeMap::new(),
            bytes: 0,
            next_id: 1,
            times: BTreeMap::new(),
        }
    }
}

impl DeadLetters {
    pub fn count(&self) -> u64 {
        self.pending.len() as u64
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The sum of the body sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The position, reason and body size of each dead letter, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (Position, DeathReason, u32)> + '_ {
        self.pending.values().copied()
    }

    /// Adds a message that is still live, and returns its ID.
    pub fn push(
        &mut self,
        position: Position,
        reason: DeathReason,
        size: u32,
        expired_at: Millis,
    ) -> u64 {
        let id = self.next_id;
        if self.expired_at(id) != expired_at {
            self.times.insert(id, expired_at);
        }
        self.next_id += 1;
        self.pending.insert(id, (position, reason, size));
        self.bytes += u64::from(size);
        id
    }

    fn expired_at(&self, id: u64) -> Millis {
        let time = self.times.range(..=id).next_back();
        time.map_or(Millis(0), |(_, time)| *time)
    }

    /// Drops all dead letters.
    pub fn clear(&mut self, live: &mut LiveMap) {
        for (position, ..) in std::mem::take(&mut self.pending).into_values() {
            live.remove(position, 1);
        }
        self.bytes = 0;
        self.times.clear();
    }

    fn remove(&mut self, id: u64, live: &mut LiveMap) {
        if let Some((position, _, size)) = self.pending.remove(&id) {
            self.bytes -= u64::from(size);
            live.remove(position, 1);
            self.forget_time(id);
        }
    }

    /// Forgets the time of a removed dead letter, unless a pending one has the same.
    fn forget_time(&mut self, id: u64) {
        let Some((&first, _)) = self.times.range(..=id).next_back() else {
            return;
        };
        let end = self
            .times
            .range(id + 1..)
            .next()
            .map_or(u64::MAX, |(end, _)| *end);
        if self.pending.range(first..end).next().is_none() {
            self.times.remove(&first);
        }
    }

    fn after(&self, queue: QueueId, id: u64) -> impl Iterator<Item = DeadLetter> + '_ {
        let later = self.pending.range(id.saturating_add(1)..);
        later.map(move |(&id, &(position, reason, _))| DeadLetter {
            queue,
            id,
            position,
            reason,
            expired_at: self.expired_at(id),
        })
    }
}

impl SetMachine {
    /// Returns the pending dead letters, for a new leader. For an at-least-once queue, returns only as many as may be in flight at once.
    /// O(queues + dead letters).
    #[must_use]
    pub fn pending_dead_letters(&self) -> Vec<DeadLetter> {
        let of_queues = self.queues.values().flat_map(|queue| {
            let max = if queue.config().at_least_once {
                limits::RETAINED_IN_FLIGHT_MAX
            } else {
                usize::MAX
            };
            queue.dead_letters().after(queue.id(), 0).take(max)
        });
        let orphaned = self.orphaned.iter();
        let orphaned = orphaned.flat_map(|(queue, letters)| letters.after(*queue, 0));
        of_queues.chain(orphaned).collect()
    }

    /// The next dead letters of a queue after the one with this ID, in order.
    #[must_use]
    pub fn dead_letters_after(&self, queue: QueueId, id: u64, max: usize) -> Vec<DeadLetter> {
        let letters = self.dead_letters_of(queue).into_iter();
        let later = letters.flat_map(|letters| letters.after(queue, id));
        later.take(max).collect()
    }

    /// The ID of a queue's newest dead letter.
    #[must_use]
    pub fn last_dead_letter(&self, queue: QueueId) -> Option<u64> {
        let (id, _) = self.dead_letters_of(queue)?.pending.last_key_value()?;
        Some(*id)
    }

    /// Whether this broker set has neither the queue nor any of its dead letters.
    #[must_use]
    pub fn has_nothing_of(&self, queue: QueueId) -> bool {
        self.dead_letters_of(queue).is_none()
    }

    fn dead_letters_of(&self, queue: QueueId) -> Option<&DeadLetters> {
        let existing = self.queues.get(&queue).map(|queue| queue.dead_letters());
        existing.or_else(|| self.orphaned.get(&queue))
    }

    /// Writes the times of all dead letters.
    pub(super) fn put_expiry_times(&self, out: &mut Out) {
        let of_queues = self
            .queues
            .values()
            .map(|queue| (queue.id(), queue.dead_letters()));
        let all = of_queues.chain(self.orphaned.iter().map(|(id, letters)| (*id, letters)));
        let timed = all.filter(|(_, letters)| !letters.times.is_empty());
        let timed = timed.map(|(id, letters)| (id, letters.times.clone()));
        timed.collect::<Vec<_>>().put(out);
    }

    pub(super) fn get_expiry_times(&mut self, from: In<'_, '_>) -> Result<(), Truncated> {
        for (id, times) in Vec::<(QueueId, BTreeMap<u64, Millis>)>::get(from)? {
            let existing = self
                .queues
                .get_mut(&id)
                .map(|queue| queue.dead_letters_mut());
            existing
                .or(self.orphaned.get_mut(&id))
                .ok_or(Truncated)?
                .times = times;
        }
        Ok(())
    }

    pub(super) fn forget_expiry_times(&mut self) {
        for queue in self.queues.values_mut() {
            queue.dead_letters_mut().times.clear();
        }
    }

    /// Removes a dead letter that has been published.
    pub(super) fn remove_dead_letter(&mut self, queue: QueueId, id: u64) {
        let live = &mut self.context.live;
        if let Some(queue) = self.queues.get_mut(&queue) {
            queue.dead_letters_mut().remove(id, live);
        } else if let Some(letters) = self.orphaned.get_mut(&queue) {
            letters.remove(id, live);
            if letters.is_empty() {
                self.orphaned.remove(&queue);
            }
        }
    }

    /// Takes over the dead letters of a queue that is being deleted.
    pub(super) fn orphan_dead_letters(&mut self, queue: QueueId, mut letters: DeadLetters) {
        if self.rules.include(OldRule::DeadLettersGoWithTheirQueue) {
            letters.clear(&mut self.context.live);
        }
        if !letters.is_empty() {
            self.orphaned.insert(queue, letters);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn dead_letters_keep_their_times_in_whichever_order_they_are_removed() {
        let (mut letters, mut live) = (DeadLetters::default(), LiveMap::default());
        let mut expected = BTreeMap::new();
        for (index, time) in (1..).zip([5, 5, 6, 7, 7, 9]) {
            let position = Position::new(index, 0);
            live.add(position, 1);
            let id = letters.push(position, DeathReason::Expired, 1, Millis(time));
            expected.insert(id, Millis(time));
        }
        for id in [3, 1, 6, 5, 2, 4] {
            letters.remove(id, &mut live);
            expected.remove(&id);
            let found = letters
                .after(QueueId(1), 0)
                .map(|one| (one.id, one.expired_at));
            assert_eq!(found.collect::<BTreeMap<_, _>>(), expected);
        }
        assert!(letters.times.is_empty());
    }
}
