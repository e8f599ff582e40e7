//! Messages that become visible later, by when.
//!
//! Need: a million of them in less than 40 MB, whatever their delays, and the next one at hand. Shape: what was never handed out
//! is 32 bytes in a leaf of up to [`LEAF`] neighbours, and a map knows the leaves; what came back and waits for its next try keeps
//! all that is known of it, in a map of its own; so does what has a message group.
//!
//! Invariants: both are ordered by when they are due, then by position; a message is here once. A leaf begins at its key or behind
//! it and ends before the next leaf's key; none is empty, and but for the first and the last each was at least half full once.
//! A snapshot has them as one map. Not here: who asks when something is due (queue.rs).

use std::collections::{BTreeMap, VecDeque};
use std::iter;

use super::lease::Piece;
use super::pages::Run;
use super::stored::{In, Out, PutLen, Stored};
use leveret_base::coding::Truncated;
use leveret_base::{Millis, Position};

/// Runs at which a leaf is split.
const LEAF: usize = 512;
/// A leaf has room for a multiple of so many, 2 KiB: what allocators hand out at this size.
const STEP: usize = 64;

type Key = (Millis, Position);

/// A run that was never handed out, in a queue that has not shown it yet.
#[derive(Clone, Copy)]
struct Fresh {
    due: Millis,
    first: Position,
    expires_at: Millis,
    size: u32,
    /// How many (at most [`Position::SLOTS_MAX`], so 21 bits), then the level.
    count_level: u32,
}

impl Fresh {
    fn of(due: Millis, piece: &Piece) -> Option<Self> {
        let run = piece.run;
        let fresh = run.group == 0 && *piece == Piece::new(run, piece.level);
        let fresh = fresh && run.count <= Position::SLOTS_MAX;
        fresh.then_some(Self {
            due,
            first: run.first,
            expires_at: run.expires_at,
            size: run.size,
            count_level: run.count << 8 | u32::from(piece.level),
        })
    }

    fn key(&self) -> Key {
        (self.due, self.first)
    }

    fn piece(&self) -> Piece {
        let run = Run {
            first: self.first,
            count: self.count_level >> 8,
            size: self.size,
            expires_at: self.expires_at,
            group: 0,
        };
        Piece::new(run, self.count_level as u8)
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Delayed {
    leaves: BTreeMap<Key, VecDeque<Fresh>>,
    /// Runs in the leaves.
    fresh: usize,
    back: BTreeMap<Key, Piece>,
}

impl Delayed {
    pub fn insert(&mut self, due: Millis, piece: Piece) {
        let Some(fresh) = Fresh::of(due, &piece) else {
            self.back.insert((due, piece.run.first), piece);
            return;
        };
        let key = fresh.key();
        let before = self.leaves.range(..=key).next_back().map(|(at, _)| *at);
        let at = before.unwrap_or_else(|| {
            // Earlier than all: the first leaf begins with it from now on.
            if let Some((_, first)) = self.leaves.pop_first() {
                self.leaves.insert(key, first);
            }
            key
        });
        let leaf = self.leaves.entry(at).or_default();
        if leaf.len() == leaf.capacity() {
            leaf.reserve_exact(STEP - leaf.len() % STEP);
        }
        let place = leaf.partition_point(|other| other.key() < key);
        leaf.insert(place, fresh);
        self.fresh += 1;
        if leaf.len() == LEAF {
            self.split(at, place + 1 == LEAF);
        }
    }

    /// Splits the full leaf at `at`, to which a run came, be it at its end.
    fn split(&mut self, at: Key, at_end: bool) {
        let is_last = self.leaves.last_key_value().is_some_and(|l| *l.0 == at);
        // What comes in order leaves full leaves behind.
        let cut = if at_end && is_last {
            LEAF - 1
        } else {
            LEAF / 2
        };
        if let Some(leaf) = self.leaves.get_mut(&at) {
            let rest = leaf.split_off(cut);
            leaf.shrink_to(cut.next_multiple_of(STEP));
            self.leaves.insert(rest[0].key(), rest);
        }
    }

    /// The run that is due first, and when.
    pub fn first(&self) -> Option<(Millis, Piece)> {
        self.iter().next()
    }

    /// Takes [`Self::first`] away.
    pub fn pop_first(&mut self) {
        let Some((due, piece)) = self.first() else {
            return;
        };
        if self.back.remove(&(due, piece.run.first)).is_some() {
            return;
        }
        if let Some(mut leaf) = self.leaves.first_entry() {
            leaf.get_mut().pop_front();
            self.fresh -= 1;
            if leaf.get().is_empty() {
                leaf.remove();
            }
        }
    }

    /// Takes one message out that is due at `due`.
    pub fn pull(&mut self, due: Millis, at: Position) -> Option<Piece> {
        let found = self.pull_back(due, at);
        found.or_else(|| self.pull_fresh(due, at))
    }

    fn pull_fresh(&mut self, due: Millis, at: Position) -> Option<Piece> {
        let (&key, leaf) = self.leaves.range_mut(..=(due, at)).next_back()?;
        let place = leaf.partition_point(|run| run.key() <= (due, at));
        let place = place.checked_sub(1)?;
        let mut rest = leaf.get(place)?.piece();
        let before = at.0.wrapping_sub(rest.run.first.0);
        if leaf[place].due != due || before >= u64::from(rest.run.count) {
            return None;
        }
        leaf.remove(place);
        self.fresh -= 1;
        if leaf.is_empty() {
            self.leaves.remove(&key);
        }
        if before > 0 {
            let front = rest.split(before as u32);
            self.insert(due, front);
        }
        if rest.run.count == 1 {
            return Some(rest);
        }
        let one = rest.split(1);
        self.insert(due, rest);
        Some(one)
    }

    /// Of what was handed out before.
    fn pull_back(&mut self, due: Millis, at: Position) -> Option<Piece> {
        let (&(when, first), piece) = self.back.range(..=(due, at)).next_back()?;
        let before = at.0.wrapping_sub(first.0);
        if when != due || before >= u64::from(piece.run.count) {
            return None;
        }
        let mut rest = self.back.remove(&(when, first))?;
        if before > 0 {
            let front = rest.split(before as u32);
            self.back.insert((due, front.run.first), front);
        }
        if rest.run.count == 1 {
            return Some(rest);
        }
        let one = rest.split(1);
        self.back.insert((due, rest.run.first), rest);
        Some(one)
    }

    /// All runs in order, each with when it is due.
    pub fn iter(&self) -> impl Iterator<Item = (Millis, Piece)> + '_ {
        let fresh = self.leaves.values().flatten();
        let mut fresh = fresh.map(|run| (run.due, run.piece())).peekable();
        let back = self.back.iter();
        let mut back = back.map(|((due, _), piece)| (*due, *piece)).peekable();
        let key = |(due, piece): &(Millis, Piece)| (*due, piece.run.first);
        iter::from_fn(move || match (fresh.peek(), back.peek()) {
            (Some(one), Some(other)) if key(other) < key(one) => back.next(),
            (None, _) => back.next(),
            _ => fresh.next(),
        })
    }

    /// Those that were handed out before.
    pub fn came_back(&self) -> impl Iterator<Item = &Piece> {
        self.back.values()
    }
}

/// As a map from key to [`Piece`].
impl Stored for Delayed {
    fn put(&self, out: &mut Out) {
        (self.fresh + self.back.len()).put_len(out);
        for (due, piece) in self.iter() {
            due.put(out);
            piece.run.first.put(out);
            piece.put(out);
        }
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let mut all = Self::default();
        for _ in 0..from.varint()? {
            let (due, first) = Key::get(from)?;
            let piece = Piece::get(from)?;
            if piece.run.first != first {
                return Err(Truncated);
            }
            all.insert(due, piece);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::set::pages::NEVER;
    use leveret_base::coding::Reader;

    /// Bytes that the structure has reserved; of the maps' nodes, as if each were half full.
    fn reserved(delayed: &Delayed) -> usize {
        let leaves = delayed.leaves.values();
        let runs: usize = leaves
            .map(|leaf| leaf.capacity() * size_of::<Fresh>())
            .sum();
        let leaf = size_of::<(Key, VecDeque<Fresh>)>();
        let back = size_of::<(Key, Piece)>();
        runs + 2 * (delayed.leaves.len() * leaf + delayed.back.len() * back)
    }

    fn piece(at: u64, count: u32) -> Piece {
        let run = Run {
            first: Position::new(at, 0),
            count,
            size: 100,
            expires_at: NEVER,
            group: 0,
        };
        Piece::new(run, 0)
    }

    /// The bytes of a million runs, each with a delay of its own.
    fn million(mut delay: impl FnMut(u64) -> u64) -> usize {
        let mut delayed = Delayed::default();
        for at in 0..1_000_000 {
            delayed.insert(Millis(at / 100 + delay(at)), piece(at, 1));
        }
        reserved(&delayed)
    }

    #[test]
    fn a_million_messages_take_less_than_40_mb_whatever_their_delays() {
        let equal = million(|_| 3_600_000);
        // Two delays in turns, ever shorter ones, and delays without any order.
        let turns = million(|at| 3_600_000 * (1 + at % 2));
        let falling = million(|at| 2_000_000_000 - at * 1000);
        let mut dice = StdRng::seed_from_u64(1);
        let random = million(|_| dice.random_range(0..1_296_000_000));
        let all = [equal, turns, falling, random];
        assert!(all.iter().all(|bytes| *bytes < 40_000_000), "{all:?}");
    }

    proptest! {
        #[test]
        fn it_acts_like_a_map_and_has_the_same_bytes(
            // Few moments and runs with a history among many without, so that both halves meet at the same key.
            steps in prop::collection::vec((0u64..40, 1u32..5, 0u32..8, any::<bool>(), 0u32..10), 0..3000),
        ) {
            let mut map = BTreeMap::new();
            let mut delayed = Delayed::default();
            for (at, (due, count, acquired, expires, taken)) in steps.into_iter().enumerate() {
                let mut piece = piece(at as u64 * 7919 % 3001, count);
                piece.level = due as u8;
                piece.acquired = acquired.saturating_sub(6);
                piece.place = u64::from(piece.acquired) * 5;
                if expires {
                    piece.run.expires_at = Millis(due + 5);
                }
                delayed.insert(Millis(due), piece);
                map.insert((Millis(due), piece.run.first), piece);
                if taken == 0 {
                    let first = map.pop_first();
                    prop_assert_eq!(delayed.first(), first.map(|((due, _), piece)| (due, piece)));
                    delayed.pop_first();
                }
            }
            let all: Vec<_> = map.iter().map(|((due, _), piece)| (*due, *piece)).collect();
            prop_assert_eq!(delayed.iter().collect::<Vec<_>>(), all);
            let (mut bytes, mut expected) = (Vec::new(), Vec::new());
            delayed.put(&mut bytes);
            map.put(&mut expected);
            prop_assert_eq!(&bytes, &expected);
            let mut again = Vec::new();
            Delayed::get(&mut Reader::new(&bytes)).unwrap().put(&mut again);
            prop_assert_eq!(again, expected);
        }
    }
}
