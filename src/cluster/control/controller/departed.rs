//! Ends the leases of nodes that have died, restarted or left the cluster, and prunes the broker sets' records of deleted queues.
//!
//! A node that was forgotten, or that rejoined with an empty data directory and a new ID, cannot return its messages, and the controller no
//! longer tracks it. So each broker set's leader compares its lease holders with the topology. It ends a former member's leases after
//! `consumer_disconnected_timeout`, by which time a node that was removed during a network partition no longer relies on them
//! ([`crate::sets::presence`]). The set then forgets the node, so its state does not grow as nodes are
//! replaced.
//!
//! A restarted node releases its earlier incarnation's leases when it opens its pipe to a broker set. It may never do that for a set of
//! which it has no replica, so the leader releases them as soon as the topology records the new incarnation.
//!
//! The leader also reports a member that its own probes show to have failed. This needs no quorum of the topology.
//!
//! [`crate::controller`] ends the leases of members that stay unreachable, except in local sets. Only its owner can reach a local
//! set reliably, so the owner does that here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::controller::Controller;
use leveret_base::{HashMap, NodeId, QueueId, SetId};
use leveret_queue::set::{Command, NodeFailure};
use leveret_replication::set_handle::SetHandle;
use leveret_topology::Topology;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The time since which each former member has been seen in the state of a broker set that this node leads.
type DepartedHolders = HashMap<(SetId, NodeId), Instant>;

/// The failures that this node has reported to each broker set.
type ReportedFailures = BTreeSet<(SetId, NodeId, (u64, NodeFailure))>;

/// Runs until the node stops.
pub async fn run(controller: Arc<Controller>, lease_timeout: Duration) {
    let mut departed = DepartedHolders::default();
    let mut reported = ReportedFailures::new();
    let mut last_prune = Instant::now();
    loop {
        controller.report_failed_nodes(&mut reported);
        controller.end_departed_leases(&mut departed, lease_timeout);
        if last_prune.elapsed() >= PRUNE_INTERVAL {
            last_prune = Instant::now();
            controller.prune_moved_queues().await;
            controller.drop_departed_buffers();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Controller {
    /// Removes a broker set's record of queues that were moved away from it and have since been deleted.
    async fn prune_moved_queues(&self) {
        for (_, handle) in self.cluster.sets() {
            if !handle.group().is_some_and(|group| group.is_leader()) {
                continue;
            }
            let moved = handle.with(|replica| Vec::from_iter(replica.machine().moved()));
            let is_unknown = |queue: &QueueId| {
                let exists = |topology: &Topology| topology.queue_by_id(*queue).is_some();
                !self.cluster.topology().read(exists)
            };
            let mut unknown = moved.unwrap_or_default();
            unknown.retain(is_unknown);
            if unknown.is_empty() || !self.cluster.try_sync_topology().await {
                continue;
            }
            for queue in unknown.into_iter().filter(is_unknown) {
                handle.push(&Command::delete(queue));
            }
            handle.kick();
        }
    }

    /// Drops what this node keeps in memory for former members.
    fn drop_departed_buffers(&self) {
        let local = self.cluster.options().hub.hosted(self.cluster.local());
        self.cluster.topology().read(|topology| {
            let has_not_left = |node| !topology.members().has_left(node);
            self.cluster.presence().retain_check_ins(has_not_left);
            if let Some(local) = &local {
                local.ring.retain(has_not_left);
            }
        });
    }

    /// Returns the nodes to check in a set, each with the incarnation to close: those that hold leases, and former members.
    fn nodes_to_check(&self, handle: &SetHandle) -> BTreeMap<NodeId, u64> {
        let found = handle.with(|replica| {
            let machine = replica.machine();
            (machine.view().holders(), machine.known_nodes())
        });
        let (holders, known) = found.unwrap_or_default();
        let has_left = |node: &NodeId| {
            self.cluster
                .topology()
                .read(|topology| topology.members().has_left(*node))
        };
        let former = known.into_iter().filter(has_left);
        let former = former.map(|node| (node, Command::ALL_INCARNATIONS));
        holders.into_iter().chain(former).collect()
    }

    /// Returns the sets that this node leads, and that have reached the cluster's feature level.
    fn led_sets(&self) -> impl Iterator<Item = (SetId, &SetHandle)> {
        self.cluster.sets().filter(|(set, handle)| {
            let leads = *set == self.cluster.local()
                || handle.group().is_some_and(|group| group.is_leader());
            leads && !self.cluster.membership().set_level_lags(handle)
        })
    }

    fn report_failed_nodes(&self, reported: &mut ReportedFailures) {
        let failed = self.cluster.monitor().health().failed();
        reported.retain(|(_, node, failure)| failed.get(node) == Some(failure));
        for (set, handle) in self.led_sets().take_while(|_| !failed.is_empty()) {
            let holders = handle.with(|replica| replica.machine().view().holders());
            for (node, holding) in holders.unwrap_or_default() {
                if let Some(&(incarnation, failure)) = failed.get(&node)
                    // A transfer can bring further consumers of a dead node.
                    && (reported.insert((set, node, (incarnation, failure)))
                        || (failure == NodeFailure::Dead && holding <= incarnation))
                {
                    match failure {
                        NodeFailure::Dead => {
                            let name = self.cluster.reports().name_of(node);
                            tracing::info!(%set, %node, name, "requeueing the messages that a dead node held")
                        }
                        NodeFailure::Silent => {
                            let name = self.cluster.reports().name_of(node);
                            tracing::info!(%set, %node, name, "cancelling the exclusive consumers of a silent node")
                        }
                    }
                    handle.push(&Command::NodeFailed {
                        node,
                        incarnation,
                        failure,
                    });
                    handle.kick();
                }
            }
        }
    }

    fn end_departed_leases(&self, departed: &mut DepartedHolders, lease_timeout: Duration) {
        let mut current = Vec::new();
        for (set, handle) in self.led_sets() {
            for (node, incarnation) in self.nodes_to_check(handle) {
                let (gone, restarted) = self.cluster.topology().read(|topology| {
                    let restarted = topology
                        .members()
                        .node(node)
                        .is_some_and(|record| record.incarnation > incarnation);
                    (topology.members().has_left(node), restarted)
                });
                if gone {
                    current.push((set, node));
                    let since = departed.entry((set, node)).or_insert_with(Instant::now);
                    if since.elapsed() < lease_timeout {
                        continue;
                    }
                    let name = self.cluster.reports().name_of(node);
                    tracing::info!(%set, %node, name, "forgetting a removed node, and requeueing any messages that it held");
                } else if restarted {
                    let name = self.cluster.reports().name_of(node);
                    tracing::info!(%set, %node, name, "requeueing the messages that a node held before its restart");
                } else if set.is_local()
                    && self
                        .cluster
                        .monitor()
                        .unreachable_nodes()
                        .get(&node)
                        .is_some_and(|age| *age >= lease_timeout)
                {
                    let name = self.cluster.reports().name_of(node);
                    tracing::info!(%node, name, "requeueing the messages of non-durable queues that an unreachable node held");
                } else {
                    continue;
                }
                // A node that has restarted is not lost, so its auto-delete queues stay.
                if restarted {
                    handle.push(&Command::NodeFailed {
                        node,
                        incarnation,
                        failure: NodeFailure::Dead,
                    });
                } else {
                    handle.push(&Command::CloseNode {
                        node,
                        incarnation,
                        // Presence renewals do not count: the incarnation has ended, or the set is local and has none.
                        returns: u64::MAX,
                    });
                }
                handle.kick();
            }
        }
        departed.retain(|key, _| current.contains(key));
    }
}
