//! Leased runs by delivery number. The layout is not replicated state.
//!
//! A consumer without a prefetch may hold millions of runs. Only the newest stay decoded, and the others take about 30 bytes each.

use std::collections::BTreeMap;

use super::leases::LeasedRun;
use crate::set::index::{Keyed, PackedMap};
use leveret_base::coding::{CodecError, Reader, Stored};

/// The most decoded runs. It is small in tests, so that all of them use both forms.
const DECODED_MAX: usize = if cfg!(test) { 2 } else { 4096 };

/// A run with the delivery number of its first message.
pub(crate) type NumberedLease = (u64, LeasedRun);

impl Keyed for NumberedLease {
    type Key = u64;

    fn key(&self) -> u64 {
        self.0
    }
}

/// A sorted map of runs that do not overlap.
#[derive(Default)]
pub(crate) struct LeaseMap {
    packed: PackedMap<NumberedLease>,
    /// The runs whose numbers are at least `decoded_from`.
    decoded: BTreeMap<u64, LeasedRun>,
    decoded_from: u64,
}

fn copied((no, lease): (&u64, &LeasedRun)) -> NumberedLease {
    (*no, *lease)
}

impl LeaseMap {
    pub fn is_empty(&self) -> bool {
        self.decoded.is_empty() && self.packed.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = NumberedLease> {
        self.packed.iter().chain(self.decoded.iter().map(copied))
    }

    pub fn first(&self) -> Option<NumberedLease> {
        self.iter().next()
    }

    fn at_or_before(&self, no: u64) -> Option<NumberedLease> {
        let decoded = self.decoded.range(..=no).next_back().map(copied);
        decoded.or_else(|| self.packed.at_or_before(no))
    }

    /// Returns the run that holds this delivery number.
    pub fn holding(&self, no: u64) -> Option<NumberedLease> {
        self.at_or_before(no)
            .filter(|(first, lease)| no - first < u64::from(lease.piece.run.count))
    }

    /// Returns the first run that begins at or after this delivery number.
    pub fn at_or_after(&self, no: u64) -> Option<NumberedLease> {
        let packed = (no < self.decoded_from).then(|| self.packed.iter_from(no).next());
        packed
            .flatten()
            .or_else(|| self.decoded.range(no..).next().map(copied))
    }

    /// Inserts a run, or replaces the one with its number.
    pub fn insert(&mut self, no: u64, lease: LeasedRun) {
        if no < self.decoded_from {
            return self.packed.insert((no, lease));
        }
        self.decoded.insert(no, lease);
        if self.decoded.len() > DECODED_MAX
            && let Some(oldest) = self.decoded.pop_first()
        {
            self.decoded_from = oldest.0.saturating_add(1);
            self.packed.insert(oldest);
        }
    }

    /// Inserts a run, and joins it with the last one if it continues that.
    pub fn push(&mut self, no: u64, lease: LeasedRun) {
        let last = self.decoded.last_key_value().map(copied);
        match last.or_else(|| self.packed.at_or_before(u64::MAX)) {
            Some((first, mut last))
                if first + u64::from(last.piece.run.count) == no
                    && (last.queue, last.deadline) == (lease.queue, lease.deadline)
                    && last.piece.is_continued_by(&lease.piece) =>
            {
                last.piece.run.count += lease.piece.run.count;
                self.insert(first, last);
            }
            _ => self.insert(no, lease),
        }
    }

    pub fn remove(&mut self, no: u64) -> Option<NumberedLease> {
        if no < self.decoded_from {
            self.packed.remove(no)
        } else {
            self.decoded.remove_entry(&no)
        }
    }
}

impl Stored for LeaseMap {
    fn put(&self, out: &mut Vec<u8>) {
        (self.packed.len() + self.decoded.len()).put(out);
        self.packed.put_runs(out);
        self.decoded.iter().for_each(|run| copied(run).put(out));
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut map = Self::default();
        for _ in 0..from.varint()? {
            map.insert(Stored::get(from)?, Stored::get(from)?);
        }
        Ok(map)
    }
}
