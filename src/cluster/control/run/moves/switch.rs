//! Switches a queue's publishers from its active partition to its incoming one. Publishers wait during the switch, which takes a few
//! commits.
//!
//! Invariant: every publish in the old partition precedes every publish in the new one. The old partition is sealed only after all nodes
//! have stopped publishing to it, so it rejects only the publishes of nodes that are presumed lost. If a step fails, the queue stays where
//! it was and the incoming partition is retired.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::place::with_active;
use super::{Cluster, MoveError, QueueSnapshot, STEP_TIMEOUT};
use leveret_base::{NodeId, QueueId, SetId};
use leveret_queue::set::{Command, PartChange, Reply};
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_topology::NodeRecord;

const FLUSH_RETRY: Duration = Duration::from_millis(100);

impl Cluster {
    /// Completes or aborts the switch of a queue, if one is in progress. The caller holds the queue's lock.
    pub(super) async fn switch(&self, queue: QueueId) -> Result<(), MoveError> {
        let queue = self.queue_snapshot(queue)?;
        let record = &queue.record;
        let (source, Some(target)) = (record.set(), record.incoming()) else {
            return Ok(());
        };
        let (name, from, to) = (record.title(), source, target);
        let Err(error) = self.hand_over(&queue, source, target).await else {
            self.replace_parts(record, with_active(record, &[target]))
                .await?;
            tracing::info!(queue = name, %from, %to, "queue moved; the new broker set delivers after the old one's backlog");
            return Ok(());
        };
        if error != MoveError::Superseded {
            tracing::warn!(queue = name, %from, %to, %error, "queue move aborted; the queue stays in its broker set");
            if error != MoveError::SetUnavailable(source) {
                // If this fails too, the broker set's leader opens the partition later.
                drop(self.change_part(&queue, source, PartChange::Open).await);
            }
            let mut parts = with_active(record, &[source]);
            // The abandoned partition is empty, so it goes first and does not wait for the others.
            parts.sort_by_key(|part| part.set != target);
            self.replace_parts(record, parts).await?;
        }
        Err(error)
    }

    async fn hand_over(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        target: SetId,
    ) -> Result<(), MoveError> {
        let record = &queue.record;
        self.change_part(queue, target, PartChange::Hold).await?;
        self.flush_all(source).await?;
        self.check_backlog(record).await?;
        let old = self.change_part(queue, source, PartChange::Seal).await?;
        self.copy_window(queue, source, target).await?;
        self.copy_forwarded(queue, source, target).await?;
        if record.parts.len() == 2 && old.undelivered + old.leased == 0 {
            let active = old.active;
            self.change_part(queue, target, PartChange::Release { active })
                .await?;
        }
        Ok(())
    }

    async fn copy_window(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        target: SetId,
    ) -> Result<(), MoveError> {
        let (id, mut after) = (queue.record.id, None);
        loop {
            let export = Command::ExportWindow { queue: id, after };
            let Reply::Window(entries) = self.command_set(source, &export).await? else {
                return Err(MoveError::Deleted);
            };
            let Some(last) = entries.last() else {
                return Ok(());
            };
            after = Some(last.name);
            self.change_part(queue, target, PartChange::Import(entries))
                .await?;
        }
    }

    /// Lets the new partition recognise the repeats of MQTT publishers and federation links.
    async fn copy_forwarded(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        target: SetId,
    ) -> Result<(), MoveError> {
        let export = Command::ExportForwarded {
            queue: queue.record.id,
        };
        let Reply::Window(entries) = self.command_set(source, &export).await? else {
            return Err(MoveError::Deleted);
        };
        if !entries.is_empty() {
            self.change_part(queue, target, PartChange::ImportForwarded(entries))
                .await?;
        }
        Ok(())
    }

    /// Runs [`Self::flush`] on every node that is not presumed lost.
    pub(super) async fn flush_all(&self, set: SetId) -> Result<(), MoveError> {
        self.flush_nodes(&self.records().0, set).await
    }

    /// Waits until `set` has applied every publish that a node routed with an older topology. Returns false if a node does not respond.
    pub async fn flush_publishers(&self, set: SetId) -> bool {
        self.flush_all(set).await.is_ok()
    }

    /// Runs [`Self::flush`] on every node that is reachable.
    pub(super) async fn flush_reachable(&self, set: SetId) -> Result<(), MoveError> {
        let (mut nodes, unreachable) = (self.records().0, self.neighbours.unreachable_ids());
        nodes.retain(|node| !unreachable.contains(&node.id));
        self.flush_nodes(&nodes, set).await
    }

    async fn flush_nodes(&self, nodes: &[NodeRecord], set: SetId) -> Result<(), MoveError> {
        let flushed = nodes.iter().map(|node| async move {
            let flushed = tokio::time::timeout(STEP_TIMEOUT, self.flush_node(node, set)).await;
            match flushed {
                Err(_) if !self.is_presumed_lost(node.id) => {
                    Err(MoveError::NodeUnreachable(node.name.clone()))
                }
                _ => Ok(()),
            }
        });
        futures_util::future::try_join_all(flushed).await.map(drop)
    }

    async fn flush_node(&self, node: &NodeRecord, set: SetId) {
        while !self.is_presumed_lost(node.id) {
            let retry_at = Instant::now() + FLUSH_RETRY;
            let flushed = if node.id == self.pipe.node {
                self.flush(set).await.is_ok()
            } else {
                let request = PeerRequest::Flush { set }.encode();
                let response = self.options.links.control(&node.address, request).await;
                response.is_ok_and(|bytes| {
                    PeerResponse::decode(&bytes) == Ok(PeerResponse::Acknowledged)
                })
            };
            // The caller's next command to an unavailable set fails.
            if flushed || self.topology.read(|topology| topology.is_unavailable(set)) {
                return;
            }
            tokio::time::sleep_until(retry_at).await;
        }
    }

    /// Whether a node has been unreachable for so long that its consumers have lost their leases.
    pub(in crate::run) fn is_presumed_lost(&self, node: NodeId) -> bool {
        let silence = self
            .topology_group
            .last_contact()
            .members
            .get(&node)
            .copied()
            .flatten();
        // A node that went away before this controller was elected has never responded to it.
        let never_heard = || {
            self.with_history(|history| history.since.elapsed())
                .filter(|_| node != self.pipe.node)
        };
        silence
            .or_else(never_heard)
            .is_some_and(|silence| silence >= self.options.timeouts.leases)
    }

    /// Completes when this node has the current topology, `set` has applied every publish that the node routed with an older one, and the
    /// node's consumers have received everything that `set` has leased to them so far.
    pub(in crate::run) async fn flush(&self, set: SetId) -> Result<(), SetUnavailable> {
        if !self.is_serving.load(Ordering::Acquire) {
            // It has no clients yet, and catches up with the topology before it accepts any.
            return Ok(());
        }
        self.topology_barrier().await?;
        self.topology.publishers_flushed().await;
        if self.table.get(set).is_some() {
            tokio::select! {
                biased;
                () = self.topology.until(|topology| topology.is_unavailable(set)) => return Err(SetUnavailable),
                flushed = self.round_trip(set) => flushed?,
            }
        }
        Ok(())
    }
}
