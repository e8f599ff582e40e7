//! Limits on the leases and on the delivery rate of a queue, or of each of its message groups (feature level 7).
//!
//! A rate is a token bucket on the state machine's clock. In any time `t`, it allows at most `burst + count * t / period` deliveries.

use crate::set::page_access::PageContext;
use crate::set::paged_table::{TimedEntry, TimedTable};
use leveret_base::fields;
use leveret_base::{Millis, limits};

/// A number of deliveries for each period. No field is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryRate {
    /// The number of deliveries.
    pub count: u32,
    /// The period.
    pub period: Millis,
    /// The most deliveries at once, after a pause.
    pub burst: u32,
}

/// The limits of a whole queue, or of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryLimit {
    /// The most messages that are leased at a time.
    pub in_flight: Option<u32>,
    /// The highest rate of deliveries, including redeliveries.
    pub rate: Option<DeliveryRate>,
}

/// All limits of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryLimits {
    /// Those for all messages together.
    pub queue: DeliveryLimit,
    /// Those for each group. They do not apply to messages without a group.
    pub group: DeliveryLimit,
}

/// The limit that holds a queue's ready messages back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReachedLimit {
    /// The queue's limit on leases.
    InFlight,
    /// The queue's rate.
    Rate,
    /// A limit of at least one group.
    Group,
    /// The speed at which the leader fetches tiered messages.
    Bucket,
}

impl ReachedLimit {
    /// Every limit.
    pub const ALL: [Self; 4] = [Self::InFlight, Self::Rate, Self::Group, Self::Bucket];

    /// Returns its name in the management API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::InFlight => "max-in-flight",
            Self::Rate => "max-delivery-rate",
            Self::Group => "group-limit",
            Self::Bucket => "tiered-storage",
        }
    }
}

impl DeliveryLimit {
    /// Returns whether anything is limited.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.in_flight.is_some() || self.rate.is_some()
    }

    /// Returns whether a message that waits for a retry counts as leased, so that no other overtakes it.
    pub(super) fn keeps_order(&self) -> bool {
        self.in_flight == Some(1)
    }

    /// Returns the number of further deliveries that it allows now.
    pub(super) fn allowance(&self, leased: u64, bucket: TokenBucket, now: Millis) -> u64 {
        let by_leases = self
            .in_flight
            .map_or(u64::MAX, |max| u64::from(max).saturating_sub(leased));
        self.rate
            .map_or(by_leases, |rate| by_leases.min(bucket.tokens(rate, now)))
    }
}

impl DeliveryLimits {
    /// Returns whether anything is limited.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.queue.is_set() || self.group.is_set()
    }
}

/// The tokens that a bucket lacks. A delivery adds `period` to its debt, and each millisecond removes `count`, so nothing is rounded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TokenBucket {
    debt: u64,
    at: Millis,
}

impl TokenBucket {
    fn debt_at(self, rate: DeliveryRate, now: Millis) -> u64 {
        self.debt
            .saturating_sub(now.since(self.at).0.saturating_mul(rate.count.into()))
    }

    fn tokens(self, rate: DeliveryRate, now: Millis) -> u64 {
        u64::from(rate.burst).saturating_sub(self.debt_at(rate, now).div_ceil(rate.period.0.max(1)))
    }

    /// Returns the time from which it has this many tokens.
    pub fn time_of(self, tokens: u32, rate: DeliveryRate) -> Millis {
        let allowed = rate
            .period
            .0
            .saturating_mul(rate.burst.saturating_sub(tokens).into());
        self.at.plus(Millis(
            self.debt
                .saturating_sub(allowed)
                .div_ceil(rate.count.max(1).into()),
        ))
    }

    pub fn take(&mut self, tokens: u32, rate: DeliveryRate, now: Millis) {
        *self = Self {
            debt: self
                .debt_at(rate, now)
                .saturating_add(rate.period.0.saturating_mul(tokens.into())),
            at: now,
        };
    }

    /// Returns the bucket that lacks the same tokens at another rate, or is empty.
    pub fn converted(
        self,
        old: Option<DeliveryRate>,
        new: Option<DeliveryRate>,
        now: Millis,
    ) -> Self {
        let Some((old, new)) = old.zip(new) else {
            return Self::default();
        };
        let debt = (u128::from(self.debt_at(old, now)) * u128::from(new.period.0))
            .div_ceil(old.period.0.max(1).into());
        Self {
            debt: debt.min(new.period.0.saturating_mul(new.burst.into()).into()) as u64,
            at: now,
        }
    }
}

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
pub(super) struct GroupBuckets {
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

    pub fn next_event(&self) -> Option<Millis> {
        self.table.first().map(|entry| entry.due)
    }

    fn add(
        &mut self,
        name: u128,
        bucket: TokenBucket,
        rate: DeliveryRate,
        now: Millis,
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
        now: Millis,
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
        now: Millis,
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
        now: Millis,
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
fields!(DeliveryRate {
    count,
    period,
    burst
});
fields!(DeliveryLimit { in_flight, rate });
fields!(DeliveryLimits { queue, group });
fields!(TokenBucket { debt, at });
