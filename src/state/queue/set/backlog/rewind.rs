//! Retains, restores and releases the messages in the [histories](crate::set::backlog::history) of a backlog's priority levels.

use std::collections::BTreeMap;

use super::Backlog;
use super::BacklogContext;
use super::history::{History, Replay};
use crate::set::index::{PageContext, Piece, Run};
use crate::set::model::{Reply, RetainConfig, Rewind, Rewound};
use leveret_base::Timestamp;

impl Backlog {
    /// Adds a run that becomes visible for the first time to the history of its priority level.
    pub(crate) fn retain(&mut self, piece: &mut Piece, context: &mut BacklogContext<'_>) {
        let last = self.last_history_offset;
        let level = self.level(piece.level);
        let ready = &level.ready;
        let history = level
            .history
            .get_or_insert_with(|| Box::new(History::new(last, ready.messages)));
        piece.history_offset = history.retained.next_offset();
        let run = Run {
            expires_at: context.now,
            key: 0,
            ..piece.run
        };
        history.retained.push(run, context.store.get_mut());
        context.retained.retain(&run, context.live);
    }

    /// The time at which the oldest retained message became visible.
    pub(crate) fn retained_since(&self) -> Option<Timestamp> {
        let histories = self
            .levels
            .iter()
            .filter_map(|level| level.history.as_ref());
        histories
            .filter_map(|history| history.retained.since())
            .min()
    }

    pub(crate) fn has_discarded_history(&self) -> bool {
        self.last_history_offset > 0
    }

    /// Records that the last `count` messages to become visible bypassed the ready index.
    pub(crate) fn mark_delivered_directly(&mut self, level: u8, count: u32) {
        let level = self.levels.get_mut(usize::from(level));
        if let Some(history) = level.and_then(|level| level.history.as_mut()) {
            history.first_undelivered += u64::from(count);
        }
    }

    /// Restores the messages that became visible at or after a time, or undoes the last rewind. `dry_run` only reports the effect.
    /// `outstanding` has the offsets of the messages that are leased, delayed or returned, by priority level.
    pub(crate) fn rewind(
        &mut self,
        to: Rewind,
        dry_run: bool,
        mut outstanding: BTreeMap<u8, BTreeMap<u64, (u32, u32)>>,
        context: &mut BacklogContext<'_>,
    ) -> Reply {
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
    fn set_replay_size(&mut self, count: u64, bytes: u64, context: &mut BacklogContext<'_>) {
        self.count = self.count + count - self.replay_count;
        self.bytes = self.bytes + bytes - self.replay_bytes;
        context.totals.ready = context.totals.ready + count - self.replay_count;
        context.totals.ready_bytes = context.totals.ready_bytes + bytes - self.replay_bytes;
        (self.replay_count, self.replay_bytes) = (count, bytes);
    }

    /// Cancels the replay in all priority levels.
    pub(super) fn cancel_replay(&mut self, context: &mut BacklogContext<'_>) {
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
    pub(crate) fn expire_history(
        &mut self,
        retain: RetainConfig,
        budget: &mut usize,
        context: &mut BacklogContext<'_>,
    ) {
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
                context.retained.release(&run, context.live);
            }
        }
        self.set_replay_size(
            self.replay_count - expired,
            self.replay_bytes - expired_bytes,
            context,
        );
    }

    /// Stops retaining messages. Those already retained are released incrementally.
    pub(crate) fn discard_history(&mut self, context: &mut BacklogContext<'_>) {
        self.cancel_replay(context);
        for history in self
            .levels
            .iter_mut()
            .filter_map(|level| level.history.take())
        {
            self.last_history_offset = self.last_history_offset.max(history.retained.next_offset());
            context
                .garbage
                .add_history(history.retained, context.now, context.deadlines);
        }
    }

    /// Number of retained messages.
    pub(crate) fn retained_count(&self) -> u64 {
        let histories = self
            .levels
            .iter()
            .filter_map(|level| level.history.as_ref());
        histories
            .map(|history| history.retained.next_offset() - history.retained.first())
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
