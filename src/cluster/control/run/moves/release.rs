//! Releases a queue's held partition once the older partitions have delivered their backlog.
//!
//! A held partition is released when the older ones have no ready and no leased message. Delayed messages do not block it. A consumer that
//! acknowledges in batches waits for more messages before it settles the last old ones, and a slow job can keep its lease for hours. So
//! leases block the release only for [`LEASES_WAIT`]; first deliveries still keep their order.
//!
//! A queue with a single active consumer waits for all leases and delayed retries, because each partition has its own active consumer.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::length_limit::PartitionSizes;
use super::{CHECK_INTERVAL, MoveError};
use crate::run::moves::Mover;
use leveret_base::{HashMap, QueueId, SetId};
use leveret_queue::set::{PartChange, PartStatus};
use leveret_topology::FailoverMode;

const LEASES_WAIT: Duration = Duration::from_secs(5);
/// A task that waits for an unavailable set checks this often whether it must still wait.
const UNAVAILABLE_RECHECK: Duration = Duration::from_secs(5);
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);

/// While this node leads the topology, runs one task for each moving queue.
pub(super) async fn run(mover: &Arc<Mover>) {
    let cluster = &mover.cluster;
    // Each queue's task, and the placement version when it started.
    let mut tasks: HashMap<QueueId, (u64, JoinHandle<Option<()>>)> = HashMap::default();
    let mut changes = cluster.topology().changes();
    loop {
        let coordinates = cluster.topology_group().is_leader() && mover.supports_ordered_moves();
        let version = cluster.topology().parts_version();
        tasks.retain(|_, (started, task)| {
            !task.is_finished() || (coordinates && *started == version)
        });
        if coordinates {
            let moving: Vec<QueueId> = cluster.topology().read(|topology| {
                topology
                    .queue_table()
                    .draining()
                    .map(|record| record.id)
                    .collect()
            });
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
        drop(tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await);
    }
}

/// Runs until no partition of the queue is held, or this node no longer leads the topology.
async fn release_all(mover: Arc<Mover>, queue: QueueId) {
    let cluster = &mover.cluster;
    let (mut pause, mut only_leases_since, mut shared) = (POLL_MIN, None, None);
    while cluster.topology_group().is_leader() {
        match mover
            .release_next(queue, &mut only_leases_since, &mut shared)
            .await
        {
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
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(POLL_MAX);
    }
}

impl Mover {
    /// Releases the oldest held partition if it may deliver. Returns whether no partition is held.
    async fn release_next(
        &self,
        id: QueueId,
        only_leases_since: &mut Option<Instant>,
        shared: &mut Option<PartitionSizes>,
    ) -> Result<bool, MoveError> {
        let _lock = self.locks.begin(id).await;
        self.switch(id).await?;
        let queue = self.queue_snapshot(id)?;
        let mut older: Vec<(SetId, PartStatus)> = Vec::new();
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
        for set in sets {
            if older.last().is_some_and(|(_, part)| part.undelivered > 0) {
                *only_leases_since = None;
                return Ok(false);
            }
            let Some(part) = self.read_part(set, id).await? else {
                continue;
            };
            if !part.held {
                older.push((set, part));
                continue;
            }
            if let Some((set, _)) = older.iter().find(|(_, part)| !part.sealed) {
                // After a failover, the nodes may still have publishes for the old partition. It refuses those of unreachable nodes.
                self.cluster.flush_reachable(*set).await?;
                self.change_part(&queue, *set, PartChange::Seal).await?;
                return Ok(false);
            }
            let single_active = queue.record.has_single_active();
            let is_busy =
                |part: &PartStatus| part.leased > 0 || (single_active && part.delayed > 0);
            for (set, _) in older.iter().filter(|(_, part)| is_busy(part)) {
                let since = only_leases_since.get_or_insert_with(Instant::now);
                if single_active || since.elapsed() < LEASES_WAIT {
                    return Ok(false);
                }
                self.cluster.flush_all(*set).await?;
            }
            let active = older.last().and_then(|(_, part)| part.active);
            self.change_part(&queue, set, PartChange::Release { active })
                .await?;
            *only_leases_since = None;
            return Ok(false);
        }
        Ok(true)
    }

    /// Like [`Self::inspect_part`], but avoids a log write if the local replica already shows a backlog.
    async fn read_part(&self, set: SetId, queue: QueueId) -> Result<Option<PartStatus>, MoveError> {
        let local = self
            .cluster
            .set(set)
            .and_then(|handle| handle.with(|replica| replica.machine().part_status(queue)));
        let drains = |part: &PartStatus| part.sealed && !part.held && part.undelivered > 0;
        match local.flatten().filter(drains) {
            Some(part) => Ok(Some(part)),
            None => self.inspect_part(set, queue).await,
        }
    }
}
