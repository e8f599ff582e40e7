//! Finds the queues in which the same deliveries have filled a limit on leases for long, while other messages wait. Memory use is one row
//! for each queue that this node leads and that is at such a limit.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::FINDINGS_PER_KIND_MAX;
use super::findings::{Finding, FindingKind, Severity, format_duration};
use leveret_base::{HashMap, QueueId, SetId, Timestamp};
use leveret_control::Cluster;
use leveret_queue::set::{QueueStats, ReachedLimit};
use leveret_topology::QueueKind;

/// On a classic queue, Celery's workers hold their waiting retries. So a consumer with several of such a queue's slots is reported this
/// many times sooner. Anywhere else, the tasks are probably just long.
const THRESHOLD_DIVISOR: u32 = 20;
const ACTION: &str = "If the tasks do not take that long, a worker holds messages that it is not working on, such as Celery's retries and \
    countdowns on a classic queue. Find it with `leveret ctl list_consumers`, or raise the limit";

/// The queues at a limit, each with the time of the scan that last found it there.
#[derive(Debug, Default)]
pub(super) struct FilledLimits(Mutex<HashMap<(SetId, QueueId), Instant>>);

impl FilledLimits {
    pub fn record(&self, partition: (SetId, QueueId), stats: &QueueStats, now: Instant) {
        if stats.limit_filled_at.is_some() {
            self.0.lock().insert(partition, now);
        }
    }

    /// Drops the queues that the scan at `now` did not record.
    pub fn finish_scan(&self, now: Instant) {
        self.0.lock().retain(|_, seen| *seen == now);
    }

    pub fn findings(&self, cluster: &Cluster, threshold: Duration, now: Timestamp) -> Vec<Finding> {
        let mut partitions: Vec<_> = self.0.lock().keys().copied().collect();
        partitions.sort_unstable();
        let findings = partitions.into_iter().filter_map(|(set, queue)| {
            let stats = cluster
                .set(set)?
                .with(|replica| replica.machine().view().queue_stats(queue))??;
            let (title, kind) = cluster.topology().read(|topology| {
                let record = topology.queue_by_id(queue)?;
                (!record.is_paused()).then(|| (record.title(), record.kind))
            })?;
            let problem = describe(&stats, kind, threshold, now)?;
            Some(
                Finding::new(Severity::Warning, FindingKind::Consumer, title, problem)
                    .with_action(ACTION),
            )
        });
        findings.take(FINDINGS_PER_KIND_MAX).collect()
    }
}

fn describe(
    stats: &QueueStats,
    kind: QueueKind,
    threshold: Duration,
    now: Timestamp,
) -> Option<String> {
    let duration = Duration::from_millis(now.since(stats.limit_filled_at?).0);
    let holds_several = stats.consumers > 0 && stats.unsettled > stats.consumers.into();
    let (limit, threshold) = match stats.reached_limit? {
        ReachedLimit::InFlight if holds_several && kind == QueueKind::Classic => {
            ("its max-in-flight", threshold / THRESHOLD_DIVISOR)
        }
        ReachedLimit::InFlight => ("its max-in-flight", threshold),
        ReachedLimit::Group => ("one group's max-in-flight-per-group", threshold),
        ReachedLimit::Rate | ReachedLimit::Bucket => return None,
    };
    (duration >= threshold).then(|| {
        format!(
            "the same deliveries have filled {limit} for {}, and the queue has {} ready messages",
            format_duration(duration),
            stats.ready
        )
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn limit_is_reported_early_only_if_a_consumer_holds_several_slots_of_a_classic_queue() {
        let of_kind = |kind, consumers, now| {
            let stats = QueueStats {
                ready: 7,
                unsettled: 5,
                consumers,
                reached_limit: Some(ReachedLimit::InFlight),
                limit_filled_at: Some(Timestamp(1_000)),
                ..QueueStats::default()
            };
            describe(
                &stats,
                kind,
                super::super::DEFAULT_STALL_THRESHOLD,
                Timestamp(now),
            )
        };
        let at = |consumers, now| of_kind(QueueKind::Classic, consumers, now);
        assert_eq!(of_kind(QueueKind::Quorum, 1, 600_999), None);
        assert_eq!(at(0, 600_999), None, "workers that poll are no consumers");
        assert_eq!((at(1, 30_999), at(5, 600_999)), (None, None));
        let expected = "the same deliveries have filled its max-in-flight for 30 s, and the queue has 7 ready messages";
        assert_eq!(at(1, 31_000).as_deref(), Some(expected));
        assert!(at(5, 601_000).is_some());
    }
}
