//! Tracks the dead letters that are being published, per queue and in ID order. Each is published once, however many are dead-lettered
//! together.
//!
//! Waiting dead letters stay in their broker set's state machine, from which a queue's next ones are fetched when there is room. A
//! notification from the broker set only signals that a fetch is needed. A retried dead letter remembers which queues have already accepted
//! it (`x-dead-letter-strategy: at-least-once`; `rabbit_fifo_dlx` in RabbitMQ).
//!
//! Every dead letter of a queue up to `last` has been started, and none is started again before the state machine has released it. No queue
//! waits for another. This module does no I/O and reads no clock. Routing and publishing are in `dead_letter`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::time::Instant;

use leveret_base::{Position, QueueId, SetId};

/// The maximum number of a queue's set-aside dead letters that are being retried. The others take turns with them.
const RETRIED_ASIDE_MAX: usize = 256;

/// With this many set aside, a queue's further dead letters wait in its state machine, which pages them.
const WAITING_ASIDE_MAX: usize = 65_536;

/// Identifies a dead letter by its source broker set and queue, and its ID there.
pub(crate) type DeadLetterKey = (SetId, QueueId, u64);

/// The ID in the key of a retry that repeats a fetch. No dead letter has it.
pub(crate) const FETCH: u64 = 0;

/// The results of the earlier attempts to publish a dead letter.
#[derive(Debug, Default)]
struct Attempts {
    /// The message that the attempts were for.
    position: Option<Position>,
    accepted_by: Vec<QueueId>,
    /// How many of them have been reported to the state machine.
    recorded: usize,
    failures: u32,
}

#[derive(Debug, Default)]
struct QueueProgress {
    in_flight: BTreeMap<u64, Attempts>,
    /// Those of `in_flight` that were set aside and are being retried.
    retried_aside: BTreeSet<u64>,
    /// Those of `in_flight` that were set aside and wait for their turn, each with the earliest time for its retry.
    waiting_aside: VecDeque<(u64, Instant)>,
    /// The ID of the last dead letter started.
    last: u64,
    /// Whether the state machine may have dead letters after `last`.
    more: bool,
    /// Whether a fetch has failed, and its retry is not yet due.
    is_fetch_postponed: bool,
    /// The pipe sequence number of the last command that releases a dead letter from the state machine.
    release_seq: u64,
    /// Whether a dead letter up to `last` was missing. A transfer may have taken it away, and another may bring it back.
    had_missing: bool,
}

impl QueueProgress {
    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.more
    }
}

/// The dead letters in flight and their retry schedule, for all queues.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterTracker {
    queues: BTreeMap<(SetId, QueueId), QueueProgress>,
    /// Queues that became idle, each with its `release_seq` at that time.
    idle: VecDeque<(SetId, QueueId, u64)>,
    /// The dead letters to retry, by due time.
    retries: BTreeMap<Instant, Vec<DeadLetterKey>>,
}

impl DeadLetterTracker {
    /// Records that the state machine has, or had, this dead letter.
    pub fn notify_pending(&mut self, (set, queue, id): DeadLetterKey) {
        let progress = self.queues.entry((set, queue)).or_default();
        progress.more |= id > progress.last;
    }

    /// Returns the ID after which to fetch and the number to fetch, if a fetch is due. At most `max` dead letters per queue may be in
    /// flight.
    pub fn next_fetch(&self, set: SetId, queue: QueueId, max: usize) -> Option<(u64, usize)> {
        let progress = self.queues.get(&(set, queue))?;
        let aside = progress.retried_aside.len() + progress.waiting_aside.len();
        let active = progress.in_flight.len().saturating_sub(aside);
        let has_room = active <= max / 2 && aside < WAITING_ASIDE_MAX;
        (progress.more && !progress.is_fetch_postponed && has_room)
            .then(|| (progress.last, max - active))
    }

    /// Makes a queue's next fetch wait for a retry with the ID [`FETCH`].
    pub fn postpone_fetch(&mut self, set: SetId, queue: QueueId, at: Instant) {
        self.queues
            .entry((set, queue))
            .or_default()
            .is_fetch_postponed = true;
        self.retry_at((set, queue, FETCH), at);
    }

    pub fn is_in_progress(&self, set: SetId, queue: QueueId) -> bool {
        self.queues.contains_key(&(set, queue))
    }

    /// Marks the fetched dead letters as in flight. `requested` is the number that the fetch could have returned.
    pub fn start(&mut self, set: SetId, queue: QueueId, ids: &[u64], requested: usize) {
        let Some(progress) = self.queues.get_mut(&(set, queue)) else {
            return;
        };
        progress
            .in_flight
            .extend(ids.iter().map(|id| (*id, Attempts::default())));
        progress.last = ids.last().copied().unwrap_or(progress.last);
        progress.more = ids.len() >= requested;
        if progress.is_idle() {
            self.idle.push_back((set, queue, progress.release_seq));
        }
    }

    fn attempts(&self, (set, queue, id): DeadLetterKey) -> Option<&Attempts> {
        self.queues.get(&(set, queue))?.in_flight.get(&id)
    }

    fn attempts_mut(&mut self, (set, queue, id): DeadLetterKey) -> Option<&mut Attempts> {
        self.queues.get_mut(&(set, queue))?.in_flight.get_mut(&id)
    }

    /// Records that a target queue has accepted the dead letter.
    pub fn mark_accepted(&mut self, key: DeadLetterKey, target: QueueId) {
        if let Some(attempts) = self.attempts_mut(key) {
            attempts.accepted_by.push(target);
        }
    }

    /// Takes over the acceptances that an earlier leader has recorded. If the message has changed, another partition has moved into the
    /// broker set, and the earlier results are not about its dead letters.
    pub fn inherit_accepted(
        &mut self,
        (set, queue, id): DeadLetterKey,
        position: Position,
        targets: Vec<QueueId>,
    ) {
        let Some(progress) = self.queues.get_mut(&(set, queue)) else {
            return;
        };
        let Some(attempts) = progress.in_flight.get_mut(&id) else {
            return;
        };
        let is_other = attempts
            .position
            .replace(position)
            .is_some_and(|earlier| earlier != position);
        progress.had_missing |= is_other;
        if is_other || attempts.accepted_by.len() < targets.len() {
            (attempts.recorded, attempts.accepted_by) = (targets.len(), targets);
        }
    }

    /// Returns the targets that have accepted the dead letter since the last call.
    pub fn take_unrecorded(&mut self, key: DeadLetterKey) -> &[QueueId] {
        self.attempts_mut(key).map_or(&[], |attempts| {
            let first = std::mem::replace(&mut attempts.recorded, attempts.accepted_by.len());
            &attempts.accepted_by[first..]
        })
    }

    /// Returns whether a target queue has accepted the dead letter.
    pub fn was_accepted_by(&self, key: DeadLetterKey, target: QueueId) -> bool {
        self.attempts(key)
            .is_some_and(|attempts| attempts.accepted_by.contains(&target))
    }

    /// Returns whether an earlier attempt has failed. Each queue must then get its own publish, so that further retries leave it out.
    pub fn is_retry(&self, key: DeadLetterKey) -> bool {
        self.failures(key) > 0
    }

    /// Returns the number of attempts that have failed.
    pub fn failures(&self, key: DeadLetterKey) -> u32 {
        self.attempts(key).map_or(0, |attempts| attempts.failures)
    }

    /// Records that the dead letter is finished. The command numbered `release_seq` releases it from the state machine.
    pub fn finish(&mut self, (set, queue, id): DeadLetterKey, release_seq: u64) {
        let Some(progress) = self.queues.get_mut(&(set, queue)) else {
            return;
        };
        progress.in_flight.remove(&id);
        progress.release_seq = progress.release_seq.max(release_seq);
        if progress.is_idle() {
            self.idle.push_back((set, queue, progress.release_seq));
        }
        if progress.retried_aside.remove(&id)
            && let Some((next, at)) = progress.waiting_aside.pop_front()
        {
            progress.retried_aside.insert(next);
            self.retry_at((set, queue, next), at);
        }
    }

    /// Records that the state machine no longer has the dead letter.
    pub fn finish_missing(&mut self, key @ (set, queue, _): DeadLetterKey) {
        self.queues
            .entry((set, queue))
            .and_modify(|progress| progress.had_missing = true);
        self.finish(key, 0);
    }

    /// Removes idle queues once their release commands have been applied. `applied` returns how far the pipe to a broker set has been
    /// applied. Returns those that must be fetched again from their start.
    pub fn sweep(&mut self, applied: impl Fn(SetId) -> u64) -> Vec<(SetId, QueueId)> {
        let mut incomplete = Vec::new();
        while let Some((set, queue, release_seq)) = self.idle.front().copied()
            && applied(set) >= release_seq
        {
            self.idle.pop_front();
            let progress = self.queues.get(&(set, queue));
            if progress
                .is_some_and(|progress| progress.is_idle() && progress.release_seq == release_seq)
            {
                let removed = self.queues.remove(&(set, queue));
                incomplete.extend(
                    removed
                        .filter(|progress| progress.had_missing)
                        .map(|_| (set, queue)),
                );
            }
        }
        incomplete
    }

    /// Schedules a retry of the dead letter.
    pub fn retry_at(&mut self, key: DeadLetterKey, at: Instant) {
        if let Some(attempts) = self.attempts_mut(key) {
            attempts.failures = attempts.failures.saturating_add(1);
        }
        self.retries.entry(at).or_default().push(key);
    }

    /// Like [`Self::retry_at`], but the dead letter no longer counts as in flight, so it does not hold up its queue's later ones.
    pub fn set_aside(&mut self, (set, queue, id): DeadLetterKey, at: Instant) {
        let Some(progress) = self.queues.get_mut(&(set, queue)) else {
            return;
        };
        progress.retried_aside.remove(&id);
        progress.waiting_aside.push_back((id, at));
        if progress.retried_aside.len() < RETRIED_ASIDE_MAX
            && let Some((next, _)) = progress.waiting_aside.pop_front()
        {
            progress.retried_aside.insert(next);
            self.retry_at((set, queue, next), at);
        }
    }

    /// Returns the time of the next retry.
    pub fn next_retry(&self) -> Option<Instant> {
        self.retries.first_key_value().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest group of retries, if it is due.
    pub fn take_due(&mut self, now: Instant) -> Vec<DeadLetterKey> {
        let first = self
            .retries
            .first_entry()
            .filter(|first| *first.key() <= now);
        let due = first.map_or_else(Vec::new, |first| first.remove());
        for (set, queue, _) in due.iter().filter(|(.., id)| *id == FETCH) {
            self.queues
                .entry((*set, *queue))
                .or_default()
                .is_fetch_postponed = false;
        }
        due
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const SET: SetId = SetId(1);
    const QUEUE: QueueId = QueueId(2);

    /// Fetches from a simulated state machine that holds the dead letters `from..=to`.
    fn fetch(tracker: &mut DeadLetterTracker, max: usize, from: u64, to: u64) -> Vec<u64> {
        let Some((last, room)) = tracker.next_fetch(SET, QUEUE, max) else {
            return Vec::new();
        };
        let ids: Vec<u64> = (from.max(last + 1)..=to).take(room).collect();
        tracker.start(SET, QUEUE, &ids, room);
        ids
    }

    #[test]
    fn each_dead_letter_starts_once_and_in_order() {
        let mut tracker = DeadLetterTracker::default();
        let (max, all) = (32, 200);
        // Only the last notification arrived, because the others did not fit in the channel.
        tracker.notify_pending((SET, QUEUE, all));
        let (mut started, mut first) = (Vec::new(), 1);
        while first <= all {
            started.extend(fetch(&mut tracker, max, first, all));
            let active = started.len() as u64 + 1 - first;
            assert!(active > 0 && active <= max as u64);
            // They finish in groups of varying size.
            for _ in 0..active.min(1 + first % 40) {
                tracker.finish((SET, QUEUE, first), first);
                first += 1;
            }
        }
        assert!(started.into_iter().eq(1..=all));
    }

    #[test]
    fn number_of_dead_letters_that_are_set_aside_is_bounded() {
        let (mut tracker, now, mut last) = (DeadLetterTracker::default(), Instant::now(), 0);
        tracker.notify_pending((SET, QUEUE, 100_000));
        while let ids @ [.., newest] = &fetch(&mut tracker, 512, 1, 100_000)[..] {
            ids.iter()
                .for_each(|id| tracker.set_aside((SET, QUEUE, *id), now));
            last = *newest;
        }
        assert_eq!(last, WAITING_ASIDE_MAX as u64);
        tracker.finish((SET, QUEUE, 1), 1);
        assert_eq!(fetch(&mut tracker, 512, 1, 100_000)[0], last + 1);
    }

    #[test]
    fn failed_fetch_is_repeated_when_its_retry_is_due() {
        let (mut tracker, now) = (DeadLetterTracker::default(), Instant::now());
        tracker.notify_pending((SET, QUEUE, 1));
        tracker.postpone_fetch(SET, QUEUE, now);
        tracker.notify_pending((SET, QUEUE, 2));
        assert!(fetch(&mut tracker, 8, 1, 2).is_empty());
        assert_eq!(tracker.take_due(now), [(SET, QUEUE, FETCH)]);
        assert_eq!(fetch(&mut tracker, 8, 1, 2), [1, 2]);
    }

    #[test]
    fn finished_dead_letter_is_not_restarted_before_its_release_is_applied() {
        let mut tracker = DeadLetterTracker::default();
        tracker.notify_pending((SET, QUEUE, 1));
        assert_eq!(fetch(&mut tracker, 8, 1, 1), [1]);
        tracker.finish((SET, QUEUE, 1), 7);
        tracker.sweep(|_| 6);
        tracker.notify_pending((SET, QUEUE, 1));
        assert!(fetch(&mut tracker, 8, 1, 1).is_empty());
        tracker.sweep(|_| 7);
        assert!(tracker.queues.is_empty(), "the idle queue is removed");
        // After a late notification, the fetch finds nothing.
        tracker.notify_pending((SET, QUEUE, 1));
        assert!(fetch(&mut tracker, 8, 2, 1).is_empty());
        tracker.sweep(|_| 7);
        assert!(tracker.queues.is_empty());
    }

    #[test]
    fn dead_letters_that_are_set_aside_hold_up_no_others_and_are_retried_in_turn() {
        let mut tracker = DeadLetterTracker::default();
        let (now, all) = (Instant::now(), 1000);
        tracker.notify_pending((SET, QUEUE, all));
        let mut started = 0;
        while let ids @ [_, ..] = &fetch(&mut tracker, 8, 1, all)[..] {
            for id in ids {
                tracker.set_aside((SET, QUEUE, *id), now);
                started += 1;
            }
        }
        assert_eq!(started, all);
        let refused_again = tracker.take_due(now);
        assert_eq!(refused_again.len(), RETRIED_ASIDE_MAX);
        for key in &refused_again {
            tracker.set_aside(*key, now);
        }
        let mut finished = Vec::new();
        while tracker.next_retry().is_some() {
            for key in tracker.take_due(now) {
                tracker.finish(key, 0);
                finished.push(key.2);
            }
        }
        let turn = RETRIED_ASIDE_MAX as u64;
        assert!(finished.into_iter().eq((turn + 1..=all).chain(1..=turn)));
        tracker.sweep(|_| 0);
        assert!(tracker.queues.is_empty());
    }

    #[test]
    fn retry_is_due_on_time_and_remembers_accepting_queues() {
        let mut tracker = DeadLetterTracker::default();
        let key = (SET, QUEUE, 1);
        let now = Instant::now();
        let retry_time = now + std::time::Duration::from_secs(1);
        tracker.notify_pending(key);
        assert_eq!(fetch(&mut tracker, 8, 1, 1), [1]);
        tracker.mark_accepted(key, QueueId(7));
        tracker.retry_at(key, retry_time);
        assert_eq!(
            (tracker.next_retry(), tracker.take_due(now)),
            (Some(retry_time), vec![])
        );
        assert_eq!(tracker.take_due(retry_time), [key]);
        assert!(
            tracker.was_accepted_by(key, QueueId(7)) && !tracker.was_accepted_by(key, QueueId(8))
        );
        assert_eq!(tracker.next_retry(), None);
    }

    #[test]
    fn a_dead_letter_of_another_partition_inherits_no_acceptance() {
        let (mut tracker, key, target) = (
            DeadLetterTracker::default(),
            (SetId(1), QueueId(1), 1),
            QueueId(2),
        );
        tracker.notify_pending(key);
        tracker.start(key.0, key.1, &[1], 2);
        tracker.inherit_accepted(key, Position::new(5, 0), Vec::new());
        tracker.mark_accepted(key, target);
        for (index, is_accepted) in [(5, true), (9, false)] {
            tracker.inherit_accepted(key, Position::new(index, 0), Vec::new());
            assert_eq!(tracker.was_accepted_by(key, target), is_accepted);
        }
    }
}
