//! Looking at a queue's messages without taking them: nothing is leased, and no count changes.
//!
//! Shape: one list per state, in the order in which its messages come up; a page of it is had by how many to pass over.
//! Cost: O(index pages) to pass over what is cold, and the page that is read; never the messages passed over.
//! Not here: the messages themselves, which are in the log.

use std::collections::BTreeSet;

use super::command::StreamStart;
use super::lease::Piece;
use super::level::Level;
use super::machine::SetMachine;
use super::pages::{NEVER, Run};
use super::queue::Queue;
use super::ready::{Ready, Store, whole};
use super::stream::Stream;
use super::{DeathReason, Rewind};
use leveret_base::{ConsumerId, Millis, Position, QueueId};

/// Which messages of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Those that consumers get next, in that order; of a stream, all.
    Ready,
    /// Those that consumers have.
    Leased,
    /// Those that become visible later, by when.
    Delayed,
    /// Dead letters that have not gone yet.
    Dead,
    /// What a rewind to this moment would bring.
    Past(Millis),
    /// All that is kept and became visible at this moment or later, wherever it is by now.
    Kept(Millis),
}

/// A run of messages as it stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Where the first is.
    pub first: Position,
    /// How many.
    pub count: u32,
    /// Body bytes of each.
    pub size: u32,
    /// How often they were handed out, as far as is known.
    pub acquired: u32,
    /// How often that failed.
    pub failed: u32,
    /// When the state ends by itself: the lease, the delay, the message's life.
    pub until: Option<Millis>,
    /// Since when it was to be seen, where that is kept.
    pub since: Option<Millis>,
    /// Who has them, and the delivery number of the first.
    pub holder: Option<(ConsumerId, u64)>,
    /// Why they died.
    pub death: Option<DeathReason>,
}

impl Seen {
    fn of(piece: &Piece, until: Millis) -> Self {
        Self {
            first: piece.run.first,
            count: piece.run.count,
            size: piece.run.size,
            acquired: piece.acquired,
            failed: piece.failed,
            until: (until != NEVER).then_some(until),
            since: None,
            holder: None,
            death: None,
        }
    }
}

/// A page of a list: passes over some messages, then takes some.
struct Page {
    skip: u64,
    left: u64,
    seen: Vec<Seen>,
}

impl Page {
    fn is_full(&self) -> bool {
        self.left == 0
    }

    /// Passes over `count` messages at once, if none of them is wanted.
    fn passes(&mut self, count: u64) -> bool {
        let passes = self.skip >= count;
        if passes {
            self.skip -= count;
        }
        passes
    }

    fn add(&mut self, mut seen: Seen) {
        if self.is_full() || self.passes(u64::from(seen.count)) {
            return;
        }
        let skip = std::mem::take(&mut self.skip) as u32;
        seen.first = seen.first.plus(skip);
        seen.holder = seen.holder.map(|(id, no)| (id, no + u64::from(skip)));
        seen.count = u64::from(seen.count - skip).min(self.left) as u32;
        self.left -= u64::from(seen.count);
        self.seen.push(seen);
    }

    fn level(&mut self, at: u8, level: &Level, store: &mut Store) {
        for piece in level.returned.values() {
            self.add(Seen::of(piece, piece.run.expires_at));
        }
        if let Some(past) = &level.past
            && let Some(again) = &past.again
        {
            self.places(&past.kept, again.next, again.end, &again.skips, store);
        }
        let Ready {
            head,
            middle,
            tail,
            struck,
        } = &level.ready;
        self.fresh(at, head, struck);
        for page in middle {
            if self.is_full() {
                return;
            }
            if page.may_hold(struck) || !self.passes(page.messages) {
                self.fresh(at, &store.read(page.id), struck);
            }
        }
        self.fresh(at, tail, struck);
    }

    /// Runs that were never handed out, but for what was taken out of them.
    fn fresh<'r>(
        &mut self,
        level: u8,
        runs: impl IntoIterator<Item = &'r Run>,
        struck: &BTreeSet<Position>,
    ) {
        let mut add = |run: Run| self.add(Seen::of(&Piece::new(run, level), run.expires_at));
        for run in runs {
            whole(struck, *run, &mut add);
        }
    }

    /// The messages kept from place `next` to `end`, but for some.
    fn places(
        &mut self,
        kept: &Stream,
        mut next: u64,
        end: u64,
        skips: &std::collections::BTreeMap<u64, (u32, u32)>,
        store: &mut Store,
    ) {
        let mut out = skips.range(next..).peekable();
        while next < end && !self.is_full() {
            if let Some((at, (count, _))) = out.peek()
                && **at <= next
            {
                next = next.max(**at + u64::from(*count));
                out.next();
                continue;
            }
            let until = out.peek().map_or(end, |(at, _)| (**at).min(end));
            if self.passes(until - next) {
                next = until;
                continue;
            }
            next += std::mem::take(&mut self.skip);
            let Some(span) = kept.find(next, store) else {
                return;
            };
            let run = Run {
                first: span.run.first.plus((next - span.offset) as u32),
                count: (span.end().min(until) - next) as u32,
                ..span.run
            };
            let piece = Piece {
                acquired: 1,
                ..Piece::new(run, 0)
            };
            self.add(Seen {
                since: Some(span.since()),
                ..Seen::of(&piece, NEVER)
            });
            next += u64::from(run.count);
        }
    }

    fn stream(&mut self, stream: &Stream, store: &mut Store) {
        let (first, none) = (stream.first(), std::collections::BTreeMap::new());
        self.places(stream, first, stream.next, &none, store);
        self.seen.iter_mut().for_each(|seen| seen.acquired = 0);
    }
}

impl SetMachine {
    /// A queue's messages in a state: `skip` of them passed over, at most `max`; and how many there were not to pass over.
    /// `None`: there is no such queue. Check [`Self::fault`] afterwards.
    #[must_use]
    pub fn look(&self, id: QueueId, state: State, skip: u64, max: u64) -> Option<(Vec<Seen>, u64)> {
        let queue = self.queues.get(&id)?;
        let mut store = self.ground.store.lock();
        let mut page = Page {
            skip,
            left: max,
            seen: Vec::new(),
        };
        match state {
            State::Ready => {
                if let Some(stream) = &queue.stream {
                    page.stream(stream, &mut store);
                }
                for (at, level) in queue.levels.iter().enumerate().rev() {
                    page.level(at as u8, level, &mut store);
                }
            }
            State::Leased => self.look_leased(queue, &mut page),
            State::Delayed => {
                for (due, piece) in queue.delayed.iter() {
                    if page.is_full() {
                        break;
                    }
                    page.add(Seen::of(&piece, due));
                }
            }
            State::Dead => {
                for (position, reason, size) in queue.outbox.values() {
                    let run = Run {
                        first: *position,
                        count: 1,
                        size: *size,
                        expires_at: NEVER,
                        group: 0,
                    };
                    page.add(Seen {
                        death: Some(*reason),
                        ..Seen::of(&Piece::new(run, 0), NEVER)
                    });
                }
            }
            State::Past(time) => {
                let mut out = queue.out(&self.ground);
                for (at, level) in queue.levels.iter().enumerate().rev() {
                    let Some(past) = &level.past else { continue };
                    let out = out.remove(&(at as u8)).unwrap_or_default();
                    let now = self.ground.now;
                    let again = past.rewound(Rewind::Time(time), now, out, &mut store);
                    if let Some(again) = again {
                        page.places(&past.kept, again.next, again.end, &again.skips, &mut store);
                    }
                }
            }
            State::Kept(time) => {
                let none = std::collections::BTreeMap::new();
                for level in queue.levels.iter().rev() {
                    let Some(past) = &level.past else { continue };
                    let (kept, start) = (&past.kept, StreamStart::Time(time));
                    let from = kept.seek(start, self.ground.now, &mut store);
                    page.places(kept, from, past.fresh, &none, &mut store);
                    let handed_out = page.seen.len();
                    page.places(kept, from.max(past.fresh), kept.next, &none, &mut store);
                    for seen in &mut page.seen[handed_out..] {
                        seen.acquired = 0;
                    }
                }
            }
        }
        Some((page.seen, page.skip))
    }

    fn look_leased(&self, queue: &Queue, page: &mut Page) {
        for id in &queue.holders {
            let consumer = self.ground.consumers.get(id);
            let Some(consumer) = consumer.filter(|one| !one.reads) else {
                continue;
            };
            for (no, lease) in consumer.leases.all() {
                if lease.queue == queue.id {
                    page.add(Seen {
                        holder: Some((*id, *no)),
                        ..Seen::of(&lease.piece, lease.deadline)
                    });
                }
            }
        }
    }
}
