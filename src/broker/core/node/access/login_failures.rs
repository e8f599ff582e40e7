//! Counts failed logins per source address. Failures expire one at a time.
//!
//! The counts slow down password guessing on every listener. At most [`SOURCES_MAX`] sources are tracked. Beyond that, the source with the
//! oldest last failure is evicted.

use std::net::IpAddr;

use parking_lot::Mutex;

use leveret_base::{HashMap, Millis, Timestamp};

/// One failure expires per interval.
const DECAY_INTERVAL: Millis = Millis(1_000);

const SOURCES_MAX: usize = 4_096;

/// The number of recent failed logins, and the time of the last one, for each source address.
#[derive(Debug, Default)]
pub struct LoginFailures(Mutex<HashMap<IpAddr, (u32, Timestamp)>>);

fn remaining_failures((count, since): (u32, Timestamp), now: Timestamp) -> u32 {
    let expired = now.since(since).0 / DECAY_INTERVAL.0;
    count.saturating_sub(u32::try_from(expired).unwrap_or(u32::MAX))
}

impl LoginFailures {
    /// Returns the number of unexpired failures of a source.
    #[must_use]
    pub fn count(&self, source: IpAddr, now: Timestamp) -> u32 {
        let mut sources = self.0.lock();
        let count = sources
            .get(&source)
            .map_or(0, |entry| remaining_failures(*entry, now));
        if count == 0 {
            sources.remove(&source);
        }
        count
    }

    /// Records a failed login.
    pub fn record_failure(&self, source: IpAddr, now: Timestamp) {
        let mut sources = self.0.lock();
        if sources.len() >= SOURCES_MAX && !sources.contains_key(&source) {
            let oldest = sources.iter().min_by_key(|(_, (_, since))| *since);
            if let Some(oldest) = oldest.map(|(source, _)| *source) {
                sources.remove(&oldest);
            }
        }
        let entry = sources.entry(source).or_insert((0, now));
        *entry = (remaining_failures(*entry, now) + 1, now);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn failures_accumulate_and_expire_one_per_second() {
        let failures = LoginFailures::default();
        let source: IpAddr = "203.0.113.7".parse().unwrap();
        for _ in 0..5 {
            failures.record_failure(source, Timestamp(10_000));
        }
        for (at, expected) in [
            (10_000, 5),
            (10_999, 5),
            (11_000, 4),
            (14_500, 1),
            (15_000, 0),
        ] {
            assert_eq!(failures.count(source, Timestamp(at)), expected, "at {at}");
        }
        assert_eq!(failures.count("::1".parse().unwrap(), Timestamp(10_000)), 0);
    }

    #[test]
    fn oldest_source_is_evicted_at_the_limit() {
        let failures = LoginFailures::default();
        let source = |n: u32| IpAddr::from(std::net::Ipv4Addr::from(n));
        for n in 0..=u32::try_from(SOURCES_MAX).unwrap() {
            failures.record_failure(source(n), Timestamp(u64::from(n) / 100));
        }
        assert_eq!(failures.0.lock().len(), SOURCES_MAX);
        let last = source(u32::try_from(SOURCES_MAX).unwrap());
        assert_eq!(failures.count(last, Timestamp(41)), 1);
    }
}
