//! Limits on the leases and on the delivery rate of a queue, or of each of its message groups (feature level 7).
//!
//! A rate is a token bucket on the state machine's clock. In any time `t`, it allows at most `burst + count * t / period` deliveries.

use leveret_base::{Millis, Timestamp, fields};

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
    pub(crate) fn keeps_order(&self) -> bool {
        self.in_flight == Some(1)
    }

    /// Returns the number of further deliveries that it allows now.
    pub(crate) fn allowance(&self, leased: u64, bucket: TokenBucket, now: Timestamp) -> u64 {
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
pub(crate) struct TokenBucket {
    pub(crate) debt: u64,
    pub(crate) at: Timestamp,
}

impl TokenBucket {
    fn debt_at(self, rate: DeliveryRate, now: Timestamp) -> u64 {
        self.debt
            .saturating_sub(now.since(self.at).0.saturating_mul(rate.count.into()))
    }

    fn tokens(self, rate: DeliveryRate, now: Timestamp) -> u64 {
        u64::from(rate.burst).saturating_sub(self.debt_at(rate, now).div_ceil(rate.period.0.max(1)))
    }

    /// Returns the time from which it has this many tokens.
    pub fn time_of(self, tokens: u32, rate: DeliveryRate) -> Timestamp {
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

    pub fn take(&mut self, tokens: u32, rate: DeliveryRate, now: Timestamp) {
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
        now: Timestamp,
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

fields!(DeliveryRate {
    count,
    period,
    burst
});
fields!(DeliveryLimit { in_flight, rate });
fields!(DeliveryLimits { queue, group });
fields!(TokenBucket { debt, at });
