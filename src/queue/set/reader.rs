//! Consumers that read a queue's past (`x-rewind-to`) beside those that consume it.
//!
//! Need: an hour of a work queue is looked at again, and nobody who works on it notices. Shape: a reader has a place in what
//! each priority level keeps ([`super::past`]), and is given the run behind its places that became visible first; at the end
//! it waits for what comes. What it holds are leases without a deadline: they count for its credit and hold the entries, and
//! nothing else.
//!
//! Invariants: no reader with capacity is behind the end (after every command); the queue's counts, turns, expiry and
//! exclusive consumers know nothing of readers.
//! Not here: what is kept, and for how long (past.rs).

use std::collections::{BTreeMap, BTreeSet};

use super::command::StreamStart;
use super::effect::Effects;
use super::lease::Piece;
use super::pages::{NEVER, Run};
use super::queue::{Ground, Queue};
use super::stream::Span;
use leveret_base::{ConsumerId, Millis};

/// The readers of one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Readers {
    /// The next place of each, by level; a level that is not there came later, and is read whole.
    pub places: BTreeMap<ConsumerId, BTreeMap<u8, u64>>,
    /// Those that have read all there is.
    pub waiting: BTreeSet<ConsumerId>,
    /// Those that may get more now.
    pub hungry: BTreeSet<ConsumerId>,
}

impl Readers {
    /// There is more to read.
    pub fn wake(&mut self) {
        self.hungry.append(&mut self.waiting);
    }

    /// Nothing of this one is left.
    pub fn leave(&mut self, id: ConsumerId) {
        self.places.remove(&id);
        self.waiting.remove(&id);
        self.hungry.remove(&id);
    }
}

impl Queue {
    /// One more reader, from `start` on.
    pub(super) fn read_from(&mut self, id: ConsumerId, start: StreamStart, ground: &mut Ground) {
        let mut places = BTreeMap::new();
        for (at, level) in self.levels.iter().enumerate() {
            if let Some(past) = &level.past {
                let place = past.kept.seek(start, ground.now, ground.store.get_mut());
                places.insert(at as u8, place);
            }
        }
        self.readers.places.insert(id, places);
        self.readers.hungry.insert(id);
    }

    /// Gives readers what they have room for.
    pub(super) fn feed_readers(&mut self, ground: &mut Ground, effects: &mut Effects) {
        while let Some(id) = self.readers.hungry.pop_first() {
            self.feed_reader(id, ground, effects);
        }
    }

    fn feed_reader(&mut self, id: ConsumerId, ground: &mut Ground, effects: &mut Effects) {
        while let Some(consumer) = ground.consumers.get(&id) {
            let room = consumer.room();
            if room == 0 {
                // A settle or a grant makes it hungry again.
                return;
            }
            let Some((place, mut piece)) = self.unread(id, ground) else {
                self.readers.waiting.insert(id);
                return;
            };
            piece.run.count = u64::from(piece.run.count).min(room) as u32;
            if let Some(places) = self.readers.places.get_mut(&id) {
                places.insert(piece.level, place + u64::from(piece.run.count));
            }
            self.hand(id, piece, Some(place), ground, effects);
        }
    }

    /// What a reader gets next: of the levels' next runs the one that became visible first.
    fn unread(&self, id: ConsumerId, ground: &mut Ground) -> Option<(u64, Piece)> {
        let places = self.readers.places.get(&id)?;
        let mut first: Option<(Millis, u64, Span, u8)> = None;
        for (at, level) in self.levels.iter().enumerate().rev() {
            let Some(past) = &level.past else { continue };
            let level = at as u8;
            let oldest = past.kept.first();
            let place = places
                .get(&level)
                .map_or(oldest, |place| oldest.max(*place));
            let Some(span) = past.kept.find(place, ground.store.get_mut()) else {
                continue;
            };
            if first.is_none_or(|(since, ..)| span.since() < since) {
                first = Some((span.since(), place, span, level));
            }
        }
        let (_, place, span, level) = first?;
        let passed = (place - span.offset) as u32;
        let run = Run {
            first: span.run.first.plus(passed),
            count: span.run.count - passed,
            size: span.run.size,
            expires_at: NEVER,
            group: 0,
        };
        Some((place, Piece::new(run, level)))
    }
}
