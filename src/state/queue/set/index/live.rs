//! Tracks which log entries still hold live messages.
//!
//! A message is live while it is ready, leased, returned, delayed or a pending dead letter. Messages are counted per bucket of 64 entries,
//! and a segment can be deleted once no bucket overlaps it. For the exact positions, see
//! [`LiveMessages::live_positions`](crate::set::LiveMessages::live_positions).

use std::collections::BTreeMap;

use leveret_base::Position;

/// Live messages per bucket of [`LiveMap::BUCKET_ENTRIES`] entry indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveMap {
    buckets: BTreeMap<u64, u64>,
    total: u64,
}

impl LiveMap {
    /// Entry indexes in a bucket. It is a power of two.
    pub const BUCKET_ENTRIES: u64 = 64;

    /// Extends `from_index..=to_index` to the bounds of the buckets that it touches.
    pub(crate) fn whole_buckets(from_index: u64, to_index: u64) -> (u64, u64) {
        let last = Self::BUCKET_ENTRIES - 1;
        (from_index & !last, to_index | last)
    }

    /// Whether any bucket that overlaps `from_index..=to_index` has a live message. The message may be up to 63 entries outside the range.
    #[must_use]
    pub fn any(&self, from_index: u64, to_index: u64) -> bool {
        self.range(from_index, to_index).next().is_some()
    }

    /// Live messages in the buckets touching `from_index ..= to_index`.
    #[must_use]
    pub fn count(&self, from_index: u64, to_index: u64) -> u64 {
        self.range(from_index, to_index)
            .map(|(_, count)| count)
            .sum()
    }

    /// All live messages.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// (First entry index of the bucket, live messages) of the buckets touching `from_index ..= to_index`.
    pub fn range(&self, from_index: u64, to_index: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let from = from_index / Self::BUCKET_ENTRIES;
        let to = (to_index / Self::BUCKET_ENTRIES).max(from);
        self.buckets
            .range(from..=to)
            .map(|(&bucket, &count)| (bucket * Self::BUCKET_ENTRIES, count))
    }

    pub(crate) fn add(&mut self, position: Position, count: u64) {
        *self
            .buckets
            .entry(position.index() / Self::BUCKET_ENTRIES)
            .or_default() += count;
        self.total += count;
    }

    pub(crate) fn remove(&mut self, position: Position, count: u64) {
        let bucket = position.index() / Self::BUCKET_ENTRIES;
        let live = self.buckets.get(&bucket).copied().unwrap_or_default();
        assert!(
            live >= count,
            "bucket {bucket} holds {live} messages, but {count} are removed"
        );
        self.total -= count;
        if live > count {
            self.buckets.insert(bucket, live - count);
        } else {
            self.buckets.remove(&bucket);
        }
    }

    pub(crate) fn buckets(&self) -> &BTreeMap<u64, u64> {
        &self.buckets
    }

    pub(crate) fn from_buckets(buckets: BTreeMap<u64, u64>) -> Self {
        let total = buckets
            .values()
            .fold(0, |sum: u64, n| sum.saturating_add(*n));
        Self { buckets, total }
    }
}
