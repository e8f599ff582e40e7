//! Finds the queues that have lately discarded or held back messages for a reason that suggests a mistake. Memory use is one row for
//! each partition on this node that has ever done so.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::FINDINGS_PER_KIND_MAX;
use super::findings::{Finding, FindingKind, Severity, format_duration};
use leveret_base::{HashMap, QueueId, SetId};
use leveret_control::Cluster;
use leveret_queue::set::{DiscardReason, QueueCounters};

/// A finding ends after this time without a further discard.
const QUIET_MAX: Duration = Duration::from_hours(1);

/// The counters that point to a mistake, each with its description and the advice.
const MISTAKES: [(fn(&QueueCounters) -> u64, &str, &str); 3] = [
    (
        |counters| counters.discarded[DiscardReason::NoRoute as usize],
        "has discarded dead letters or delayed messages, because the exchange routes them to no queue",
        "Declare the exchange, and bind a queue with their routing key. To drop dead letters on purpose, set no dead-letter exchange",
    ),
    (
        |counters| counters.discarded[DiscardReason::Cycle as usize],
        "has discarded dead letters, because they would return to a queue in which they have already died",
        "Route these dead letters to another queue",
    ),
    (
        |counters| counters.backoffs,
        "has delayed the retries of messages that failed more than 20 times, which count only in messages_delayed",
        "Repair their consumer, or give the queue a dead-letter exchange",
    ),
];

#[derive(Clone, Copy, Debug)]
struct Discarded {
    count: u64,
    last_at: Instant,
    last_seen: Instant,
    is_leader: bool,
}

/// The key ends with an index in [`MISTAKES`].
#[derive(Debug, Default)]
pub(super) struct RecentDiscards(Mutex<HashMap<(QueueId, SetId, usize), Discarded>>);

impl RecentDiscards {
    /// Followers keep track too, so that a new leader does not take old discards for new ones.
    pub fn record(
        &self,
        (set, queue): (SetId, QueueId),
        counters: &QueueCounters,
        is_leader: bool,
        now: Instant,
    ) {
        for (at, (counter, ..)) in MISTAKES.iter().enumerate() {
            let (count, key) = (counter(counters), (queue, set, at));
            if count > 0 {
                let mut all = self.0.lock();
                let known = all.get(&key).filter(|known| known.count == count);
                let last_at = known.map_or(now, |known| known.last_at);
                all.insert(
                    key,
                    Discarded {
                        count,
                        last_at,
                        last_seen: now,
                        is_leader,
                    },
                );
            }
        }
    }

    /// Drops the queues that the scan at `now` did not visit.
    pub fn finish_scan(&self, now: Instant) {
        self.0.lock().retain(|_, one| one.last_seen == now);
    }

    pub fn findings(&self, cluster: &Cluster) -> Vec<Finding> {
        let mut recent = Vec::from_iter(self.0.lock().clone());
        recent.retain(|(_, one)| one.is_leader && one.last_at.elapsed() < QUIET_MAX);
        recent.sort_by_key(|(key, one)| (std::cmp::Reverse(one.count), *key));
        let findings = recent.into_iter().filter_map(|((queue, _, at), one)| {
            let title = cluster
                .topology()
                .read(|topology| Some(topology.queue_by_id(queue)?.title()))?;
            let ((_, cause, action), count, ago) = (
                MISTAKES[at],
                one.count,
                format_duration(one.last_at.elapsed()),
            );
            let problem = format!("{cause}: {count} so far, the last {ago} ago");
            Some(
                Finding::new(Severity::Warning, FindingKind::Queue, title, problem)
                    .with_action(action),
            )
        });
        findings.take(FINDINGS_PER_KIND_MAX).collect()
    }
}
