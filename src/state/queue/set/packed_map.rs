//! A sorted map of runs that takes about 20 bytes for each. Its layout is not replicated state.
//!
//! The runs are encoded in short leaves. A leaf starts at or after its key, and ends before the next leaf's key. No leaf is empty. Removing
//! the first run, and finding or appending the last run of a leaf, decode only one run.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{DueKey, DuePiece, key_of};
use crate::set::stored::Stored;
use leveret_base::coding::{Reader, Truncated};

/// The size at which a leaf is split.
const LEAF_BYTES_MAX: usize = 448;
/// A leaf's capacity grows in steps of this size.
const CAPACITY_STEP: usize = 64;

#[derive(Default)]
struct Leaf {
    bytes: Vec<u8>,
    /// The offset of the last run.
    last: usize,
}

/// A run, and the range of its bytes in a leaf.
type LocatedRun = (Range<usize>, DuePiece);

impl Leaf {
    fn runs_from(&self, mut offset: usize) -> impl Iterator<Item = LocatedRun> + '_ {
        std::iter::from_fn(move || {
            let mut reader = Reader::new(self.bytes.get(offset..).filter(|rest| !rest.is_empty())?);
            let run = DuePiece::get(&mut reader)
                .unwrap_or_else(|Truncated| unreachable!("a run in memory is invalid"));
            let start = offset;
            offset += reader.offset();
            Some((start..offset, run))
        })
    }

    fn at_or_before(&self, key: DueKey) -> Option<LocatedRun> {
        let precedes = |(_, run): &LocatedRun| key_of(run) <= key;
        let last = self.runs_from(self.last).next().filter(precedes);
        last.or_else(|| self.runs_from(0).take_while(precedes).last())
    }

    /// Inserts a run at `offset`.
    fn insert(&mut self, offset: usize, run: &DuePiece) {
        let before = self.bytes.len();
        if self.bytes.capacity() - before < CAPACITY_STEP / 2 {
            self.bytes.reserve_exact(CAPACITY_STEP);
        }
        run.put(&mut self.bytes);
        let size = self.bytes.len() - before;
        self.bytes[offset..].rotate_right(size);
        self.last = if offset == before {
            offset
        } else {
            self.last + size
        };
    }

    fn remove(&mut self, range: Range<usize>) {
        self.bytes.drain(range.clone());
        match range.start == self.last {
            true => self.find_last(),
            false => self.last -= range.len(),
        }
        if self.bytes.capacity() > 4 * (self.bytes.len() + CAPACITY_STEP) {
            self.bytes.shrink_to_fit();
        }
    }

    fn find_last(&mut self) {
        self.last = self.runs_from(0).last().map_or(0, |(range, _)| range.start);
    }

    /// Splits off the runs that begin at or after `offset`, and returns them with their key.
    fn split_off(&mut self, offset: usize) -> Option<(DueKey, Self)> {
        let (Range { start, .. }, run) =
            self.runs_from(0).find(|(range, _)| range.start >= offset)?;
        let (bytes, last) = (self.bytes.split_off(start), self.last - start);
        self.bytes.shrink_to_fit();
        self.find_last();
        Some((key_of(&run), Self { bytes, last }))
    }
}

/// Runs by due time and position.
#[derive(Default)]
pub(in crate::set) struct PackedMap {
    leaves: BTreeMap<DueKey, Leaf>,
    len: usize,
}

impl PackedMap {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = DuePiece> + '_ {
        let runs = self.leaves.values().flat_map(|leaf| leaf.runs_from(0));
        runs.map(|(_, run)| run)
    }

    /// Returns the runs whose keys are at least `start`.
    pub fn iter_from(&self, start: DueKey) -> impl Iterator<Item = DuePiece> + '_ {
        let first = self
            .leaves
            .range(..=start)
            .next_back()
            .map_or(start, |(key, _)| *key);
        let runs = self
            .leaves
            .range(first..)
            .flat_map(|(_, leaf)| leaf.runs_from(0));
        runs.map(|(_, run)| run)
            .skip_while(move |run| key_of(run) < start)
    }

    /// Returns the last run whose key is at most `key`.
    pub fn at_or_before(&self, key: DueKey) -> Option<DuePiece> {
        let mut leaves = self.leaves.range(..=key).rev();
        Some(leaves.find_map(|(_, leaf)| leaf.at_or_before(key))?.1)
    }

    /// Inserts a run, or replaces the one with its key.
    pub fn insert(&mut self, run: DuePiece) {
        let key = key_of(&run);
        if self
            .leaves
            .first_key_value()
            .is_none_or(|(first, _)| *first > key)
        {
            let first = self.leaves.pop_first().map(|(_, leaf)| leaf);
            self.leaves.insert(key, first.unwrap_or_default());
        }
        let is_in_last_leaf = self
            .leaves
            .last_key_value()
            .is_some_and(|(last, _)| *last <= key);
        let Some((_, leaf)) = self.leaves.range_mut(..=key).next_back() else {
            unreachable!("the first leaf starts at or before every key");
        };
        let offset = match leaf.at_or_before(key) {
            Some((range, other)) if key_of(&other) == key => {
                leaf.remove(range.clone());
                self.len -= 1;
                range.start
            }
            before => before.map_or(0, |(range, _)| range.end),
        };
        leaf.insert(offset, &run);
        self.len += 1;
        if leaf.bytes.len() > LEAF_BYTES_MAX {
            // When runs arrive in order, the old leaf stays full.
            let cut = if is_in_last_leaf && offset == leaf.last {
                offset
            } else {
                LEAF_BYTES_MAX / 2
            };
            let rest = leaf.split_off(cut);
            self.leaves.extend(rest);
        }
    }

    /// Removes the last `count` runs, and returns them in order.
    pub fn take_last(&mut self, count: usize) -> Vec<DuePiece> {
        let mut runs = Vec::new();
        while runs.len() < count
            && let Some((_, leaf)) = self.leaves.pop_last()
        {
            let start = runs.len();
            runs.extend(leaf.runs_from(0).map(|(_, run)| run));
            runs[start..].reverse();
        }
        self.len -= runs.len();
        self.extend(runs.drain(count.min(runs.len())..));
        runs.reverse();
        runs
    }

    pub fn remove(&mut self, key: DueKey) -> Option<DuePiece> {
        let (&leaf_key, leaf) = self.leaves.range_mut(..=key).next_back()?;
        let last = leaf.runs_from(leaf.last).next();
        let found = last.filter(|(_, run)| key_of(run) <= key);
        let found = found.or_else(|| leaf.runs_from(0).find(|(_, run)| key_of(run) >= key));
        let (range, run) = found.filter(|(_, run)| key_of(run) == key)?;
        leaf.remove(range);
        self.len -= 1;
        if leaf.bytes.is_empty() {
            self.leaves.remove(&leaf_key);
        }
        Some(run)
    }
}

impl Extend<DuePiece> for PackedMap {
    fn extend<I: IntoIterator<Item = DuePiece>>(&mut self, runs: I) {
        runs.into_iter().for_each(|run| self.insert(run));
    }
}

#[cfg(test)]
impl PackedMap {
    /// Estimates the allocated bytes, assuming that the map's nodes are half full.
    pub(super) fn allocated_bytes(&self) -> usize {
        let leaves = self.leaves.values();
        leaves
            .map(|leaf| leaf.bytes.capacity() + 2 * size_of::<(DueKey, Leaf)>())
            .sum()
    }
}
