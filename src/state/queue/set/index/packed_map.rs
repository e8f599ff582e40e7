//! A sorted map of runs that takes about 20 bytes for each. Its layout is not replicated state.
//!
//! The runs are encoded in short leaves. A leaf starts at or after its key, and ends before the next leaf's key. No leaf is empty. Removing
//! the first run, and finding or appending the last run of a leaf, decode only one run.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::ops::Range;

use leveret_base::coding::{CodecError, Reader, Stored};

/// The size at which a leaf is split.
const LEAF_BYTES_MAX: usize = 448;
/// A leaf's capacity grows in steps of this size.
const CAPACITY_STEP: usize = 64;

/// A run that contains its key.
pub(crate) trait Keyed: Stored {
    type Key: Clone + Ord;

    fn key(&self) -> Self::Key;
}

struct Leaf<T> {
    bytes: Vec<u8>,
    /// The offset of the last run.
    last: usize,
    runs: PhantomData<T>,
}

/// A run, and the range of its bytes in a leaf.
type LocatedRun<T> = (Range<usize>, T);

impl<T: Keyed> Leaf<T> {
    fn new(bytes: Vec<u8>, last: usize) -> Self {
        Self {
            bytes,
            last,
            runs: PhantomData,
        }
    }

    fn runs_from(&self, mut offset: usize) -> impl Iterator<Item = LocatedRun<T>> + '_ {
        std::iter::from_fn(move || {
            let mut reader = Reader::new(self.bytes.get(offset..).filter(|rest| !rest.is_empty())?);
            let run =
                T::get(&mut reader).unwrap_or_else(|_| unreachable!("a run in memory is invalid"));
            let start = offset;
            offset += reader.offset();
            Some((start..offset, run))
        })
    }

    fn at_or_before(&self, key: &T::Key) -> Option<LocatedRun<T>> {
        let precedes = |(_, run): &LocatedRun<T>| run.key() <= *key;
        let last = self.runs_from(self.last).next().filter(precedes);
        last.or_else(|| self.runs_from(0).take_while(precedes).last())
    }

    /// Inserts a run at `offset`.
    fn insert(&mut self, offset: usize, run: &T) {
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
    fn split_off(&mut self, offset: usize) -> Option<(T::Key, Self)> {
        let (Range { start, .. }, run) =
            self.runs_from(0).find(|(range, _)| range.start >= offset)?;
        let (bytes, last) = (self.bytes.split_off(start), self.last - start);
        self.bytes.shrink_to_fit();
        self.find_last();
        Some((run.key(), Self::new(bytes, last)))
    }
}

/// Runs in the order of their keys.
pub(crate) struct PackedMap<T: Keyed> {
    leaves: BTreeMap<T::Key, Leaf<T>>,
    len: usize,
}

impl<T: Keyed> Default for PackedMap<T> {
    fn default() -> Self {
        Self {
            leaves: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<T: Keyed> PackedMap<T> {
    /// Encodes the runs, without their number.
    pub fn put_runs(&self, out: &mut Vec<u8>) {
        self.leaves
            .values()
            .for_each(|leaf| out.extend_from_slice(&leaf.bytes));
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = T> + '_ {
        let runs = self.leaves.values().flat_map(|leaf| leaf.runs_from(0));
        runs.map(|(_, run)| run)
    }

    /// Returns the runs whose keys are at least `start`.
    pub fn iter_from(&self, start: T::Key) -> impl Iterator<Item = T> + '_ {
        let first = self
            .leaves
            .range(..=&start)
            .next_back()
            .map_or(&start, |(key, _)| key);
        let runs = self
            .leaves
            .range(first..)
            .flat_map(|(_, leaf)| leaf.runs_from(0));
        runs.map(|(_, run)| run)
            .skip_while(move |run| run.key() < start)
    }

    /// Returns the last run whose key is at most `key`.
    pub fn at_or_before(&self, key: T::Key) -> Option<T> {
        let mut leaves = self.leaves.range(..=&key).rev();
        Some(leaves.find_map(|(_, leaf)| leaf.at_or_before(&key))?.1)
    }

    pub fn find(&self, key: T::Key) -> Option<T> {
        self.at_or_before(key.clone())
            .filter(|run| run.key() == key)
    }

    /// Inserts a run, or replaces the one with its key.
    pub fn insert(&mut self, run: T) {
        let key = run.key();
        if self
            .leaves
            .first_key_value()
            .is_none_or(|(first, _)| *first > key)
        {
            let first = self.leaves.pop_first().map(|(_, leaf)| leaf);
            self.leaves.insert(
                key.clone(),
                first.unwrap_or_else(|| Leaf::new(Vec::new(), 0)),
            );
        }
        let is_in_last_leaf = self
            .leaves
            .last_key_value()
            .is_some_and(|(last, _)| *last <= key);
        let Some((_, leaf)) = self.leaves.range_mut(..=&key).next_back() else {
            unreachable!("the first leaf starts at or before every key");
        };
        let offset = match leaf.at_or_before(&key) {
            Some((range, other)) if other.key() == key => {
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
    pub fn take_last(&mut self, count: usize) -> Vec<T> {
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

    pub fn remove(&mut self, key: T::Key) -> Option<T> {
        let (leaf_key, leaf) = self.leaves.range_mut(..=&key).next_back()?;
        let last = leaf.runs_from(leaf.last).next();
        let found = last.filter(|(_, run)| run.key() <= key);
        let found = found.or_else(|| leaf.runs_from(0).find(|(_, run)| run.key() >= key));
        let (range, run) = found.filter(|(_, run)| run.key() == key)?;
        leaf.remove(range);
        self.len -= 1;
        if leaf.bytes.is_empty() {
            let leaf_key = leaf_key.clone();
            self.leaves.remove(&leaf_key);
        }
        Some(run)
    }
}

impl<T: Keyed> Stored for PackedMap<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.len.put(out);
        self.put_runs(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut map = Self::default();
        for _ in 0..from.varint()? {
            map.insert(Stored::get(from)?);
        }
        Ok(map)
    }
}

impl<T: Keyed> Extend<T> for PackedMap<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, runs: I) {
        runs.into_iter().for_each(|run| self.insert(run));
    }
}

#[cfg(test)]
impl<T: Keyed> PackedMap<T> {
    /// Estimates the allocated bytes, assuming that the map's nodes are half full.
    pub(crate) fn allocated_bytes(&self) -> usize {
        let leaves = self.leaves.values();
        leaves
            .map(|leaf| leaf.bytes.capacity() + 2 * size_of::<(T::Key, Leaf<T>)>())
            .sum()
    }
}
