//! Messages come in: taken to the end of their level, handed on at once, delayed, or refused.
//!
//! Invariant: a refused message leaves no trace but its refusal (and its dead letter).
//! Not here: what a full queue drops (deliver.rs).

use super::Source;
use super::command::{Enqueue, Key, Overflow};
use super::deduplication::PublishOutcome;
use super::effect::{DeathReason, Effect, Effects};
use super::lease::Piece;
use super::machine::SetMachine;
use super::pages::{NEVER, Run};
use super::queue::{Ground, Queue};
use leveret_base::{ClusterLevel, Millis, Position};

impl SetMachine {
    /// Enqueues one message, unless the queue's deduplication window contains its key.
    pub(super) fn enqueue_once(
        &mut self,
        source: Source,
        run: Enqueue,
        mut key: Key,
        effects: &mut Effects,
    ) {
        let queue = self.queues.get_mut(&run.queue);
        if let Some(queue) = queue.filter(|queue| !queue.part.sealed)
            && let Some(window) = queue.config.once
        {
            let refuses = queue.refuses_when_full() && queue.room(run.size) == 0;
            let outcome = match (self.level >= ClusterLevel::SIXTH, refuses) {
                (false, _) => PublishOutcome::Unchecked,
                (true, true) => PublishOutcome::Refused,
                (true, false) if queue.part.moved_in => PublishOutcome::StoredAfterMove,
                (true, false) => PublishOutcome::Stored,
            };
            let known = queue.known.get_or_insert_default();
            known.expire(window, self.ground.now);
            if known.is_duplicate(key) {
                queue.flow.repeats += 1;
                let first = key.first.and(known.firsts.get(&key.name));
                effects.extend(first.map(|first| Effect::Repeats(source, *first)));
                return;
            }
            key.first = key.first.filter(|_| self.level >= ClusterLevel::FIFTH);
            known.record(key, outcome, self.ground.now);
        }
        self.enqueue(source, 0, run, effects);
    }

    pub(super) fn enqueue(
        &mut self,
        source: Source,
        skip: u32,
        run: Enqueue,
        effects: &mut Effects,
    ) {
        let slots = Position::SLOTS_MAX;
        if run.count <= skip
            || u64::from(run.first.slot()) + u64::from(run.count) > u64::from(slots)
        {
            return;
        }
        let queue = self.queues.get_mut(&run.queue);
        let sealed = queue.as_ref().is_some_and(|queue| queue.part.sealed);
        let Some(queue) = queue.filter(|_| !sealed) else {
            if sealed || self.moved.contains(&run.queue) {
                // The publisher's node did not know that the queue has moved, so the publish must not be confirmed.
                let seqs = (skip..run.count).map(|slot| source.seq + u64::from(slot));
                effects.extend(seqs.map(|seq| Effect::Refused(Source { seq, ..source })));
            }
            return;
        };
        let ground = &mut self.ground;
        let ttl = match (queue.config.message_ttl, run.ttl) {
            _ if queue.is_stream() => None,
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        let delay = run.delay.filter(|delay| delay.0 > 0);
        let visible_at = ground.now.plus(delay.unwrap_or_default());
        let priority = run.priority.unwrap_or(queue.config.default_priority);
        let level = priority.min(queue.config.max_priority.unwrap_or(0));
        let fresh = Run {
            first: run.first.plus(skip),
            count: run.count - skip,
            size: run.size,
            expires_at: ttl.map_or(NEVER, |ttl| visible_at.plus(ttl)),
            group: if queue.groups.is_some() { run.group } else { 0 },
        };
        let mut piece = Piece::new(fresh, level);
        if !queue.refuses_when_full() {
            let due = delay.map(|_| visible_at);
            admit_all(queue, piece, due, ttl, ground, effects);
            return;
        }
        let mut seq = source.seq + u64::from(skip);
        loop {
            let room = queue.room(piece.run.size);
            let all = room >= u64::from(piece.run.count);
            if room == 0 {
                break;
            }
            let part = if all { piece } else { piece.split(room as u32) };
            seq += u64::from(part.run.count);
            admit(queue, part, delay.map(|_| visible_at), ttl, ground, effects);
            queue.settle_down(ground, effects);
            if all {
                return;
            }
        }
        refuse(queue, Source { seq, ..source }, piece, ground, effects);
    }
}

impl Queue {
    fn refuses_when_full(&self) -> bool {
        !self.is_stream() && self.config.overflow != Overflow::DropHead
    }
}

/// Takes a run into a queue that makes room by dropping its head.
///
/// Without time to live a message expires at once only at the head, and whether it comes there is decided by what a limit
/// drops in front of it: such messages go one by one.
fn admit_all(
    queue: &mut Queue,
    mut piece: Piece,
    due: Option<Millis>,
    ttl: Option<Millis>,
    ground: &mut Ground,
    effects: &mut Effects,
) {
    let limited = queue.config.max_length.is_some() || queue.config.max_length_bytes.is_some();
    let parts = match limited && ttl == Some(Millis(0)) {
        true => piece.run.count,
        false => 1,
    };
    for left in (1..=parts).rev() {
        let part = if left > 1 { piece.split(1) } else { piece };
        admit(queue, part, due, ttl, ground, effects);
        queue.settle_down(ground, effects);
    }
}

/// Takes a run in: late, straight to consumers, or to the end of its level.
fn admit(
    queue: &mut Queue,
    mut piece: Piece,
    due: Option<Millis>,
    ttl: Option<Millis>,
    ground: &mut Ground,
    effects: &mut Effects,
) {
    let count = u64::from(piece.run.count);
    ground.live.add(piece.run.first, count);
    ground.totals.enqueued += count;
    queue.flow.published += count;
    if let Some(due) = due {
        queue.delay(piece, due, ground);
        return;
    }
    queue.remember(&mut piece, ground);
    let rest = if queue.ready == 0 && !queue.is_stream() {
        queue.serve(piece, ground, effects)
    } else {
        Some(piece)
    };
    // Behind another message it waits until it is at the head, as all that has expired does.
    let expires = ttl == Some(Millis(0)) && queue.ready == 0;
    let stays = rest.filter(|_| !expires).map_or(0, |rest| rest.run.count);
    queue.skipped_the_queue(piece.level, piece.run.count - stays);
    match rest {
        Some(rest) if expires => queue.retire(rest, DeathReason::Expired, ground, effects),
        Some(rest) => queue.push(rest, ground),
        None => {}
    }
}

/// Turns a run away from a full queue; `source` is that of its first message.
fn refuse(
    queue: &mut Queue,
    source: Source,
    piece: Piece,
    ground: &mut Ground,
    effects: &mut Effects,
) {
    let count = piece.run.count;
    ground.totals.refused += u64::from(count);
    for slot in 0..count {
        let seq = source.seq + u64::from(slot);
        effects.push(Effect::Refused(Source { seq, ..source }));
    }
    if queue.config.overflow == Overflow::RejectPublishDlx && queue.config.dead_letters {
        ground.live.add(piece.run.first, u64::from(count));
        queue.retire(piece, DeathReason::MaxLen, ground, effects);
    }
}
