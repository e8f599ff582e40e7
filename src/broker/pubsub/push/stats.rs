//! Delivery statistics for each subscription: counters, the last error, and how long its endpoint has been failing.
//!
//! The statistics are in memory, on the node that made the attempts. A node keeps them when a subscription moves to another node, so the
//! sum over all nodes ([`DeliveryStats::merge`]) is the subscription's total. There is one entry per subscription that the node has served,
//! until that subscription is deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::SubscriptionKey;
use crate::topics::Subscription;
use leveret_base::Timestamp;

/// The maximum length of a stored error, in characters.
const ERROR_CHARS_MAX: usize = 500;
/// The longest delay that a retry schedule can have, in milliseconds. After this long without a failure, nothing is being retried.
const RETRY_DELAY_MS_MAX: u64 = 3_600_000;

/// The most recent failed attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryError {
    /// Its time, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The reason why it failed.
    pub reason: String,
}

/// The delivery statistics of one subscription. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeliveryStats {
    /// Messages that the endpoint accepted.
    pub delivered: u64,
    /// Messages that the filter excluded.
    pub filtered: u64,
    /// Attempts that failed.
    pub failed: u64,
    /// Attempts other than a message's first.
    pub retries: u64,
    /// Messages that were given up and moved to the dead-letter queue.
    pub dead_lettered: u64,
    /// Messages that were given up and discarded.
    pub dropped: u64,
    /// The time of the last successful attempt.
    pub last_delivered_at: Option<u64>,
    /// The last failed attempt, even if later ones succeeded.
    pub last_error: Option<DeliveryError>,
    /// The time since which every attempt has failed. `None` if the last attempt succeeded.
    pub failing_since: Option<u64>,
}

impl DeliveryStats {
    pub(super) fn record_success(&mut self, now: Timestamp) {
        self.delivered += 1;
        self.last_delivered_at = Some(now.0);
        self.failing_since = None;
    }

    pub(super) fn record_failure(&mut self, reason: &str, now: Timestamp) {
        self.failed += 1;
        self.failing_since.get_or_insert(now.0);
        let reason = reason.chars().take(ERROR_CHARS_MAX).collect();
        self.last_error = Some(DeliveryError { at: now.0, reason });
    }

    fn last_failed_at(&self) -> Option<u64> {
        self.last_error.as_ref().map(|error| error.at)
    }

    fn last_attempt_at(&self) -> Option<u64> {
        self.last_delivered_at.max(self.last_failed_at())
    }

    /// Adds another node's statistics. The node that made the latest attempt determines whether the endpoint is failing.
    pub fn merge(&mut self, other: Self) {
        if other.last_attempt_at() > self.last_attempt_at() {
            self.failing_since = other.failing_since;
        }
        self.delivered += other.delivered;
        self.filtered += other.filtered;
        self.failed += other.failed;
        self.retries += other.retries;
        self.dead_lettered += other.dead_lettered;
        self.dropped += other.dropped;
        self.last_delivered_at = self.last_delivered_at.max(other.last_delivered_at);
        if other.last_failed_at() > self.last_failed_at() {
            self.last_error = other.last_error;
        }
    }

    /// Returns the time from the first to the last of the current consecutive failures. Returns `None` if the last attempt succeeded, or is
    /// so old that nothing is being retried.
    fn failing_for(&self, now: Timestamp) -> Option<Duration> {
        let (first, last) = (self.failing_since?, self.last_failed_at()?);
        let is_recent = now.0.saturating_sub(last) <= RETRY_DELAY_MS_MAX;
        is_recent.then(|| Duration::from_millis(last.saturating_sub(first)))
    }
}

/// A subscription that this node serves, and whose latest attempts have all failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingSubscription {
    /// Its virtual host.
    pub vhost: String,
    /// Its topic.
    pub topic: String,
    /// Its name.
    pub name: String,
    /// The time from the first to the last of the consecutive failures.
    pub duration: Duration,
    /// The reason for the last failure.
    pub reason: String,
}

struct StatsEntry {
    /// The subscription's creation time, which distinguishes it from a deleted one with the same name.
    created: Timestamp,
    /// Whether this node currently delivers to the subscription.
    is_served: bool,
    /// Whether the endpoint has unsubscribed, so that its failures no longer matter.
    unsubscribed: bool,
    stats: Arc<Mutex<DeliveryStats>>,
}

/// The delivery statistics of the subscriptions that this node serves or has served.
#[derive(Default)]
pub struct PushStats(Mutex<BTreeMap<SubscriptionKey, StatsEntry>>);

impl PushStats {
    /// Marks a subscription as served by this node, and returns the statistics for its worker to update.
    pub(super) fn serve(
        &self,
        vhost: &str,
        subscription: &Subscription,
    ) -> Arc<Mutex<DeliveryStats>> {
        let key = (vhost.to_owned(), subscription.key());
        let mut entries = self.0.lock();
        let previous = entries.remove(&key);
        let previous = previous.filter(|entry| entry.created == subscription.created);
        if let Some(entry) = previous.as_ref().filter(|entry| !entry.is_served) {
            // Another node may have delivered in the meantime.
            entry.stats.lock().failing_since = None;
        }
        let stats = previous.map(|entry| entry.stats).unwrap_or_default();
        let entry = StatsEntry {
            created: subscription.created,
            is_served: true,
            unsubscribed: subscription.unsubscribed,
            stats: Arc::clone(&stats),
        };
        entries.insert(key, entry);
        stats
    }

    /// Removes the entries of deleted subscriptions, and marks those that this node no longer serves.
    pub(super) fn prune(
        &self,
        exists: impl Fn(&SubscriptionKey) -> bool,
        is_served: impl Fn(&SubscriptionKey) -> bool,
    ) {
        self.0.lock().retain(|key, entry| {
            entry.is_served &= is_served(key);
            exists(key)
        });
    }

    /// Returns this node's statistics for the subscription with this parameter name and creation time, if it has any.
    #[must_use]
    pub fn get(&self, vhost: &str, key: &str, created: Timestamp) -> Option<DeliveryStats> {
        let entries = self.0.lock();
        let entry = entries.get(&(vhost.to_owned(), key.to_owned()))?;
        (entry.created == created).then(|| entry.stats.lock().clone())
    }

    /// Returns at most `count` failing subscriptions that this node serves, starting with the one that has been failing longest.
    #[must_use]
    pub fn failing(&self, now: Timestamp, count: usize) -> Vec<FailingSubscription> {
        let entries = self.0.lock();
        let served = entries.iter();
        let served = served.filter(|(_, entry)| entry.is_served && !entry.unsubscribed);
        let failing = served.filter_map(|((vhost, key), entry)| {
            let stats = entry.stats.lock();
            let duration = stats.failing_for(now)?;
            let (topic, name) = key.split_once('/')?;
            Some(FailingSubscription {
                vhost: vhost.clone(),
                topic: topic.to_owned(),
                name: name.to_owned(),
                duration,
                reason: stats.last_error.as_ref()?.reason.clone(),
            })
        });
        let mut failing: Vec<FailingSubscription> = failing.collect();
        failing.sort_by_key(|one| std::cmp::Reverse(one.duration));
        failing.truncate(count);
        failing
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn subscription(created: u64) -> Subscription {
        Subscription {
            topic: "news".to_owned(),
            name: "web".to_owned(),
            created: Timestamp(created),
            ..Subscription::default()
        }
    }

    fn failing_seconds(all: &PushStats, now: u64) -> Option<u64> {
        let failing = all.failing(Timestamp(now), 1);
        failing.first().map(|one| one.duration.as_secs())
    }

    #[test]
    fn subscription_is_failing_until_an_attempt_succeeds_or_retries_end() {
        let all = PushStats::default();
        let stats = all.serve("/", &subscription(1));
        stats.lock().record_failure("500", Timestamp(1_000));
        assert_eq!(failing_seconds(&all, 900_000), Some(0), "a single failure");
        stats.lock().record_failure("500", Timestamp(61_000));
        assert_eq!(failing_seconds(&all, 62_000), Some(60));
        assert_eq!(failing_seconds(&all, 61_001 + RETRY_DELAY_MS_MAX), None);
        stats.lock().record_success(Timestamp(63_000));
        assert_eq!(failing_seconds(&all, 64_000), None);
    }

    #[test]
    fn counters_outlast_a_move_but_not_the_subscription() {
        let all = PushStats::default();
        let failed = |created| Some(all.get("/", "news/web", Timestamp(created))?.failed);
        let stats = all.serve("/", &subscription(1));
        stats.lock().record_failure("500", Timestamp(1_000));
        all.serve("/", &subscription(1));
        assert_eq!(failing_seconds(&all, 2_000), Some(0), "after an update");
        all.prune(|_| true, |_| false);
        assert_eq!((failed(1), failing_seconds(&all, 2_000)), (Some(1), None));
        all.serve("/", &subscription(1));
        assert_eq!((failed(1), failing_seconds(&all, 2_000)), (Some(1), None));
        all.serve("/", &subscription(2));
        assert_eq!((failed(1), failed(2)), (None, Some(0)));
        all.prune(|_| false, |_| false);
        assert_eq!(failed(2), None);
    }

    #[test]
    fn latest_attempt_on_any_node_decides_whether_the_endpoint_is_failing() {
        let (mut failed, mut delivered) = (DeliveryStats::default(), DeliveryStats::default());
        failed.record_failure("500", Timestamp(1));
        delivered.record_success(Timestamp(2));
        let merged = |first: &DeliveryStats, second: &DeliveryStats| {
            let (mut one, mut other) = (first.clone(), second.clone());
            one.merge(second.clone());
            other.merge(first.clone());
            assert_eq!(one, other);
            (one.failed, one.delivered, one.failing_since)
        };
        assert_eq!(merged(&failed, &delivered), (1, 1, None));
        failed.record_failure("503", Timestamp(3));
        assert_eq!(merged(&failed, &delivered), (2, 1, Some(1)));
    }
}
