//! The end of another node's local set, when its owner restarts or the cluster declares the owner failed.
//!
//! Either event deletes the set's queues from the topology. The pending commands then have a known result: a publish is confirmed and
//! dropped, like any publish to a deleted queue, and a request finds no queue. Until then the commands wait, so that no subscriber misses a
//! message unnoticed.

use tokio::time::Instant;

use super::{RemoteSet, WatchProgress};
use leveret_queue::set::Reply;
use leveret_topology::Topology;

impl RemoteSet {
    /// Returns the incarnation of this local set's owner.
    pub(super) fn owner_incarnation(&self, topology: &Topology) -> u64 {
        let owner = self
            .set()
            .local_node()
            .and_then(|owner| topology.members().node(owner));
        owner.map_or(0, |node| node.incarnation)
    }

    fn has_queues(&self, topology: &Topology) -> bool {
        topology.queues().any(|record| record.home == self.set())
    }

    /// Waits until the topology shows that the owner of this local set has restarted. Never completes for a broker set.
    pub(super) async fn next_owner_incarnation(&self) -> u64 {
        if !self.set().is_local() {
            return std::future::pending().await;
        }
        let (topology, incarnation) = (self.peers.topology(), |now: &Topology| {
            self.owner_incarnation(now)
        });
        let known = topology.read(incarnation);
        topology.until(|now| incarnation(now) > known).await;
        topology.read(incarnation)
    }

    /// Reopens the pipe, unless the watch has already reached the new incarnation. Reopening ends all pending commands, so it must not
    /// wait for the next watch attempt. By then, clients may have published to the owner's new queues.
    pub(super) fn handle_owner_restart(&self, incarnation: u64, progress: &mut WatchProgress) {
        if (1..incarnation).contains(&progress.owner) {
            tracing::debug!(set = %self.set(), incarnation, "reopening the pipe to a node that has restarted");
            self.set_leader(None);
            self.reopen_pipe();
            *progress = WatchProgress::new(None);
        }
    }

    /// Completes if the last queue of this local set is deleted before a watch is established.
    pub(super) async fn last_queue_deleted(&self) {
        let topology = self.peers.topology();
        if self.set().is_local() && topology.read(|now| self.has_queues(now)) {
            topology
                .until(|now| self.is_watching() || !self.has_queues(now))
                .await;
            if !self.is_watching() {
                return;
            }
        }
        std::future::pending().await
    }

    /// Ends the pending commands and the consumers of a local set that cannot be watched, if they have nothing to wait for.
    pub(super) fn handle_unreachable_owner(&self, progress: &mut WatchProgress) {
        let is_used = progress.after.is_some() || self.outbox.has_commands_since_reopening();
        let has_ended = |now: &Topology| !self.has_queues(now);
        if self.set().is_local() && is_used && self.peers.topology().read(has_ended) {
            self.reopen_pipe();
            (progress.after, progress.last_received) = (None, Instant::now());
        }
    }

    /// Reopens the pipe after the set has lost all record of it.
    pub(super) fn reopen_pipe(&self) {
        // These commands were routed before the topology is read.
        let routed = self.outbox.close_batch();
        if self.set().is_local() && !self.peers.topology().read(|now| self.has_queues(now)) {
            self.outbox.reopen_answering(routed, || Reply::NoQueue);
        } else {
            self.outbox.reopen();
        }
        self.notify_consumers_lost();
    }
}
