//! Delayed messages, ordered by due time.
//!
//! A million messages take less than 40 MB for any mix of delays, and the next one due is found quickly. A run that was never delivered
//! takes 32 bytes in a leaf of up to [`LEAF_RUNS_MAX`] runs, and a map indexes the leaves. A run that waits for a retry, or has a message
//! group, keeps its full state in a separate map.
//!
//! Both are ordered by due time and then by position, and each message appears once. A leaf starts at or after its key, and ends before the
//! next leaf's key. No leaf is empty, and all but the first and last were at least half full once. A snapshot stores everything as one map.
//! The timer that releases due messages is in queue.rs.

use std::collections::{BTreeMap, VecDeque};
use std::iter;

use super::lease::Piece;
use super::pages::Run;
use super::stored::{In, Out, PutLen, Stored};
use leveret_base::coding::Truncated;
use leveret_base::{Millis, Position};

/// Number of runs at which a leaf is split.
const LEAF_RUNS_MAX: usize = 512;
/// A leaf's capacity grows in steps of this many runs. That is 2 KiB, which matches allocators' size classes.
const CAPACITY_STEP: usize = 64;

type DueKey = (Millis, Position);

/// The compact form of a run that has never been visible or delivered.
#[derive(Clone, Copy)]
struct CompactRun {
    due: Millis,
    first: Position,
    expires_at: Millis,
    size: u32,
    /// The message count (at most [`Position::SLOTS_MAX`], so 21 bits), above 8 bits of priority.
    count_level: u32,
}

impl CompactRun {
    fn from_piece(due: Millis, piece: &Piece) -> Option<Self> {
        let run = piece.run;
        let compact = run.group == 0 && *piece == Piece::new(run, piece.level);
        let compact = compact && run.count <= Position::SLOTS_MAX;
        compact.then_some(Self {
            due,
            first: run.first,
            expires_at: run.expires_at,
            size: run.size,
            count_level: run.count << 8 | u32::from(piece.level),
        })
    }

    fn key(&self) -> DueKey {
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

/// The delayed messages of one queue.
#[derive(Default)]
pub(super) struct DelayedMessages {
    leaves: BTreeMap<DueKey, VecDeque<CompactRun>>,
    /// Number of runs in the leaves.
    compact: usize,
    full_runs: BTreeMap<DueKey, Piece>,
}

impl DelayedMessages {
    pub fn insert(&mut self, due: Millis, piece: Piece) {
        let Some(compact) = CompactRun::from_piece(due, &piece) else {
            self.full_runs.insert((due, piece.run.first), piece);
            return;
        };
        let key = compact.key();
        let before = self.leaves.range(..=key).next_back().map(|(at, _)| *at);
        let at = before.unwrap_or_else(|| {
            // The run precedes all others, so it becomes the key of the first leaf.
            if let Some((_, first)) = self.leaves.pop_first() {
                self.leaves.insert(key, first);
            }
            key
        });
        let leaf = self.leaves.entry(at).or_default();
        if leaf.len() == leaf.capacity() {
            leaf.reserve_exact(CAPACITY_STEP - leaf.len() % CAPACITY_STEP);
        }
        let index = leaf.partition_point(|other| other.key() < key);
        leaf.insert(index, compact);
        self.compact += 1;
        if leaf.len() == LEAF_RUNS_MAX {
            self.split(at, index + 1 == LEAF_RUNS_MAX);
        }
    }

    /// Splits the full leaf at `at`. `at_end` is true if the last run was inserted at its end.
    fn split(&mut self, at: DueKey, at_end: bool) {
        let is_last = self.leaves.last_key_value().is_some_and(|l| *l.0 == at);
        // When runs arrive in order, leave the old leaf nearly full.
        let cut = if at_end && is_last {
            LEAF_RUNS_MAX - 1
        } else {
            LEAF_RUNS_MAX / 2
        };
        if let Some(leaf) = self.leaves.get_mut(&at) {
            let rest = leaf.split_off(cut);
            leaf.shrink_to(cut.next_multiple_of(CAPACITY_STEP));
            self.leaves.insert(rest[0].key(), rest);
        }
    }

    /// The run that is due first, with its due time.
    pub fn first(&self) -> Option<(Millis, Piece)> {
        self.iter().next()
    }

    /// Removes [`Self::first`].
    pub fn pop_first(&mut self) {
        let Some((due, piece)) = self.first() else {
            return;
        };
        if self.full_runs.remove(&(due, piece.run.first)).is_some() {
            return;
        }
        if let Some(mut leaf) = self.leaves.first_entry() {
            leaf.get_mut().pop_front();
            self.compact -= 1;
            if leaf.get().is_empty() {
                leaf.remove();
            }
        }
    }

    /// Removes the message at position `at` that is due at `due`.
    pub fn remove(&mut self, due: Millis, at: Position) -> Option<Piece> {
        let found = self.remove_full(due, at);
        found.or_else(|| self.remove_compact(due, at))
    }

    fn remove_compact(&mut self, due: Millis, at: Position) -> Option<Piece> {
        let (&key, leaf) = self.leaves.range_mut(..=(due, at)).next_back()?;
        let index = leaf.partition_point(|run| run.key() <= (due, at));
        let index = index.checked_sub(1)?;
        let mut rest = leaf.get(index)?.piece();
        let before = at.0.wrapping_sub(rest.run.first.0);
        if leaf[index].due != due || before >= u64::from(rest.run.count) {
            return None;
        }
        leaf.remove(index);
        self.compact -= 1;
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

    /// Removes a message from the runs that keep their full state.
    fn remove_full(&mut self, due: Millis, at: Position) -> Option<Piece> {
        let (&(when, first), piece) = self.full_runs.range(..=(due, at)).next_back()?;
        let before = at.0.wrapping_sub(first.0);
        if when != due || before >= u64::from(piece.run.count) {
            return None;
        }
        let mut rest = self.full_runs.remove(&(when, first))?;
        if before > 0 {
            let front = rest.split(before as u32);
            self.full_runs.insert((due, front.run.first), front);
        }
        if rest.run.count == 1 {
            return Some(rest);
        }
        let one = rest.split(1);
        self.full_runs.insert((due, rest.run.first), rest);
        Some(one)
    }

    /// Iterates over all runs in order, with their due times.
    pub fn iter(&self) -> impl Iterator<Item = (Millis, Piece)> + '_ {
        let compact = self.leaves.values().flatten();
        let mut compact = compact.map(|run| (run.due, run.piece())).peekable();
        let full_runs = self.full_runs.iter();
        let mut full_runs = full_runs.map(|((due, _), piece)| (*due, *piece)).peekable();
        let key = |(due, piece): &(Millis, Piece)| (*due, piece.run.first);
        iter::from_fn(move || match (compact.peek(), full_runs.peek()) {
            (Some(one), Some(other)) if key(other) < key(one) => full_runs.next(),
            (None, _) => full_runs.next(),
            _ => compact.next(),
        })
    }

    /// The runs that keep their full state: those delivered before, or with a message group.
    pub fn iter_full_runs(&self) -> impl Iterator<Item = &Piece> {
        self.full_runs.values()
    }
}

/// Encoded as a map from key to [`Piece`].
impl Stored for DelayedMessages {
    fn put(&self, out: &mut Out) {
        (self.compact + self.full_runs.len()).put_len(out);
        for (due, piece) in self.iter() {
            due.put(out);
            piece.run.first.put(out);
            piece.put(out);
        }
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let mut all = Self::default();
        for _ in 0..from.varint()? {
            let (due, first) = DueKey::get(from)?;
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

    /// Estimates the allocated bytes, assuming that map nodes are half full.
    fn reserved(delayed: &DelayedMessages) -> usize {
        let leaves = delayed.leaves.values();
        let runs: usize = leaves
            .map(|leaf| leaf.capacity() * size_of::<CompactRun>())
            .sum();
        let leaf = size_of::<(DueKey, VecDeque<CompactRun>)>();
        let full_runs = size_of::<(DueKey, Piece)>();
        runs + 2 * (delayed.leaves.len() * leaf + delayed.full_runs.len() * full_runs)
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

    /// Returns the memory used by a million runs, each with its own delay.
    fn million(mut delay: impl FnMut(u64) -> u64) -> usize {
        let mut delayed = DelayedMessages::default();
        for at in 0..1_000_000 {
            delayed.insert(Millis(at / 100 + delay(at)), piece(at, 1));
        }
        reserved(&delayed)
    }

    #[test]
    fn a_million_messages_take_less_than_40_mb_whatever_their_delays() {
        let equal = million(|_| 3_600_000);
        // Two alternating delays, decreasing delays, and random delays.
        let alternating = million(|at| 3_600_000 * (1 + at % 2));
        let falling = million(|at| 2_000_000_000 - at * 1000);
        let mut rng = StdRng::seed_from_u64(1);
        let random = million(|_| rng.random_range(0..1_296_000_000));
        let all = [equal, alternating, falling, random];
        assert!(all.iter().all(|bytes| *bytes < 40_000_000), "{all:?}");
    }

    proptest! {
        #[test]
        fn behaves_and_encodes_like_a_map(
            // Use few due times, and a few redelivered runs among many new ones, so that both maps get runs with the same due time.
            steps in prop::collection::vec((0u64..40, 1u32..5, 0u32..8, any::<bool>(), 0u32..10), 0..3000),
        ) {
            let mut map = BTreeMap::new();
            let mut delayed = DelayedMessages::default();
            for (at, (due, count, acquired, expires, pop)) in steps.into_iter().enumerate() {
                let mut piece = piece(at as u64 * 7919 % 3001, count);
                piece.level = due as u8;
                piece.acquired = acquired.saturating_sub(6);
                piece.history_offset = u64::from(piece.acquired) * 5;
                if expires {
                    piece.run.expires_at = Millis(due + 5);
                }
                delayed.insert(Millis(due), piece);
                map.insert((Millis(due), piece.run.first), piece);
                if pop == 0 {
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
            DelayedMessages::get(&mut Reader::new(&bytes)).unwrap().put(&mut again);
            prop_assert_eq!(again, expected);
        }
    }
}
