//! What a queue keeps of the past (`x-rewind`), so that consumed messages can come again.
//!
//! Need: an operator takes a queue back by an hour, in one step, however much that is. Shape: each priority level has a
//! [`Stream`] of every message it made visible, in that order. The messages that were never handed out are always the last of
//! it, so what a rewind brings again lies between two places, found without a walk; of that only what is out, or has come back
//! already, is left out. It is given to consumers before what was never out.
//!
//! Invariants: the ready index holds the places from `fresh` to the end. A message holds its place in the log by itself for as
//! long as it is kept here, beside what it holds as a ready or a leased one. What is to come again stays until it came, or until
//! its retention is over. Places are never used twice in a queue.
//! Limits: what is cold is in pages outside; a rewind costs what consumers hold, and reads at most two pages of each level.
//! Not here: the index (stream.rs), who is given what (deliver.rs).

use std::collections::BTreeMap;

use super::command::{Rewind, StreamStart};
use super::effect::{Reply, Rewound};
use super::lease::{Piece, Timer};
use super::pages::{NEVER, Run};
use super::queue::{Ground, Queue};
use super::ready::Store;
use super::stream::Stream;
use super::stream_rules::slack;
use leveret_base::Millis;

/// See the module.
#[derive(Default)]
pub(super) struct Past {
    pub kept: Stream,
    /// Place of the first message that was never handed out.
    pub fresh: u64,
    /// What comes again and has not yet.
    pub again: Option<Again>,
    /// What was to come again before the last rewind.
    pub before: Option<Again>,
}

/// In place of a size: messages of several runs, whose bytes the past knows.
const VARIOUS: u32 = u32::MAX;

/// Places that a rewind made visible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Again {
    /// The next one; never one that is skipped.
    pub next: u64,
    pub end: u64,
    /// Runs in between that do not come: their count and the size of each message, or [`VARIOUS`].
    pub skips: BTreeMap<u64, (u32, u32)>,
    pub left: u64,
    pub left_bytes: u64,
}

impl Again {
    /// From `next` to `end`, without what of `skips` lies there; `None` if nothing is left.
    fn new(
        next: u64,
        end: u64,
        skips: &BTreeMap<u64, (u32, u32)>,
        kept: &Stream,
        store: &mut Store,
    ) -> Option<Self> {
        let mut again = Self {
            next,
            end,
            skips: BTreeMap::new(),
            left: end.saturating_sub(next),
            left_bytes: kept.bytes(next, end, store),
        };
        for (&at, &(count, size)) in skips {
            let (first, last) = (at.max(next), (at + u64::from(count)).min(end));
            if first < last {
                let inside = last - first;
                again.skips.insert(first, (inside as u32, size));
                again.left -= inside;
                let bytes = match size {
                    VARIOUS => kept.bytes(first, last, store),
                    _ => inside * u64::from(size),
                };
                again.left_bytes = again.left_bytes.saturating_sub(bytes);
            }
        }
        again.jump();
        (again.left > 0).then_some(again)
    }

    /// Whether the message at this place is to come.
    pub fn brings(&self, place: u64) -> bool {
        let before = self.skips.range(..=place).next_back();
        let skipped = before.is_some_and(|(at, (count, _))| place < at + u64::from(*count));
        (self.next..self.end).contains(&place) && !skipped
    }

    fn jump(&mut self) {
        while let Some((count, _)) = self.skips.remove(&self.next) {
            self.next += u64::from(count);
        }
    }

    /// Moves on to `to`, over messages of one size; returns how many of them were to come.
    fn pass(&mut self, to: u64, size: u32) -> u64 {
        let to = to.min(self.end);
        let mut coming = to.saturating_sub(self.next);
        while let Some((&at, &(count, size))) = self.skips.first_key_value()
            && at < to
        {
            self.skips.pop_first();
            let end = at + u64::from(count);
            coming -= end.min(to) - at;
            if end > to {
                self.skips.insert(to, ((end - to) as u32, size));
            }
        }
        self.next = self.next.max(to);
        self.left -= coming;
        self.left_bytes = self.left_bytes.saturating_sub(coming * u64::from(size));
        self.jump();
        coming
    }
}

impl Past {
    /// Of a level in which `ready` messages wait that are not kept. Its places begin behind `last`.
    pub fn new(last: u64, ready: u64) -> Self {
        let fresh = last + 1;
        Self {
            kept: Stream {
                next: fresh + ready,
                ..Stream::default()
            },
            fresh,
            ..Self::default()
        }
    }

    /// The next run that comes again.
    pub fn coming(&self, level: u8, store: &mut Store) -> Option<Piece> {
        let again = self.again.as_ref()?;
        let span = self.kept.find(again.next, store)?;
        let skip = again
            .skips
            .first_key_value()
            .map_or(again.end, |(at, _)| *at);
        let end = skip.min(again.end).min(span.end());
        let run = Run {
            first: span.run.first.plus((again.next - span.offset) as u32),
            count: (end - again.next) as u32,
            size: span.run.size,
            expires_at: NEVER,
            group: 0,
        };
        Some(Piece {
            // Whether it was handed out is not known any more.
            acquired: 1,
            place: again.next,
            ..Piece::new(run, level)
        })
    }

    /// This piece, the next to come again, has come.
    pub fn came(&mut self, piece: &Piece) {
        if let Some(again) = &mut self.again {
            again.pass(again.next + u64::from(piece.run.count), piece.run.size);
            if again.left == 0 {
                self.again = None;
            }
        }
    }

    /// This message, one that was to come again, is taken out.
    pub fn skip(&mut self, piece: &Piece) {
        if let Some(again) = &mut self.again {
            again.skips.insert(piece.place, (1, piece.run.size));
            again.left -= 1;
            again.left_bytes = again.left_bytes.saturating_sub(piece.run.bytes());
            again.jump();
            if again.left == 0 {
                self.again = None;
            }
        }
    }

    fn to_come(&self) -> (u64, u64) {
        let again = self.again.as_ref();
        again.map_or((0, 0), |again| (again.left, again.left_bytes))
    }

    /// What is to come after a rewind: `out` is what is with consumers or came back.
    pub fn rewound(
        &self,
        to: Rewind,
        now: Millis,
        mut out: BTreeMap<u64, (u32, u32)>,
        store: &mut Store,
    ) -> Option<Again> {
        let Rewind::Time(time) = to else {
            let Some(before) = &self.before else {
                return self.again.clone();
            };
            // What had come since is not taken back from whom it came to.
            let last = self.again.as_ref()?;
            let next = before.next.max(last.next).min(before.end);
            return Again::new(next, before.end, &before.skips, &self.kept, store);
        };
        let from = self.kept.seek(StreamStart::Time(time), now, store);
        let from = from.min(self.fresh);
        let mut next = from;
        if let Some(again) = self.again.as_ref().filter(|again| again.next < from) {
            // Earlier ones that are to come stay so; what of them is skipped was decided then.
            next = again.next;
            out.retain(|at, (count, _)| at + u64::from(*count) > from);
            let earlier = again.skips.range(..from);
            out.extend(earlier.map(|(at, &(count, size))| {
                let inside = u64::from(count).min(from - at) as u32;
                (*at, (inside, size))
            }));
            // What became visible after the last rewind, and went before this one's time, stays gone.
            let mut gone = again.end;
            while gone < from {
                let count = u32::try_from(from - gone).unwrap_or(u32::MAX);
                out.insert(gone, (count, VARIOUS));
                gone += u64::from(count);
            }
        }
        Again::new(next, self.fresh, &out, &self.kept, store)
    }
}

impl Queue {
    /// Notes that a run becomes visible for the first time.
    pub(super) fn remember(&mut self, piece: &mut Piece, ground: &mut Ground) {
        let Some(keeps) = self.config.keeps.filter(|_| !self.is_stream()) else {
            return;
        };
        let last = self.places;
        let level = self.level(piece.level);
        let ready = &level.ready;
        let past = level
            .past
            .get_or_insert_with(|| Box::new(Past::new(last, ready.messages())));
        piece.place = past.kept.next;
        let run = Run {
            expires_at: ground.now,
            ..piece.run
        };
        past.kept.push(run, ground.store.get_mut());
        self.readers.wake();
        let count = u64::from(run.count);
        ground.live.add(run.first, count);
        ground.kept += count;
        ground.kept_bytes += run.bytes();
        if self.past_armed.is_none() {
            let at = ground.now.plus(keeps.rewind).plus(slack(keeps.rewind));
            let armed = &mut self.past_armed;
            Ground::arm(&mut ground.timers, armed, at, Timer::Past(self.id));
        }
    }

    /// `count` messages that became visible last were handed out at once.
    pub(super) fn skipped_the_queue(&mut self, level: u8, count: u32) {
        let level = self.levels.get_mut(usize::from(level));
        if let Some(past) = level.and_then(|level| level.past.as_mut()) {
            past.fresh += u64::from(count);
        }
    }

    /// Places by level of what is with consumers, waits, or came back. O(those).
    pub(super) fn out(&self, ground: &Ground) -> BTreeMap<u8, BTreeMap<u64, (u32, u32)>> {
        let mut out: BTreeMap<u8, BTreeMap<u64, (u32, u32)>> = BTreeMap::new();
        let mut add = |piece: &Piece| {
            if piece.place > 0 {
                let runs = out.entry(piece.level).or_default();
                runs.insert(piece.place, (piece.run.count, piece.run.size));
            }
        };
        for consumer in self
            .holders
            .iter()
            .filter_map(|id| ground.consumers.get(id))
        {
            let own = consumer.leases.all().filter(|(_, l)| l.queue == self.id);
            own.for_each(|(_, lease)| add(&lease.piece));
            if consumer.queue == self.id {
                consumer.on_way.iter().for_each(&mut add);
            }
        }
        self.delayed.came_back().for_each(&mut add);
        for level in &self.levels {
            level.returned.values().for_each(&mut add);
        }
        out
    }

    /// Brings back what became visible at a time or later, or takes the last rewind back; `dry` only says what would be.
    pub(super) fn rewind(&mut self, to: Rewind, dry: bool, ground: &mut Ground) -> Reply {
        let mut out = self.out(ground);
        let store = ground.store.get_mut();
        let mut rewound = Rewound::default();
        let (mut came, mut came_bytes) = (self.again, self.again_bytes);
        for (level, slot) in self.levels.iter_mut().enumerate() {
            let Some(past) = &mut slot.past else { continue };
            let old = past.to_come();
            let out = out.remove(&(level as u8)).unwrap_or_default();
            let again = past.rewound(to, ground.now, out, store);
            let new = again.as_ref().map_or((0, 0), |a| (a.left, a.left_bytes));
            (came, came_bytes) = (came + new.0 - old.0, came_bytes + new.1 - old.1);
            if let (Some(again), Rewind::Time(_)) = (&again, to) {
                rewound.spans(past, again, store);
            }
            if !dry {
                past.before = match to {
                    Rewind::Time(_) => past.again.take().or(Some(Again {
                        next: past.fresh,
                        end: past.fresh,
                        ..Again::default()
                    })),
                    Rewind::Undo => None,
                };
                past.again = again;
            }
        }
        rewound.messages = came.abs_diff(self.again);
        rewound.bytes = came_bytes.abs_diff(self.again_bytes);
        if !dry {
            self.bring_again(came, came_bytes, ground);
        }
        Reply::Rewound(rewound)
    }

    /// So much is to come again from now on, in all levels.
    fn bring_again(&mut self, count: u64, bytes: u64, ground: &mut Ground) {
        self.ready = self.ready + count - self.again;
        self.ready_bytes = self.ready_bytes + bytes - self.again_bytes;
        ground.totals.ready = ground.totals.ready + count - self.again;
        ground.totals.ready_bytes = ground.totals.ready_bytes + bytes - self.again_bytes;
        (self.again, self.again_bytes) = (count, bytes);
    }

    /// Of what comes again, nothing does any more.
    pub(super) fn stop_again(&mut self, ground: &mut Ground) {
        for past in self
            .levels
            .iter_mut()
            .filter_map(|level| level.past.as_mut())
        {
            (past.again, past.before) = (None, None);
        }
        self.bring_again(0, 0, ground);
    }

    /// Forgets what is older than `x-rewind`, at most `budget` runs.
    pub(super) fn drop_past(&mut self, budget: &mut usize, ground: &mut Ground) {
        let Some(keeps) = self.config.keeps else {
            return;
        };
        let now = ground.now;
        let (mut gone, mut gone_bytes) = (0, 0);
        for past in self
            .levels
            .iter_mut()
            .filter_map(|level| level.past.as_mut())
        {
            while *budget > 0
                && past
                    .kept
                    .since()
                    .is_some_and(|at| at.plus(keeps.rewind) <= now)
                && let Some(span) = past.kept.front(ground.store.get_mut())
            {
                let mut run = span.run;
                if let Some(again) = past.again.as_mut().filter(|a| a.next < span.end()) {
                    let over = |retention| span.since().plus(retention) <= now;
                    if keeps.retention.is_some_and(over) {
                        let count = again.pass(span.end(), run.size);
                        gone += count;
                        gone_bytes += count * u64::from(run.size);
                        if again.left == 0 {
                            past.again = None;
                        }
                    } else if again.next > span.offset {
                        run.count = (again.next - span.offset) as u32;
                    } else {
                        break;
                    }
                }
                *budget -= 1;
                past.kept.advance(run.count);
                ground.unkeep(&run);
            }
        }
        self.bring_again(self.again - gone, self.again_bytes - gone_bytes, ground);
        self.arm_past(*budget == 0, ground);
    }

    /// Sees to it that the oldest is looked at when its time is over.
    pub(super) fn arm_past(&mut self, unfinished: bool, ground: &mut Ground) {
        let Some(keeps) = self.config.keeps else {
            return;
        };
        let pasts = self.levels.iter().filter_map(|level| level.past.as_ref());
        let Some(oldest) = pasts.filter_map(|past| past.kept.since()).min() else {
            return;
        };
        let wait = slack(keeps.rewind);
        let at = match unfinished {
            // Not now: that would be fired in the same entry.
            true => ground.now.plus(Millis(1)),
            false => oldest.plus(keeps.rewind).max(ground.now).plus(wait),
        };
        let armed = &mut self.past_armed;
        Ground::arm(&mut ground.timers, armed, at, Timer::Past(self.id));
    }

    /// Keeps nothing of the past any more; what was kept goes bit by bit.
    pub(super) fn forget_past(&mut self, ground: &mut Ground) {
        self.stop_again(ground);
        for past in self.levels.iter_mut().filter_map(|level| level.past.take()) {
            self.places = self.places.max(past.kept.next);
            ground.litter(past.kept);
        }
        if let Some(at) = self.past_armed.take() {
            ground.timers.remove(&(at, Timer::Past(self.id)));
        }
    }

    /// Messages that are kept.
    pub(super) fn kept(&self) -> u64 {
        let pasts = self.levels.iter().filter_map(|level| level.past.as_ref());
        pasts.map(|past| past.kept.next - past.kept.first()).sum()
    }
}

impl Rewound {
    /// Widens the span of time by what comes again of a level.
    fn spans(&mut self, past: &Past, again: &Again, store: &mut Store) {
        let mut since = |place| past.kept.find(place, store).map(|span| span.since());
        let (first, last) = (since(again.next), since(again.end.saturating_sub(1)));
        self.first = self.first.into_iter().chain(first).min();
        self.last = self.last.into_iter().chain(last).max();
    }
}

impl Ground {
    /// A kept run is given up.
    pub(super) fn unkeep(&mut self, run: &Run) {
        let count = u64::from(run.count);
        self.live.remove(run.first, count);
        self.kept -= count;
        self.kept_bytes -= run.bytes();
    }

    /// Kept runs that nobody needs: they go in later steps.
    fn litter(&mut self, kept: Stream) {
        if kept.since().is_some() {
            self.litter.push(kept);
            let at = self.now.plus(Millis(1));
            Self::arm(&mut self.timers, &mut self.litter_armed, at, Timer::Litter);
        }
    }

    /// Clears litter away, at most `budget` runs.
    pub(super) fn sweep(&mut self, budget: &mut usize) {
        self.litter_armed = None;
        while let Some(mut kept) = self.litter.pop() {
            while *budget > 0
                && let Some(span) = kept.front(self.store.get_mut())
            {
                *budget -= 1;
                kept.advance(span.run.count);
                self.unkeep(&span.run);
            }
            if kept.since().is_some() {
                self.litter(kept);
                return;
            }
        }
    }
}
