//! Stream behaviour: appending, delivering to each consumer from its own offset, and retention by age and size.
//!
//! After every command, no consumer with capacity has unread messages. A consumer's offset never decreases, and is replicated, so a new
//! leader continues from it. Each lease holds its own reference to its message, so retention never removes a message that is leased and not
//! yet sent.
//!
//! One step of retention drops at most `limits::DEADLINES_PER_APPLY_MAX` runs, and the next entry continues.

use super::Queue;
use super::context::QueueContext;
use super::timers::QueueTimer;
use crate::set::index::{NEVER, Piece, Run, StreamIndex};
use crate::set::model::{Effects, StreamRules};
use leveret_base::{ConsumerId, Millis, limits};

/// How long a message may outlive its maximum age, so that retention on a busy stream does not run for every message.
pub(crate) fn retention_slack(age: Millis) -> Millis {
    Millis((age.0 / 64).clamp(50, 10_000))
}

impl Queue {
    /// Checks the configuration, because the index is temporarily taken out of the queue by methods in this file.
    pub fn is_stream(&self) -> bool {
        self.config.stream.is_some()
    }

    fn rules(&self) -> StreamRules {
        self.config.stream.unwrap_or_default()
    }

    /// Appends a run, and puts the waiting consumers back into the rotation.
    pub(super) fn append(&mut self, run: Run, context: &mut QueueContext) {
        let Some(stream) = &mut self.stream else {
            return;
        };
        let run = Run {
            expires_at: context.now,
            ..run
        };
        stream.push(run, context.store.get_mut());
        context.appended_streams.insert(self.id);
        for id in stream.take_waiting() {
            self.subscribers.resume(id, 0);
        }
    }

    /// Delivers to the consumers in the rotation, enforces the size limit and arms the age timer.
    pub(super) fn dispatch_stream(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        let Some(mut stream) = self.stream.take() else {
            return;
        };
        if !self.config.pause.is_paused() {
            for id in self.subscribers.take_rotation() {
                self.deliver_from_stream(id, &mut stream, context, effects);
            }
        }
        let mut budget = limits::DEADLINES_PER_APPLY_MAX;
        self.enforce_size_limit(&mut stream, &mut budget, context);
        self.arm_age_timer(&stream, budget == 0, context);
        self.stream = Some(stream);
    }

    /// Delivers messages from a consumer's offset on, up to its credit.
    fn deliver_from_stream(
        &mut self,
        id: ConsumerId,
        stream: &mut StreamIndex,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        while let Some(consumer) = context.consumers.get(&id)
            && let Some(cursor) = consumer.cursor
        {
            let at = stream.skip_removed(cursor);
            if at >= stream.next_offset() {
                stream.add_waiting(id);
                return;
            }
            let credit = context.consumers.capacity(consumer);
            let found = match credit {
                0 => None,
                _ => stream.find(at, context.store.get_mut()),
            };
            let Some(consumer) = context.consumers.get_mut(&id) else {
                return;
            };
            let Some(span) = found else {
                // The consumer leaves the rotation until it has credit. An unreadable page stops the state machine.
                consumer.parked = true;
                return;
            };
            let skipped = (at - span.offset) as u32;
            let count = u64::from(span.run.count - skipped).min(credit) as u32;
            let run = Run {
                first: span.run.first.plus(skipped),
                count,
                size: span.run.size,
                expires_at: NEVER,
                group: 0,
                key: 0,
            };
            let piece = Piece::new(run, 0);
            consumer.cursor = Some(at + u64::from(count));
            self.deliver(id, piece, Some(at), context, effects);
        }
    }

    /// Drops the oldest messages beyond `x-max-length-bytes`; the newest always stays.
    fn enforce_size_limit(
        &mut self,
        stream: &mut StreamIndex,
        budget: &mut usize,
        context: &mut QueueContext,
    ) {
        let Some(max) = self.rules().max_bytes else {
            return;
        };
        while *budget > 0 && self.backlog.len() > 1 && self.backlog.bytes() > max {
            let Some(span) = stream.front(context.store.get_mut()) else {
                return;
            };
            *budget -= 1;
            let size = u64::from(span.run.size.max(1));
            let over = (self.backlog.bytes() - max).div_ceil(size);
            self.drop_oldest(stream, over.min(self.backlog.len() - 1), context);
        }
    }

    /// Drops the messages older than `x-max-age`, once the oldest exceeds it by more than the slack.
    pub fn drop_aged(&mut self, at: Millis, budget: &mut usize, context: &mut QueueContext) {
        let Some(age) = self.rules().max_age else {
            return;
        };
        let Some(mut stream) = self.stream.take() else {
            return;
        };
        let aged = |stream: &StreamIndex, extra: Millis, by: Millis| {
            let since = stream.since();
            since.is_some_and(|since| since.plus(age).plus(extra) <= by)
        };
        if aged(&stream, retention_slack(age), at) {
            let now = context.now;
            while *budget > 0
                && aged(&stream, Millis(0), now)
                && stream.front(context.store.get_mut()).is_some()
            {
                *budget -= 1;
                self.drop_oldest(&mut stream, u64::MAX, context);
            }
        }
        self.stream = Some(stream);
    }

    /// Drops up to `max` messages of the oldest run.
    fn drop_oldest(&mut self, stream: &mut StreamIndex, max: u64, context: &mut QueueContext) {
        let Some(span) = stream.head().front() else {
            return;
        };
        let count = u64::from(span.run.count).min(max) as u32;
        let run = Run { count, ..span.run };
        stream.advance(count);
        context.live.remove(run.first, u64::from(count));
        let piece = Piece::new(run, 0);
        self.backlog.count_out(&piece, &mut context.backlog());
    }

    fn arm_age_timer(
        &mut self,
        stream: &StreamIndex,
        unfinished: bool,
        context: &mut QueueContext,
    ) {
        let aged = self.rules().max_age.zip(stream.since());
        let aged = aged.map_or(NEVER, |(age, since)| {
            since.plus(age).plus(retention_slack(age))
        });
        // A deadline of `now` would fire again within the same entry.
        let at = if unfinished {
            context.now.plus(Millis(1))
        } else {
            aged
        };
        self.arm(QueueTimer::MessageExpiry, at, context);
    }
}
