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
//! Cold runs are in external pages. A rewind costs O(leases), and reads at most two pages per priority level. The index is in index/,
//! and delivery in queue/work/deliver.rs.

use std::collections::BTreeMap;

use crate::set::index::{NEVER, PageContext, Piece, Run, StreamIndex};
use crate::set::model::{Rewind, StreamStart};
use leveret_base::{Timestamp, fields};

/// The retained messages of one priority level, and the state of their replay.
#[derive(Default)]
pub(crate) struct History {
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
pub(crate) struct Replay {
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
    pub(super) fn advance_to(&mut self, to: u64, size: u32) -> u64 {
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
            retained: StreamIndex::starting_at(first_undelivered + ready),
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
            expires_at: NEVER,
            ..span.run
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

    pub(super) fn replay_size(&self) -> (u64, u64) {
        let replay = self.replay.as_ref();
        replay.map_or((0, 0), |replay| (replay.remaining, replay.remaining_bytes))
    }

    /// Computes the replay after a rewind. `outstanding` has the messages that are leased or already returned.
    pub fn plan_rewind(
        &self,
        to: Rewind,
        now: Timestamp,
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

fields!(Replay {
    next,
    end,
    skips,
    remaining,
    remaining_bytes
});

fields!(History {
    retained,
    first_undelivered,
    replay,
    previous_replay
});
