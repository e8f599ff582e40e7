//! Finds the queues in which more leases expire than are acknowledged. Their consumers repeat work, because a late acknowledgement has no
//! effect. Memory use is one row for each queue that this node leads and in which a lease has ever expired.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::FINDINGS_PER_KIND_MAX;
use super::findings::{Finding, FindingKind, Severity, format_duration};
use leveret_base::{HashMap, QueueId, SetId};
use leveret_control::Cluster;
use leveret_queue::set::QueueCounters;

/// A queue with fewer expired leases is not reported.
const EXPIRIES_MIN: u64 = 10;
/// A period ends after this time without an expiry.
const QUIET_MAX: Duration = Duration::from_secs(600);

/// A period in which a queue's expired leases have outnumbered its acknowledgements.
#[derive(Clone, Copy, Debug)]
struct ExpiryPeriod {
    since: Instant,
    expired: u64,
    acked: u64,
    /// The queue's totals of expired leases and of acknowledgements at the last sample.
    totals: (u64, u64),
    last_expiry: Instant,
    last_seen: Instant,
}

impl ExpiryPeriod {
    fn new(totals: (u64, u64), now: Instant) -> Self {
        Self {
            since: now,
            expired: 0,
            acked: 0,
            totals,
            last_expiry: now,
            last_seen: now,
        }
    }

    fn update(&mut self, totals @ (expired, acked): (u64, u64), now: Instant) {
        if expired > self.totals.0 {
            self.expired += expired - self.totals.0;
            self.last_expiry = now;
        }
        self.acked += acked.saturating_sub(self.totals.1);
        (self.totals, self.last_seen) = (totals, now);
        if self.expired <= self.acked || now - self.last_expiry > QUIET_MAX {
            *self = Self::new(totals, now);
        }
    }

    fn is_sustained(&self, threshold: Duration) -> bool {
        self.expired >= EXPIRIES_MIN && self.last_expiry - self.since >= threshold
    }
}

#[derive(Debug, Default)]
pub(super) struct LeaseExpiries(Mutex<HashMap<(SetId, QueueId), ExpiryPeriod>>);

impl LeaseExpiries {
    pub fn record(&self, partition: (SetId, QueueId), counters: &QueueCounters, now: Instant) {
        if counters.leases_expired > 0 {
            let totals = (counters.leases_expired, counters.acked);
            self.0
                .lock()
                .entry(partition)
                .or_insert_with(|| ExpiryPeriod::new(totals, now))
                .update(totals, now);
        }
    }

    /// Drops the queues that the scan at `now` did not visit.
    pub fn finish_scan(&self, now: Instant) {
        self.0.lock().retain(|_, period| period.last_seen == now);
    }

    pub fn findings(&self, cluster: &Cluster, threshold: Duration) -> Vec<Finding> {
        let mut periods: Vec<_> = self
            .0
            .lock()
            .iter()
            .map(|((_, queue), period)| (*queue, *period))
            .collect();
        periods.retain(|(_, period)| period.is_sustained(threshold));
        periods.sort_by_key(|(queue, period)| (std::cmp::Reverse(period.expired), *queue));
        let findings = periods.into_iter().filter_map(|(queue, period)| {
            let title = cluster.topology().read(|topology| Some(topology.queue_by_id(queue)?.title()))?;
            let (expired, acked, duration) = (period.expired, period.acked, format_duration(period.last_seen - period.since));
            let problem = format!("{expired} deliveries have timed out in {duration}, and only {acked} were acknowledged in time");
            let action = "These messages are delivered again. Lower the consumers' prefetch, or raise the visibility or consumer timeout";
            Some(Finding::new(Severity::Warning, FindingKind::Consumer, title, problem).with_action(action))
        });
        findings.take(FINDINGS_PER_KIND_MAX).collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_lasting_expiries_that_outnumber_the_acknowledgements_count() {
        for (samples, is_reported) in [
            (&[(20, 1), (40, 2), (60, 3)][..], true),
            (&[(20, 90), (40, 180), (60, 270)], false),
            (&[(60, 0), (60, 0), (60, 0)], false),
            (&[(20, 1), (40, 2), (60, 3), (60, 70)], false),
        ] {
            let (begin, minute) = (Instant::now(), Duration::from_secs(60));
            let mut period = ExpiryPeriod::new((0, 0), begin);
            samples
                .iter()
                .zip(1..)
                .for_each(|(totals, at)| period.update(*totals, begin + minute * at));
            assert_eq!(period.is_sustained(minute * 2), is_reported, "{samples:?}");
        }
    }
}
