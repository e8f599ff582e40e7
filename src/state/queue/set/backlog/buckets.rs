//! The token buckets of a queue's message groups, for its [delivery limits](crate::set::model::delivery_limits).

use crate::set::index::{PageContext, TimedEntry, TimedTable};
use crate::set::model::{DeliveryRate, TokenBucket};
use leveret_base::{Timestamp, fields, limits};

impl From<TimedEntry> for TokenBucket {
    fn from(
        TimedEntry {
            value: (debt, at), ..
        }: TimedEntry,
    ) -> Self {
        Self { debt, at }
    }
}

/// The buckets of a queue's groups. Only those that are not full are stored.
#[derive(Default)]
pub(crate) struct GroupBuckets {
    /// A bucket is due when it has a token again, or else when it is full.
    pub table: TimedTable,
    /// The number of buckets without a token.
    empty: u64,
}

fn awaits_token(entry: TimedEntry, rate: DeliveryRate) -> bool {
    TokenBucket::from(entry).time_of(1, rate) == entry.due
}

impl GroupBuckets {
    pub fn of(&self, group: u32, store: &mut PageContext) -> TokenBucket {
        self.table
            .find(group.into(), store)
            .unwrap_or_default()
            .into()
    }

    /// Returns the number of further groups that it can remember.
    pub fn room(&self) -> u64 {
        limits::RATE_LIMITED_GROUPS_MAX.saturating_sub(self.table.len())
    }

    pub fn any_is_empty(&self) -> bool {
        self.empty > 0
    }

    pub fn next_event(&self) -> Option<Timestamp> {
        self.table.first().map(|entry| entry.due)
    }

    fn add(
        &mut self,
        name: u128,
        bucket: TokenBucket,
        rate: DeliveryRate,
        now: Timestamp,
        store: &mut PageContext,
    ) {
        if let Some(due) = [1, rate.burst]
            .into_iter()
            .map(|tokens| bucket.time_of(tokens, rate))
            .find(|at| *at > now)
        {
            let entry = TimedEntry {
                due,
                name,
                value: (bucket.debt, bucket.at),
            };
            self.empty += u64::from(awaits_token(entry, rate));
            self.table.add(entry, store);
        }
    }

    fn remove(
        &mut self,
        entry: TimedEntry,
        rate: DeliveryRate,
        store: &mut PageContext,
    ) -> TokenBucket {
        self.empty = self.empty.saturating_sub(awaits_token(entry, rate).into());
        self.table.remove(entry, store);
        entry.into()
    }

    pub fn take(
        &mut self,
        group: u32,
        tokens: u32,
        rate: DeliveryRate,
        now: Timestamp,
        store: &mut PageContext,
    ) {
        let entry = self.table.find(group.into(), store);
        let mut bucket = entry
            .map(|entry| self.remove(entry, rate, store))
            .unwrap_or_default();
        bucket.take(tokens, rate, now);
        self.add(group.into(), bucket, rate, now, store);
    }

    /// Updates a bucket that is due, and returns its group.
    pub fn refill(
        &mut self,
        entry: TimedEntry,
        rate: DeliveryRate,
        now: Timestamp,
        store: &mut PageContext,
    ) -> u32 {
        let bucket = self.remove(entry, rate, store);
        self.add(entry.name, bucket, rate, now, store);
        entry.name as u32
    }

    pub fn convert(
        &mut self,
        old: Option<DeliveryRate>,
        new: Option<DeliveryRate>,
        now: Timestamp,
        store: &mut PageContext,
    ) {
        let mut table = std::mem::take(self).table;
        if let Some(rate) = new {
            table.visit(store, |entry, store| {
                self.add(
                    entry.name,
                    TokenBucket::from(entry).converted(old, new, now),
                    rate,
                    now,
                    store,
                )
            });
        }
        table.clear(store);
    }
}

fields!(GroupBuckets { table, empty });
