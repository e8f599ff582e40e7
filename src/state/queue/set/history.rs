//! A queue's history of retained messages (`x-rewind`), from which consumed messages can be replayed.
//!
//! An operator can rewind a queue by an hour in one step, however many messages that is. Each priority level has a [`StreamIndex`] of every
//! message that it has made visible, in that order. The messages that were never delivered are always at its end. A rewind therefore
//! restores the range between two offsets, which are found without a scan, minus the messages that are leased or already returned. Replayed
//! messages are delivered before those that were never delivered.
//!
//! The ready index holds the offsets from `first_undelivered` to the end. A retained message holds its own reference to its log entry, in
//! addition to any that it holds while ready or leased. A message to be replayed stays until it is delivered or its retention ends. Offsets
//! are never reused within a queue.
//!
//! Cold runs are in external pages. A rewind costs O(leases), and reads at most two pages per priority level. The index is in stream.rs,
//! and delivery in deliver.rs.

use std::collections::BTreeMap;

use super::command::{Rewind, StreamStart};
use super::effect::{Reply, Rewound};
use super::lease::{Piece, Timer};
use super::page_access::PageContext;
use super::pages::{NEVER, Run};
use super::queue::QueueTimer;
use super::queue::{Queue, QueueContext};
use super::stream::StreamIndex;
use super::stream_rules::retention_slack;
use leveret_base::Millis;

/// The retained messages of one priority level, and the state of their replay.
#[derive(Default)]
pub(super) struct History {
    pub retained: StreamIndex,
    /// Offset of the first message that was never delivered.
    pub first_undelivered: u64,
    /// The messages that a rewind restored and that have not been delivered yet.
    pub replay: Option<Replay>,
    /// The replay as it was before the last rewind, for an undo.
    pub previous_replay: Option<Replay>,
}

/// Used as a size for a range that covers several runs. Its bytes are looked up in the history.
const MIXED_SIZES: u32 = u32::MAX;

/// The range of history offsets that a rewind made visible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Replay {
    /// The next offset to replay, which is never a skipped one.
    pub next: u64,
    pub end: u64,
    /// Runs in the range that are not replayed: their count, and the size of each message or [`MIXED_SIZES`].
    pub skips: BTreeMap<u64, (u32, u32)>,
    pub remaining: u64,
    pub remaining_bytes: u64,
}

impl Replay {
    /// Creates the replay of `next..end` without `skips`. Returns `None` if no message is left.
    fn new(
        next: u64,
        end: u64,
        skips: &BTreeMap<u64, (u32, u32)>,
        retained: &StreamIndex,
        store: &mut PageContext,
    ) -> Option<Self> {
        let mut replay = Self {
            next,
            end,
            skips: BTreeMap::new(),
            remaining: end.saturating_sub(next),
            remaining_bytes: retained.bytes(next, end, store),
        };
        for (&at, &(count, size)) in skips {
            let (first, last) = (at.max(next), (at + u64::from(count)).min(end));
            if first < last {
                let inside = last - first;
                replay.skips.insert(first, (inside as u32, size));
                replay.remaining -= inside;
                let bytes = match size {
                    MIXED_SIZES => retained.bytes(first, last, store),
                    _ => inside * u64::from(size),
                };
                replay.remaining_bytes = replay.remaining_bytes.saturating_sub(bytes);
            }
        }
        replay.advance_over_skips();
        (replay.remaining > 0).then_some(replay)
    }

    /// Whether the message at this offset will be replayed.
    pub fn contains(&self, offset: u64) -> bool {
        let preceding = self.skips.range(..=offset).next_back();
        let skipped = preceding.is_some_and(|(at, (count, _))| offset < at + u64::from(*count));
        (self.next..self.end).contains(&offset) && !skipped
    }

    fn advance_over_skips(&mut self) {
        while let Some((count, _)) = self.skips.remove(&self.next) {
            self.next += u64::from(count);
        }
    }

    /// Advances to offset `to` over messages of one size, and returns how many of them were not skipped.
    fn advance_to(&mut self, to: u64, size: u32) -> u64 {
        let to = to.min(self.end);
        let mut replayed = to.saturating_sub(self.next);
        while let Some((&at, &(count, size))) = self.skips.first_key_value()
            && at < to
        {
            self.skips.pop_first();
            let end = at + u64::from(count);
            replayed -= end.min(to) - at;
            if end > to {
                self.skips.insert(to, ((end - to) as u32, size));
            }
        }
        self.next = self.next.max(to);
        self.remaining -= replayed;
        self.remaining_bytes = self
            .remaining_bytes
            .saturating_sub(replayed * u64::from(size));
        self.advance_over_skips();
        replayed
    }
}

impl History {
    /// Creates the history of a priority level that already has `ready` unretained messages. Its offsets start after `last`.
    pub fn new(last: u64, ready: u64) -> Self {
        let first_undelivered = last + 1;
        Self {
            retained: StreamIndex {
                next: first_undelivered + ready,
                ..StreamIndex::default()
            },
            first_undelivered,
            ..Self::default()
        }
    }

    /// The next run to replay.
    pub fn next_replayed_run(&self, level: u8, store: &mut PageContext) -> Option<Piece> {
        let replay = self.replay.as_ref()?;
        let span = self.retained.find(replay.next, store)?;
        let skip = replay
            .skips
            .first_key_value()
            .map_or(replay.end, |(at, _)| *at);
        let end = skip.min(replay.end).min(span.end());
        let run = Run {
            first: span.run.first.plus((replay.next - span.offset) as u32),
            count: (end - replay.next) as u32,
            size: span.run.size,
            expires_at: NEVER,
            group: 0,
        };
        Some(Piece {
            // The real delivery count is no longer known.
            acquired: 1,
            history_offset: replay.next,
            ..Piece::new(run, level)
        })
    }

    /// Advances the replay over `piece`, which was its next run.
    pub fn mark_replayed(&mut self, piece: &Piece) {
        if let Some(replay) = &mut self.replay {
            replay.advance_to(replay.next + u64::from(piece.run.count), piece.run.size);
            if replay.remaining == 0 {
                self.replay = None;
            }
        }
    }

    /// Removes one message from the replay.
    pub fn skip(&mut self, piece: &Piece) {
        if let Some(replay) = &mut self.replay {
            replay
                .skips
                .insert(piece.history_offset, (1, piece.run.size));
            replay.remaining -= 1;
            replay.remaining_bytes = replay.remaining_bytes.saturating_sub(piece.run.bytes());
            replay.advance_over_skips();
            if replay.remaining == 0 {
                self.replay = None;
            }
        }
    }

    fn replay_size(&self) -> (u64, u64) {
        let replay = self.replay.as_ref();
        replay.map_or((0, 0), |replay| (replay.remaining, replay.remaining_bytes))
    }

    /// Computes the replay after a rewind. `outstanding` has the messages that are leased or already returned.
    pub fn plan_rewind(
        &self,
        to: Rewind,
        now: Millis,
        mut outstanding: BTreeMap<u64, (u32, u32)>,
        store: &mut PageContext,
    ) -> Option<Replay> {
        let Rewind::Time(time) = to else {
            let Some(previous_replay) = &self.previous_replay else {
                return self.replay.clone();
            };
            // Messages that were delivered since the rewind stay with their consumers.
            let last = self.replay.as_ref()?;
            let next = previous_replay.next.max(last.next).min(previous_replay.end);
            return Replay::new(
                next,
                previous_replay.end,
                &previous_replay.skips,
                &self.retained,
                store,
            );
        };
        let from = self.retained.seek(StreamStart::Time(time), now, store);
        let from = from.min(self.first_undelivered);
        let mut next = from;
        if let Some(replay) = self.replay.as_ref().filter(|replay| replay.next < from) {
            // Earlier messages that are still to be replayed remain so, with their existing skips.
            next = replay.next;
            outstanding.retain(|at, (count, _)| at + u64::from(*count) > from);
            let earlier = replay.skips.range(..from);
            outstanding.extend(earlier.map(|(at, &(count, size))| {
                let inside = u64::from(count).min(from - at) as u32;
                (*at, (inside, size))
            }));
            // Messages that became visible after the last rewind, but before this one's target, are not restored.
            let mut cursor = replay.end;
            while cursor < from {
                let count = u32::try_from(from - cursor).unwrap_or(u32::MAX);
                outstanding.insert(cursor, (count, MIXED_SIZES));
                cursor += u64::from(count);
            }
        }
        Replay::new(
            next,
            self.first_undelivered,
            &outstanding,
            &self.retained,
            store,
        )
    }
}

impl Queue {
    /// Retains a run that becomes visible for the first time.
    pub(super) fn retain_run(&mut self, piece: &mut Piece, context: &mut QueueContext) {
        let Some(retain) = self.config.retain.filter(|_| !self.is_stream()) else {
            return;
        };
        let last = self.last_history_offset;
        let level = self.level(piece.level);
        let ready = &level.ready;
        let history = level
            .history
            .get_or_insert_with(|| Box::new(History::new(last, ready.messages)));
        piece.history_offset = history.retained.next;
        let run = Run {
            expires_at: context.now,
            ..piece.run
        };
        history.retained.push(run, context.store.get_mut());
        self.readers.wake();
        let count = u64::from(run.count);
        context.live.add(run.first, count);
        context.retained += count;
        context.retained_bytes += run.bytes();
        if self.timers.due(QueueTimer::Retention).is_none() {
            let at = context
                .now
                .plus(retain.rewind)
                .plus(retention_slack(retain.rewind));
            self.arm(QueueTimer::Retention, at, context);
        }
    }

    /// Records that the last `count` messages to become visible bypassed the ready index.
    pub(super) fn mark_delivered_directly(&mut self, level: u8, count: u32) {
        let level = self.levels.get_mut(usize::from(level));
        if let Some(history) = level.and_then(|level| level.history.as_mut()) {
            history.first_undelivered += u64::from(count);
        }
    }

    /// Returns the history offsets of the leased, delayed and returned messages, by priority level. O(those messages).
    pub(super) fn outstanding(
        &self,
        context: &QueueContext,
    ) -> BTreeMap<u8, BTreeMap<u64, (u32, u32)>> {
        let mut outstanding: BTreeMap<u8, BTreeMap<u64, (u32, u32)>> = BTreeMap::new();
        let mut add = |piece: &Piece| {
            if piece.history_offset > 0 {
                let runs = outstanding.entry(piece.level).or_default();
                runs.insert(piece.history_offset, (piece.run.count, piece.run.size));
            }
        };
        for consumer in self
            .holders
            .iter()
            .filter_map(|id| context.consumers.get(id))
        {
            let own = consumer.leases.all().filter(|(_, l)| l.queue == self.id);
            own.for_each(|(_, lease)| add(&lease.piece));
            if consumer.queue == self.id {
                consumer.in_flight.iter().for_each(&mut add);
            }
        }
        self.delayed.runs().iter_full_runs().for_each(&mut add);
        for level in &self.levels {
            level.returned.values().for_each(&mut add);
        }
        outstanding
    }

    /// Restores the messages that became visible at or after a time, or undoes the last rewind. `dry_run` only reports the effect.
    pub(super) fn rewind(
        &mut self,
        to: Rewind,
        dry_run: bool,
        context: &mut QueueContext,
    ) -> Reply {
        let mut outstanding = self.outstanding(context);
        let store = context.store.get_mut();
        let mut result = Rewound::default();
        let (mut replay_count, mut replay_bytes) = (self.replay_count, self.replay_bytes);
        for (level, slot) in self.levels.iter_mut().enumerate() {
            let Some(history) = &mut slot.history else {
                continue;
            };
            let old = history.replay_size();
            let outstanding = outstanding.remove(&(level as u8)).unwrap_or_default();
            let replay = history.plan_rewind(to, context.now, outstanding, store);
            let new = replay
                .as_ref()
                .map_or((0, 0), |a| (a.remaining, a.remaining_bytes));
            (replay_count, replay_bytes) =
                (replay_count + new.0 - old.0, replay_bytes + new.1 - old.1);
            if let (Some(replay), Rewind::Time(_)) = (&replay, to) {
                result.extend_time_range(history, replay, store);
            }
            if !dry_run {
                history.previous_replay = match to {
                    Rewind::Time(_) => history.replay.take().or(Some(Replay {
                        next: history.first_undelivered,
                        end: history.first_undelivered,
                        ..Replay::default()
                    })),
                    Rewind::Undo => None,
                };
                history.replay = replay;
            }
        }
        result.messages = replay_count.abs_diff(self.replay_count);
        result.bytes = replay_bytes.abs_diff(self.replay_bytes);
        if !dry_run {
            self.set_replay_size(replay_count, replay_bytes, context);
        }
        Reply::Rewound(result)
    }

    /// Sets the number and bytes of messages to replay across all priority levels, and adjusts the ready counts.
    fn set_replay_size(&mut self, count: u64, bytes: u64, context: &mut QueueContext) {
        self.ready = self.ready + count - self.replay_count;
        self.ready_bytes = self.ready_bytes + bytes - self.replay_bytes;
        context.totals.ready = context.totals.ready + count - self.replay_count;
        context.totals.ready_bytes = context.totals.ready_bytes + bytes - self.replay_bytes;
        (self.replay_count, self.replay_bytes) = (count, bytes);
    }

    /// Cancels the replay in all priority levels.
    pub(super) fn cancel_replay(&mut self, context: &mut QueueContext) {
        for history in self
            .levels
            .iter_mut()
            .filter_map(|level| level.history.as_mut())
        {
            (history.replay, history.previous_replay) = (None, None);
        }
        self.set_replay_size(0, 0, context);
    }

    /// Drops up to `budget` retained runs that are older than `x-rewind`.
    pub(super) fn expire_history(&mut self, budget: &mut usize, context: &mut QueueContext) {
        let Some(retain) = self.config.retain else {
            return;
        };
        let now = context.now;
        let (mut expired, mut expired_bytes) = (0, 0);
        for history in self
            .levels
            .iter_mut()
            .filter_map(|level| level.history.as_mut())
        {
            while *budget > 0
                && history
                    .retained
                    .since()
                    .is_some_and(|at| at.plus(retain.rewind) <= now)
                && let Some(span) = history.retained.front(context.store.get_mut())
            {
                let mut run = span.run;
                if let Some(replay) = history.replay.as_mut().filter(|a| a.next < span.end()) {
                    let over = |retention| span.since().plus(retention) <= now;
                    if retain.retention.is_some_and(over) {
                        let count = replay.advance_to(span.end(), run.size);
                        expired += count;
                        expired_bytes += count * u64::from(run.size);
                        if replay.remaining == 0 {
                            history.replay = None;
                        }
                    } else if replay.next > span.offset {
                        run.count = (replay.next - span.offset) as u32;
                    } else {
                        break;
                    }
                }
                *budget -= 1;
                history.retained.advance(run.count);
                context.release_retained(&run);
            }
        }
        self.set_replay_size(
            self.replay_count - expired,
            self.replay_bytes - expired_bytes,
            context,
        );
        self.arm_retention_timer(*budget == 0, context);
    }

    /// Arms the timer for the expiry of the oldest retained message.
    pub(super) fn arm_retention_timer(&mut self, unfinished: bool, context: &mut QueueContext) {
        let Some(retain) = self.config.retain else {
            return;
        };
        let histories = self
            .levels
            .iter()
            .filter_map(|level| level.history.as_ref());
        let Some(oldest) = histories
            .filter_map(|history| history.retained.since())
            .min()
        else {
            return;
        };
        let wait = retention_slack(retain.rewind);
        let at = match unfinished {
            // A deadline of `now` would fire again within the same entry.
            true => context.now.plus(Millis(1)),
            false => oldest.plus(retain.rewind).max(context.now).plus(wait),
        };
        self.arm(QueueTimer::Retention, at, context);
    }

    /// Stops retaining messages. Those already retained are released incrementally.
    pub(super) fn discard_history(&mut self, context: &mut QueueContext) {
        self.cancel_replay(context);
        for history in self
            .levels
            .iter_mut()
            .filter_map(|level| level.history.take())
        {
            self.last_history_offset = self.last_history_offset.max(history.retained.next);
            context.add_garbage(history.retained);
        }
        self.timers
            .disarm(&mut context.timers, self.id, QueueTimer::Retention);
    }

    /// Number of retained messages.
    pub(super) fn retained_count(&self) -> u64 {
        let histories = self
            .levels
            .iter()
            .filter_map(|level| level.history.as_ref());
        histories
            .map(|history| history.retained.next - history.retained.first())
            .sum()
    }
}

impl Rewound {
    /// Extends the time range to cover the replay of one priority level.
    fn extend_time_range(&mut self, history: &History, replay: &Replay, store: &mut PageContext) {
        let mut since = |offset| {
            history
                .retained
                .find(offset, store)
                .map(|span| span.since())
        };
        let (first, last) = (since(replay.next), since(replay.end.saturating_sub(1)));
        self.first = self.first.into_iter().chain(first).min();
        self.last = self.last.into_iter().chain(last).max();
    }
}

impl QueueContext {
    /// Releases a retained run.
    pub(super) fn release_retained(&mut self, run: &Run) {
        let count = u64::from(run.count);
        self.live.remove(run.first, count);
        self.retained -= count;
        self.retained_bytes -= run.bytes();
    }

    /// Schedules retained runs that are no longer needed for release in later steps.
    fn add_garbage(&mut self, retained: StreamIndex) {
        if retained.since().is_some() {
            self.garbage.push(retained);
            let at = self.now.plus(Millis(1));
            Self::arm(
                &mut self.timers,
                &mut self.garbage_armed,
                at,
                Timer::Garbage,
            );
        }
    }

    /// Releases up to `budget` runs of garbage.
    pub(super) fn collect_garbage(&mut self, budget: &mut usize) {
        self.garbage_armed = None;
        while let Some(mut retained) = self.garbage.pop() {
            while *budget > 0
                && let Some(span) = retained.front(self.store.get_mut())
            {
                *budget -= 1;
                retained.advance(span.run.count);
                self.release_retained(&span.run);
            }
            if retained.since().is_some() {
                self.add_garbage(retained);
                return;
            }
        }
    }
}
