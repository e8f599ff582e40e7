//! Removes a queue's draining partitions.
//!
//! Invariant: a partition is removed only when it is empty, and every node that may have clients knows that it accepts no publishes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::QueueSnapshot;
use crate::moves::Mover;
use crate::rules::MoveError;
use crate::sets::deletion::remove_record;
use crate::sets::report::topology_replica;
use leveret_base::{HashMap, NodeId, QueueId, SetId};
use leveret_queue::set::{Command, PartChange, Reply};
use leveret_replication::set_handle::SetHandle;
use leveret_topology::{Part, PartState, QueueRecord};

/// A partition drains for at least this long, so that publishes that were routed to it can arrive.
const DRAIN_MIN: Duration = Duration::from_secs(2);
/// The broker set's own leader removes a partition that has been empty for this long, because the topology's leader may run an older
/// release.
const EMPTY_MAX: Duration = Duration::from_secs(30);

/// The progress of one draining partition.
pub(super) struct Drain {
    since: Instant,
    /// The time since which the partition has been empty, as far as this node knows.
    empty_since: Instant,
    /// The queue's partitions, and a topology log index at which it had them. Every node must know the other partitions too,
    /// because one of them may become the queue's home.
    announced: Option<(Vec<Part>, u64)>,
}

fn drains_in(record: &QueueRecord, set: SetId) -> bool {
    let mut parts = record.parts.iter();
    parts.any(|part| part.set == set && part.state == PartState::Draining)
}

/// Returns whether a partition has messages, or `None` if this node has no replica of its broker set.
pub(crate) fn has_messages(handle: &SetHandle, queue: QueueId) -> Option<bool> {
    handle.with(|replica| {
        let stats = replica.machine().view().queue_stats(queue);
        stats.is_some_and(|stats| {
            stats.ready + stats.unsettled + stats.delayed + stats.dead_letters + stats.retained > 0
        })
    })
}

impl Mover {
    pub(super) async fn retire_drained(
        self: &Arc<Self>,
        drains: &mut HashMap<(QueueId, SetId), Drain>,
    ) {
        let found: Vec<(QueueId, SetId)> = self.cluster.topology().read(|topology| {
            let parts = topology.queue_table().draining().flat_map(|record| {
                let draining = record.sets().filter(|set| {
                    drains_in(record, *set) && !topology.scheduling().is_unavailable(*set)
                });
                draining.map(|set| (record.id, set))
            });
            parts.collect()
        });
        drains.retain(|key, _| found.contains(key));
        let mut indexes = None;
        for (queue, set) in found {
            let now = Instant::now();
            let drain = drains.entry((queue, set)).or_insert(Drain {
                since: now,
                empty_since: now,
                announced: None,
            });
            let Some(handle) = self.cluster.set(set) else {
                continue;
            };
            if has_messages(handle, queue) == Some(true) {
                drain.empty_since = now;
                continue;
            }
            let leads_set = handle.group().is_some_and(|group| group.is_leader());
            let overdue = leads_set && drain.empty_since.elapsed() >= EMPTY_MAX;
            let coordinates = self.cluster.topology_group().is_leader() || overdue;
            if !coordinates
                || self.transfer_of(queue).is_some()
                || drain.since.elapsed() < DRAIN_MIN
            {
                continue;
            }
            let applied = || self.cluster.topology_group().metrics().applied.unwrap_or(0);
            let Ok(parts) = self.queue_snapshot(queue).map(|queue| queue.record.parts) else {
                continue;
            };
            drain.announced.take_if(|(known, _)| *known != parts);
            let announced = drain.announced.get_or_insert_with(|| (parts, applied())).1;
            if indexes.is_none() {
                indexes = Some(self.topology_indexes().await);
            }
            let waited_out = drain.since.elapsed() >= self.cluster.options().timeouts.leases;
            let behind = indexes.iter().flatten().find(|(node, index)| {
                let has_no_clients = *index == 0
                    && (waited_out || self.cluster.monitor().health().is_presumed_lost(*node));
                *index < announced && !has_no_clients
            });
            if let Some((node, _)) = behind {
                tracing::debug!(%queue, %set, %node, "a drained partition waits for a lagging node");
                continue;
            }
            let Ok(lock) = self.locks.lock(queue).try_lock_owned() else {
                continue;
            };
            let cluster = Arc::clone(self);
            self.cluster.supervisor().spawn_cancellable("retire part", async move {
                let _lock = lock;
                match cluster.retire_part(queue, set).await {
                    Ok(()) | Err(MoveError::Deleted) => {}
                    Err(error) => tracing::warn!(%queue, %set, %error, "failed to remove a drained partition of a queue; retrying"),
                }
            });
        }
    }

    /// Removes a partition if it is still draining and is empty.
    async fn retire_part(&self, id: QueueId, set: SetId) -> Result<(), MoveError> {
        self.catch_up_topology().await?;
        let queue = self.queue_snapshot(id)?;
        let record = &queue.record;
        if !drains_in(record, set) || self.transfer_of(id).is_some() {
            return Ok(());
        }
        let hands_over =
            set == record.home && self.cluster.policies().config_of(record).deletes_itself();
        let next_home = record.sets().find(|other| hands_over && *other != set);
        if let Some(next) = next_home
            && !self.can_replace_home(&queue, next).await?
        {
            return Ok(());
        }
        let Some(retired) = self.seal_and_retire(&queue, set).await? else {
            return Ok(());
        };
        if retired == Reply::NoQueue && set == record.home && self.has_ended(record).await? {
            remove_record(&self.cluster, &record.sets().collect::<Vec<_>>(), id).await;
            return Err(MoveError::Deleted);
        }
        if let Some(next) = next_home {
            // A consumer may have subscribed since the check. Its node either learns of the retirement before it sends consume-ok, or has
            // already sent the subscription to the next home.
            self.cluster.flusher().flush_all(set).await?;
            self.cluster.flusher().flush_all(next).await?;
        }
        debug_assert!(drains_in(record, set), "set {set} still accepts publishes");
        let mut parts = record.parts.clone();
        parts.retain(|part| part.set != set);
        self.replace_parts(record, parts).await?;
        tracing::info!(queue = %record.title(), %set, "removed the drained partition of a queue from its old broker set");
        Ok(())
    }

    /// Removes a partition from its set, and returns the set's reply. Returns `None` if the partition is not empty.
    pub(super) async fn seal_and_retire(
        &self,
        queue: &QueueSnapshot,
        set: SetId,
    ) -> Result<Option<Reply>, MoveError> {
        match self.change_part(queue, set, PartChange::Seal).await {
            // An earlier attempt removed it from the set.
            Ok(_) | Err(MoveError::Deleted) => {}
            Err(error) => return Err(error),
        }
        let retired = self
            .command_set(
                set,
                &Command::Retire {
                    queue: queue.record.id,
                },
            )
            .await?;
        Ok(matches!(retired, Reply::Count(_) | Reply::NoQueue).then_some(retired))
    }

    /// Returns whether a draining home has deleted the queue, and not merely retired its partition.
    async fn is_deleted_in_home(&self, record: &QueueRecord) -> Result<bool, MoveError> {
        let report = self.cluster.policies().creation_of(record, record.home);
        Ok(self.command_set(record.home, &report).await? == Reply::NoQueue)
    }

    /// Returns whether a queue that is missing in its draining home has been deleted as a whole.
    async fn has_ended(&self, record: &QueueRecord) -> Result<bool, MoveError> {
        Ok(self.is_deleted_in_home(record).await?
            && (record.ends_with_home()
                || self.inspect_part(record.set(), record.id).await?.is_none()))
    }

    /// Returns whether the partition that would become the queue's home has all its consumers. This counts as a use of that partition, so
    /// that only a later departure deletes the queue.
    async fn can_replace_home(
        &self,
        queue: &QueueSnapshot,
        next: SetId,
    ) -> Result<bool, MoveError> {
        let record = &queue.record;
        // New consumers wait from the retirement until every node has responded, so it does not begin while one is silent.
        self.cluster.flusher().flush_all(next).await?;
        if record.has_failed_over && self.is_deleted_in_home(record).await? {
            self.command_part(queue, next, PartChange::Abandon).await?;
            return Ok(true);
        }
        let mut counts = [0; 2];
        for (count, (set, touch)) in counts.iter_mut().zip([(next, true), (record.home, false)]) {
            if let Reply::Counts { consumers, .. } = self
                .command_set(
                    set,
                    &Command::Inspect {
                        queue: record.id,
                        touch,
                    },
                )
                .await?
            {
                *count = consumers;
            }
        }
        Ok(counts[0] >= counts[1])
    }

    /// The topology index that each other node has applied; 0 if it does not respond.
    async fn topology_indexes(&self) -> Vec<(NodeId, u64)> {
        let nodes: Vec<NodeId> = self.cluster.topology().read(|topology| {
            let others = topology
                .members()
                .nodes()
                .filter(|node| node.id != self.cluster.pipe().node);
            others.map(|node| node.id).collect()
        });
        let requests = nodes.into_iter().map(|node| async move {
            let report = self.cluster.reports().report_of(node).await;
            (
                node,
                report
                    .and_then(topology_replica)
                    .map_or(0, |replica| replica.applied),
            )
        });
        futures_util::future::join_all(requests).await
    }
}
