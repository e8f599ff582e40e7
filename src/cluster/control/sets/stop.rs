//! Stops a node's sets, and detects when waiting for pending commands is pointless.
//!
//! A pending command completes once a quorum has it. If all nodes are stopped at once, the last ones would wait for the others until the
//! shutdown timeout. So a stopping node keeps probing its peers, and stops waiting when every set with pending commands has neither a
//! reachable leader nor a reachable quorum.
//!
//! Only unconfirmed commands are abandoned. They may still be applied if they reached a log. The `node` module decides the shutdown order,
//! and [`crate::neighbours`] probes the peers.

use std::time::Duration;

use crate::sets::Cluster;
use crate::sets::placement::has_quorum;
use crate::sets::services::HealthMonitor;
use leveret_base::{NodeId, PipeId, SetId};
use leveret_raft::Group;
use leveret_topology::{MembersCommand, TopologyCommand};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Transfers every leadership of this node to another reachable member.
    pub async fn yield_leaderships(&self) {
        let groups: Vec<Group> = self.all_groups().map(|(_, group)| group).collect();
        let yields = groups.iter().map(Group::yield_leadership);
        futures_util::future::join_all(yields).await;
    }

    /// Deletes this node's exclusive and non-durable queues from the topology, so that their clients declare new ones on other nodes.
    pub async fn release_local_queues(&self) {
        let PipeId { node, incarnation } = self.pipe;
        let has_any = self
            .set(self.local())
            .is_some_and(|local| local.queue_stats().next().is_some());
        if has_any && !self.other_nodes().is_empty() {
            let close = TopologyCommand::Members(MembersCommand::CloseNode { node, incarnation });
            // Without a quorum, the controller deletes them later.
            drop(tokio::time::timeout(RELEASE_TIMEOUT, self.submit_topology_command(&close)).await);
        }
    }

    /// Stops every replica: transfers its leadership, takes a snapshot and closes it.
    pub async fn stop(&self) {
        let groups: Vec<Group> = self.all_groups().map(|(_, group)| group).collect();
        let stops = groups.iter().map(Group::shutdown);
        for stopped in futures_util::future::join_all(stops).await {
            if let Err(error) = stopped {
                tracing::warn!(%error, "a replica did not stop cleanly");
            }
        }
    }
}

impl HealthMonitor<'_> {
    /// Completes when this node has pending commands, and none of them can complete because their sets have lost their quorum.
    pub async fn quorum_lost(self) {
        while !self.pending_commands_lack_quorum() {
            if self.cluster.supervisor.is_stopping() {
                // The regular probe task has already stopped.
                self.cluster.neighbours.probe_all().await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn pending_commands_lack_quorum(self) -> bool {
        let busy = self
            .cluster
            .table
            .outboxes()
            .filter(|(_, pipe)| pipe.is_busy());
        let mut busy: Vec<SetId> = busy.map(|(set, _)| set).collect();
        busy.extend(
            self.cluster
                .topology_outbox
                .is_busy()
                .then_some(SetId::TOPOLOGY),
        );
        let (leaders, unreachable) = (self.cluster.leaders(), self.health().unreachable());
        let is_unavailable = |set: &SetId| {
            let leader = leaders.get(set).copied().flatten();
            let leaderless = leader.is_none_or(|leader| unreachable.contains(&leader));
            leaderless && !has_quorum(&self.voters_of(*set), &unreachable)
        };
        !busy.is_empty() && busy.iter().all(is_unavailable)
    }

    /// Returns the voters of a set.
    fn voters_of(self, set: SetId) -> Vec<NodeId> {
        if set == SetId::TOPOLOGY {
            return self
                .cluster
                .topology_group()
                .members()
                .voters
                .into_keys()
                .collect();
        }
        let members = self
            .cluster
            .topology
            .read(|topology| topology.members().set(set).map(|set| set.members.clone()));
        members.unwrap_or_default()
    }
}
