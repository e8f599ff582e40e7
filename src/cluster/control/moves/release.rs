//! Releases the oldest hold of a queue's partitions once the others have delivered their older messages.
//!
//! A held partition is released when the older ones have no ready and no leased message. Delayed messages do not block it. A consumer that
//! acknowledges in batches waits for more messages before it settles the last old ones, and a slow job can keep its lease for hours. So
//! leases block the release only for [`LEASES_WAIT`]; first deliveries still keep their order.
//!
//! A queue with a single active consumer waits for all leases and delayed retries, because each partition has its own active consumer.
//! So does one with message groups, except for its [last switch](super::groups).

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::length_limit::PartitionSizes;
use super::{CHECK_INTERVAL, QueueSnapshot};
use crate::leading::{LeaderRounds, NextRound};
use crate::moves::Mover;
use crate::rules::MoveError;
use leveret_base::{HashMap, QueueId, SetId};
use leveret_queue::set::{PartChange, PartSurvey, SetMachine};
use leveret_runtime::Backoff;
use leveret_topology::FailoverMode;

const LEASES_WAIT: Duration = Duration::from_secs(5);
/// A task that waits for an unavailable set checks this often whether it must still wait.
const UNAVAILABLE_RECHECK: Duration = Duration::from_secs(5);
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);

/// Groups are surveyed this often while the sizes of their partitions stay the same.
const IDLE_SURVEY_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a survey for each group that it lists, which limits the log writes to 40 kB per second.
const PAUSE_PER_GROUP: Duration = Duration::from_micros(100);

/// The state of one queue's release task between two checks.
#[derive(Default)]
struct ReleaseProgress {
    only_leases_since: Option<Instant>,
    /// The sizes with which the length limit was last shared.
    shared: Option<PartitionSizes>,
    /// The sizes at the last survey of the message groups, and the earliest time for the next.
    surveyed: Option<(PartitionSizes, Instant)>,
}

/// While this node leads the topology, runs one task for each moving queue.
pub(super) async fn run(mover: &Arc<Mover>) {
    let cluster = &mover.cluster;
    // Each queue's task, and the placement version when it started.
    let mut tasks: HashMap<QueueId, (u64, JoinHandle<Option<()>>)> = HashMap::default();
    let (mut rounds, mut next) = (
        LeaderRounds::new(cluster, Duration::ZERO),
        NextRound::OnChange,
    );
    loop {
        let is_new_leader = rounds.wait_for(next).await;
        let version = cluster.topology().parts_version();
        tasks.retain(|_, (started, task)| {
            !task.is_finished() || (!is_new_leader && *started == version)
        });
        let moving: Vec<QueueId> = cluster.topology().read(|topology| {
            let moving = topology
                .queue_table()
                .partitioned()
                .filter(|record| record.may_need_holds());
            moving.map(|record| record.id).collect()
        });
        // A task that began before the last change may end without having seen it.
        next = match tasks.is_empty() && moving.is_empty() {
            true => NextRound::OnChange,
            false => NextRound::OnChangeOr(CHECK_INTERVAL),
        };
        for queue in moving {
            tasks.entry(queue).or_insert_with(|| {
                let task = release_all(Arc::clone(mover), queue);
                (
                    version,
                    cluster.supervisor().spawn_cancellable("queue move", task),
                )
            });
        }
    }
}

/// Runs until no partition of the queue is held. It pauses while this node does not lead the topology, which may be for a moment in
/// one term.
async fn release_all(mover: Arc<Mover>, queue: QueueId) {
    let cluster = &mover.cluster;
    let (mut backoff, mut progress) =
        (Backoff::new(POLL_MIN, POLL_MAX), ReleaseProgress::default());
    let mut leadership = cluster.topology_group().leadership();
    loop {
        if !leadership.borrow().leading {
            progress = ReleaseProgress::default();
            if leadership.wait_for(|now| now.leading).await.is_err() {
                return;
            }
        }
        match mover.release_next(queue, &mut progress).await {
            Ok(true) | Err(MoveError::Deleted) => return,
            Ok(false) => {}
            Err(MoveError::SetUnavailable(set))
                if cluster
                    .topology()
                    .read(|topology| topology.scheduling().is_unavailable(set)) =>
            {
                let returned = cluster
                    .topology()
                    .until(|topology| !topology.skips_part(queue, set));
                drop(tokio::time::timeout(UNAVAILABLE_RECHECK, returned).await);
            }
            Err(error) => {
                tracing::debug!(%queue, %error, "a step of a queue move failed and is retried")
            }
        }
        backoff.sleep().await;
    }
}

impl Mover {
    /// Releases the oldest hold if no older message is left. Returns whether no partition is held.
    async fn release_next(
        &self,
        id: QueueId,
        progress: &mut ReleaseProgress,
    ) -> Result<bool, MoveError> {
        let ReleaseProgress {
            only_leases_since,
            shared,
            surveyed,
        } = progress;
        let _lock = self.locks.begin(id).await;
        self.switch(id).await?;
        let queue = self.queue_snapshot(id)?;
        // An operator can stop waiting for an unavailable set by changing the policy.
        let sets: Vec<SetId> = self.cluster.topology().read(|topology| {
            let skips = self.failover_mode(topology, &queue.record) == FailoverMode::Available;
            queue
                .record
                .sets()
                .filter(|set| !(skips && topology.scheduling().is_unavailable(*set)))
                .collect()
        });
        self.refresh_length_limit(&queue, shared).await?;
        let (record, single_active) = (&queue.record, queue.record.has_single_active());
        if self.shows_older_backlog(id, &sets) {
            *only_leases_since = None;
            return Ok(false);
        }
        let (has_groups, mut sizes) = (record.has_groups(), None);
        if has_groups {
            let now = sizes.insert(self.partition_sizes(record).await?);
            if surveyed.as_ref().is_some_and(|(known, at)| {
                Instant::now() < *at || (known == now && at.elapsed() < IDLE_SURVEY_INTERVAL)
            }) {
                return Ok(false);
            }
        }
        let Some(mut parts) = self.survey_unless_backlog(&queue, sets).await? else {
            *only_leases_since = None;
            return Ok(false);
        };
        let holds = parts
            .iter()
            .filter_map(|(set, part)| Some((part.first_hold?, *set)));
        let Some((hold, next)) = holds.min_by_key(|(hold, _)| *hold) else {
            return Ok(true);
        };
        let is_active = |set: &SetId| record.is_active_in(*set);
        let is_from_last_switch = |(set, part): &(SetId, PartSurvey)| {
            !part.status.held || (is_active(set) && !part.has_later_hold)
        };
        if has_groups && !single_active && parts.iter().all(is_from_last_switch) {
            let count = self.release_groups(&queue, parts).await?;
            *surveyed = sizes.map(|sizes| (sizes, Instant::now() + PAUSE_PER_GROUP * count as u32));
            return Ok(false);
        }
        if has_groups && let Some(set) = super::groups::lacks_later_hold(&parts, hold, is_active) {
            return self.hold_part(&queue, set).await.map(|_| false);
        }
        // An active partition without a hold has no order with the others.
        parts.retain(|(set, part)| part.status.held || !is_active(set));
        if has_groups
            && parts
                .iter()
                .any(|(_, part)| part.has_undelivered || part.has_delayed || part.status.leased > 0)
        {
            *surveyed = sizes.map(|sizes| (sizes, Instant::now()));
            return Ok(false);
        }
        if self
            .release_hold(&queue, (hold, next), &parts, only_leases_since)
            .await?
        {
            *progress = ReleaseProgress::default();
        }
        Ok(false)
    }

    /// Releases a hold of the partition in `next`, unless the leases of the other partitions delay that. Returns whether it did.
    async fn release_hold(
        &self,
        queue: &QueueSnapshot,
        (hold, next): (u64, SetId),
        parts: &[(SetId, PartSurvey)],
        only_leases_since: &mut Option<Instant>,
    ) -> Result<bool, MoveError> {
        let single_active = queue.record.has_single_active();
        let is_active = |set: &SetId| queue.record.is_active_in(*set);
        let others = || parts.iter().filter(|(set, _)| *set != next);
        if let Some((set, _)) = others().find(|(set, part)| !part.status.sealed && !is_active(set))
        {
            // After a failover, the nodes may still have publishes for the old partition. It refuses those of unreachable nodes.
            self.cluster.flusher().flush_reachable(*set).await?;
            self.change_part(queue, *set, PartChange::Seal).await?;
            return Ok(false);
        }
        for (set, _) in others()
            .filter(|(_, part)| part.status.leased > 0 || (single_active && part.has_delayed))
        {
            let since = only_leases_since.get_or_insert_with(Instant::now);
            if single_active || since.elapsed() < LEASES_WAIT {
                return Ok(false);
            }
            self.cluster.flusher().flush_all(*set).await?;
        }
        let delivering = parts.iter().max_by_key(|(_, part)| part.last_release);
        let active = delivering.and_then(|(_, part)| part.status.active);
        let release = PartChange::ReleaseUpTo { hold, active };
        self.change_part(queue, next, release).await?;
        Ok(true)
    }

    /// Returns whether a local replica shows that older messages are waiting. Unlike a survey, this writes no log.
    fn shows_older_backlog(&self, queue: QueueId, sets: &[SetId]) -> bool {
        let shows_backlog = |machine: &SetMachine| {
            machine.view().shows_released_backlog(queue)
                && machine
                    .view()
                    .part_status(queue)
                    .is_some_and(|part| part.sealed || part.held)
        };
        let mut handles = sets.iter().filter_map(|set| self.cluster.set(*set));
        handles.any(|handle| handle.with(|replica| shows_backlog(replica.machine())) == Some(true))
    }

    /// Surveys these partitions. Returns `None` if one that is held or draining has released messages without groups to deliver.
    async fn survey_unless_backlog(
        &self,
        queue: &QueueSnapshot,
        sets: Vec<SetId>,
    ) -> Result<Option<Vec<(SetId, PartSurvey)>>, MoveError> {
        let mut parts = Vec::new();
        for &set in &sets {
            let Some(part) = self.survey_part(queue, set).await? else {
                continue;
            };
            if part.has_undelivered
                && !queue.record.has_groups()
                && (part.status.held || !queue.record.is_active_in(set))
            {
                return Ok(None);
            }
            parts.push((set, part));
        }
        Ok(Some(parts))
    }
}
