//! Messages that somebody chose, wherever they stand in a queue: leased as those of basic.get, or only named.
//!
//! Need: an operator deletes or moves some of a million messages. Shape: they are found by their positions first, then each is
//! taken out of where it is; the index of what was never handed out stays as it is, and notes what was struck out of it until
//! that would be next ([`super::ready`]). One that comes back is served first, as all that comes back; a delayed one waits on.
//! Limits: [`limits::STRUCK_MAX`] struck messages of a queue, then nothing more is taken. It reads the index pages that may hold
//! one of the messages, at most [`PAGES_MAX`], and looks through delayed messages only for what is not elsewhere.
//! Not here: what becomes of them (`leveret_core`).

use std::collections::BTreeSet;

use super::effect::{Effects, Reply};
use super::lease::Piece;
use super::machine::SetMachine;
use super::pages::{NEVER, Run};
use super::past::Past;
use super::queue::{Ground, Queue};
use super::ready::{Ready, Store};
use leveret_base::{
    ClusterLevel, ConsumerId, Millis, PipeId, Position, QueueId, SessionId, limits,
};

/// Index pages that are read for one command: a million runs.
const PAGES_MAX: usize = 256;

/// Where a message was found.
#[derive(Clone, Copy)]
enum Spot {
    /// Among those that came back.
    Back,
    /// Among those that a rewind brought again.
    Again,
    /// Among those that were never handed out.
    Fresh,
    /// It becomes visible then.
    Delayed(Millis),
}

/// A search for messages.
struct Search<'a> {
    /// What was not found yet.
    wanted: BTreeSet<Position>,
    pages: usize,
    store: &'a mut Store,
    found: Vec<(Piece, Spot)>,
}

impl Search<'_> {
    /// Those that are in a run; `piece` makes them of what they are there, and how many stand before them in it.
    fn run(&mut self, run: &Run, spot: Spot, piece: impl Fn(Run, u32) -> Piece) {
        let end = run.first.plus(run.count);
        while let Some(&first) = self.wanted.range(run.first..end).next() {
            self.wanted.remove(&first);
            let before = (first.0 - run.first.0) as u32;
            let one = Run {
                first,
                count: 1,
                ..*run
            };
            self.found.push((piece(one, before), spot));
        }
    }

    /// Whether a page of these entries is worth a look, and may be had.
    fn opens(&mut self, index_min: u64, index_max: u64) -> bool {
        let ends = Position::new(index_min, 0)..Position::new(index_max + 1, 0);
        let opens = self.pages > 0 && self.wanted.range(ends).next().is_some();
        self.pages -= usize::from(opens);
        opens
    }

    /// What was never handed out of a level; `place` is that of the first, where places are kept.
    fn ready(&mut self, level: u8, ready: &Ready, mut place: Option<u64>) {
        // What was struck is elsewhere, or nowhere.
        let elsewhere = self.wanted.intersection(&ready.struck).copied();
        let elsewhere: Vec<Position> = elsewhere.collect();
        for place in &elsewhere {
            self.wanted.remove(place);
        }
        for run in &ready.head {
            self.fresh(level, run, &mut place);
        }
        for page in &ready.middle {
            if self.opens(page.index_min, page.index_max) {
                for run in self.store.read(page.id) {
                    self.fresh(level, &run, &mut place);
                }
            } else if let Some(place) = &mut place {
                *place += page.messages;
            }
        }
        for run in &ready.tail {
            self.fresh(level, run, &mut place);
        }
        self.wanted.extend(elsewhere);
    }

    fn fresh(&mut self, level: u8, run: &Run, place: &mut Option<u64>) {
        let first = *place;
        self.run(run, Spot::Fresh, |one, before| Piece {
            place: first.map_or(0, |first| first + u64::from(before)),
            ..Piece::new(one, level)
        });
        if let Some(place) = place {
            *place += u64::from(run.count);
        }
    }

    /// What a rewind brought again of a level.
    fn again(&mut self, level: u8, past: &Past) {
        let Some(again) = &past.again else { return };
        let kept = &past.kept;
        let mut spots = Vec::new();
        let decoded = kept.head.iter().chain(&kept.tail);
        spots.extend(decoded.map(|span| (span.offset, span.end())));
        for page in &kept.middle {
            if self.opens(page.index_min, page.index_max) {
                spots.push((page.offset, page.offset + page.messages));
            }
        }
        spots.sort_unstable();
        for (mut next, end) in spots {
            next = next.max(again.next);
            while next < end.min(again.end)
                && let Some(span) = kept.find(next, self.store)
            {
                next = span.end();
                let wanted = self
                    .wanted
                    .range(span.run.first..span.run.first.plus(span.run.count));
                let wanted: Vec<Position> = wanted.copied().collect();
                for first in wanted {
                    let place = span.offset + (first.0 - span.run.first.0);
                    if !again.brings(place) {
                        continue;
                    }
                    self.wanted.remove(&first);
                    let run = Run {
                        first,
                        count: 1,
                        size: span.run.size,
                        expires_at: NEVER,
                        group: 0,
                    };
                    let piece = Piece {
                        acquired: 1,
                        place,
                        ..Piece::new(run, level)
                    };
                    self.found.push((piece, Spot::Again));
                }
            }
        }
    }
}

impl Queue {
    /// Those of `wanted` that nobody has, in the queue's order.
    fn find(&self, wanted: BTreeSet<Position>, store: &mut Store) -> Vec<(Piece, Spot)> {
        let mut search = Search {
            wanted,
            pages: PAGES_MAX,
            store,
            found: Vec::new(),
        };
        for (at, level) in self.levels.iter().enumerate().rev() {
            let at = at as u8;
            let wanted: Vec<Position> = match level.returned.is_empty() {
                true => Vec::new(),
                false => search.wanted.iter().copied().collect(),
            };
            for place in wanted {
                let before = level.returned.range(..=place).next_back();
                if let Some((_, piece)) = before {
                    search.run(&piece.run, Spot::Back, |one, before| {
                        piece.part(one, before)
                    });
                }
            }
            if let Some(past) = &level.past {
                search.again(at, past);
            }
            let fresh = level.past.as_ref().map(|past| past.fresh);
            search.ready(at, &level.ready, fresh);
        }
        if !search.wanted.is_empty() {
            for (due, piece) in self.delayed.iter() {
                let spot = Spot::Delayed(due);
                search.run(&piece.run, spot, |one, before| piece.part(one, before));
                if search.wanted.is_empty() {
                    break;
                }
            }
        }
        let mut found = search.found;
        if self.groups.is_some() {
            // There they stand by when they were published, but for delayed ones.
            found.sort_by_key(|(piece, spot)| match spot {
                Spot::Delayed(_) => Position(u64::MAX),
                _ => piece.run.first,
            });
        }
        found
    }

    /// Takes a message out of where it was found.
    fn take_out(&mut self, piece: &Piece, spot: Spot, ground: &mut Ground) {
        let place = piece.run.first;
        if let Spot::Delayed(due) = spot {
            self.delayed.pull(due, place);
            if piece.acquired > 0 {
                self.come_in(piece);
            }
            self.delayed_count -= 1;
            self.delayed_bytes -= piece.run.bytes();
            self.early.insert(place, due);
            return;
        }
        self.shrink(piece, ground);
        let level = self.level(piece.level);
        match spot {
            Spot::Back => {
                level.pull(place);
                self.pulled(piece);
            }
            Spot::Again => {
                if let Some(past) = &mut level.past {
                    past.skip(piece);
                }
                self.again -= 1;
                self.again_bytes -= piece.run.bytes();
                ground.live.add(place, 1);
            }
            Spot::Fresh | Spot::Delayed(_) => {
                level.ready.struck.insert(place);
                level.trim(ground.store.get_mut());
            }
        }
    }

    /// Messages that are remembered as taken out of the middle.
    pub(super) fn struck(&self) -> usize {
        self.levels
            .iter()
            .map(|level| level.ready.struck.len())
            .sum()
    }
}

impl SetMachine {
    /// Leases those of `places` that nobody has to `holder`, or (without `take`) only names them.
    pub(super) fn pick_out(
        &mut self,
        pipe: PipeId,
        id: QueueId,
        owner: (ConsumerId, SessionId),
        take: bool,
        places: Vec<Position>,
        effects: &mut Effects,
    ) -> Reply {
        if self.level < ClusterLevel::FOURTH {
            return Reply::Late;
        }
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| !queue.is_stream()) else {
            return Reply::NoQueue;
        };
        if take && queue.struck() + places.len() > limits::STRUCK_MAX {
            return Reply::Full;
        }
        let (holder, session) = owner;
        let wanted = places.into_iter().collect();
        let found = queue.find(wanted, self.ground.store.get_mut());
        if !take {
            let name = |(piece, _): (Piece, Spot)| piece.delivery(holder, 0);
            return Reply::Picked(found.into_iter().map(name).collect());
        }
        if !self.hold(pipe, id, (holder, session, 1), false) {
            return Reply::NoQueue;
        }
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        if let Some(holder) = self.ground.consumers.get_mut(&holder) {
            holder.no_ack = false;
        }
        let mut picked = Vec::with_capacity(found.len());
        for (piece, spot) in found {
            queue.take_out(&piece, spot, &mut self.ground);
            picked.push(queue.lease(holder, piece, &mut self.ground));
        }
        queue.settle_down(&mut self.ground, effects);
        Reply::Picked(picked)
    }
}
