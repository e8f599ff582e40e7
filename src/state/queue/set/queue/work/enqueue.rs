//! A published message is appended to its priority level, delivered immediately, delayed or refused.
//!
//! A refused message has no effect other than the refusal and its dead letter. Dropping from a full queue is in overflow.rs.

use super::WorkQueue;
use crate::set::index::{NEVER, Piece, Run};
use crate::set::model::{
    DeathReason, Effect, Effects, Enqueue, MessageKey, OldRule, Overflow, Refusal, Source,
};
use crate::set::queue::context::QueueContext;
use leveret_base::{Millis, Timestamp};

impl WorkQueue {
    /// Adds a run, without its first `skip` messages.
    pub fn enqueue(
        &mut self,
        source: Source,
        skip: u32,
        (run, key): (Enqueue, Option<MessageKey>),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        if !self.refuses(run.size, context) {
            self.header
                .add_overhead(self.stored_count(), &run, context.rules);
        }
        let ttl = match (self.header.config.message_ttl, run.ttl) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        let delay = run.delay.filter(|delay| delay.0 > 0);
        let visible_at = context.now.plus(delay.unwrap_or_default());
        let level = self.header.config.level_of(run.priority);
        let uses_group = self.backlog.has_groups() || self.header.config.schedules_fairly(&run);
        // A policy may limit the groups of the messages that are already in the queue.
        let keeps_group = uses_group || !context.rules.include(OldRule::NoDeliveryLimits);
        let fresh = Run {
            first: run.first.plus(skip),
            count: run.count - skip,
            size: run.size,
            expires_at: ttl.map_or(NEVER, |ttl| visible_at.plus(ttl)),
            group: if keeps_group { run.group } else { 0 },
            key: key.map_or(0, |key| key.start),
        };
        let mut piece = Piece {
            keeps_level: fresh.group > 0 && !uses_group,
            ..Piece::new(fresh, level)
        };
        if let Some(key) = key {
            self.keys
                .get_or_insert_default()
                .insert(key, &piece, context.store.get_mut());
        }
        let mut source = Source {
            seq: source.seq + u64::from(skip),
            ..source
        };
        let due = delay.map(|_| visible_at);
        // Each message may drop the last released one.
        while piece.run.count > 1
            && self.header.part.is_partly_held()
            && self.header.config.has_length_limit()
            && !self.refuses_when_full(context)
        {
            admit_drop_head(self, piece.split(1), due, ttl, context, effects);
            source.seq += 1;
        }
        if !self.refuses_when_full(context) {
            return admit_drop_head(self, piece, due, ttl, context, effects);
        }
        loop {
            let room = self.remaining_capacity(piece.run.size);
            let all = room >= u64::from(piece.run.count);
            if room == 0 {
                break;
            }
            let part = if all { piece } else { piece.split(room as u32) };
            source.seq += u64::from(part.run.count);
            admit(self, part, due, ttl, context, effects);
            self.dispatch(context, effects);
            if all {
                return;
            }
        }
        refuse(self, source, piece, context, effects);
    }

    /// Returns whether the queue is too full to accept a message of this size.
    pub fn refuses(&mut self, size: u32, context: &mut QueueContext) -> bool {
        self.refuses_when_full(context) && self.remaining_capacity(size) == 0
    }

    /// No held message is dropped to make room, because the consumers have had no chance to receive it.
    fn refuses_when_full(&mut self, context: &mut QueueContext) -> bool {
        !(self.header.is_rescued || context.is_committing)
            && (self.header.config.overflow != Overflow::DropHead
                || self.would_drop_held_message(context))
    }
}

/// Adds a run to a queue that makes room by dropping its head.
///
/// With a TTL of 0, a message expires immediately only if it is at the head, and that depends on what the length limit drops before it.
/// With fair queuing, each message can change which lane is the longest. In both cases the messages are added one at a time.
fn admit_drop_head(
    queue: &mut WorkQueue,
    mut piece: Piece,
    due: Option<Timestamp>,
    ttl: Option<Millis>,
    context: &mut QueueContext,
    effects: &mut Effects,
) {
    let parts = match queue.header.config.has_length_limit()
        && (ttl == Some(Millis(0)) || queue.backlog.has_lanes() || queue.backlog.needs_lane(&piece))
    {
        true => piece.run.count,
        false => 1,
    };
    for remaining in (1..=parts).rev() {
        let part = if remaining > 1 { piece.split(1) } else { piece };
        admit(queue, part, due, ttl, context, effects);
        queue.dispatch(context, effects);
    }
}

/// Adds a run: delays it, delivers it directly, or appends it to its priority level.
fn admit(
    queue: &mut WorkQueue,
    mut piece: Piece,
    due: Option<Timestamp>,
    ttl: Option<Millis>,
    context: &mut QueueContext,
    effects: &mut Effects,
) {
    queue.header.count_published(&piece, context);
    if let Some(due) = due {
        queue.delay(piece, due, context);
        return;
    }
    queue.assign_place(&mut piece, context);
    let rest = if queue.backlog.is_empty() {
        queue.deliver_directly(piece, context, effects)
    } else {
        Some(piece)
    };
    // Behind another message, it stays until it reaches the head, like any expired message.
    let expires = ttl == Some(Millis(0)) && queue.backlog.is_empty();
    let stays = rest.filter(|_| !expires).map_or(0, |rest| rest.run.count);
    queue
        .backlog
        .mark_delivered_directly(piece.level, piece.run.count - stays);
    match rest {
        Some(rest) if expires => queue.dead_letter(rest, DeathReason::Expired, context, effects),
        Some(rest) => queue.backlog.push(rest, &mut context.backlog()),
        None => {}
    }
}

/// Refuses a run because the queue is full. `source` is that of its first message.
fn refuse(
    queue: &mut WorkQueue,
    source: Source,
    piece: Piece,
    context: &mut QueueContext,
    effects: &mut Effects,
) {
    let count = piece.run.count;
    context.totals.refused += u64::from(count);
    for slot in 0..count {
        let seq = source.seq + u64::from(slot);
        effects.push(Effect::Refused(
            Source { seq, ..source },
            Refusal::Full(queue.header.id),
        ));
    }
    if queue.header.config.dead_letters_refused() {
        context.live.add(piece.run.first, u64::from(count));
        queue.dead_letter(piece, DeathReason::MaxLen, context, effects);
    } else {
        queue.forget(&piece, context.store.get_mut());
    }
}
