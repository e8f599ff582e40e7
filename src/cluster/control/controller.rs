//! The controller ends the leases of unreachable nodes, and changes the records as [`crate::planner`] decides.
//!
//! Its tasks run on every node but act only on the topology's leader, so there is one controller at a time. Its changes are ordinary
//! commands, so a leader change loses nothing. [`crate::reconcile`] applies the records to the Raft groups.

mod damping;
pub(crate) mod departed;
mod plans;
pub(crate) mod surplus_sets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::health::OBSERVATION_INTERVAL;
use crate::options::FailureTimeouts;
use leveret_base::{NodeId, SetId};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{MembersCommand, NodeRecord, SetRecord, TopologyCommand};

pub use self::plans::change_records;
use crate::sets::Cluster;

/// The progress of ending an unreachable node's leases in one broker set.
enum Closing {
    /// The command was sent, and its reply is pending.
    Pending(JoinHandle<Option<Option<Reply>>>),
    /// The node has renewed its presence in the set `returns` times, and may rely on the last renewal until `until`.
    Renewed {
        returns: u64,
        until: Instant,
    },
    Done,
}

/// The controller's actions on failed nodes since it last started to lead or was interrupted.
#[derive(Default)]
struct ClosedNodes {
    /// Incarnations that were closed in the topology, and whether their leases were to end.
    closed: BTreeSet<(NodeId, u64, bool)>,
    /// Incarnations that are being closed in the sets.
    closing: BTreeMap<(NodeId, u64, SetId), Closing>,
}

/// Tracks unreachable nodes and ends their leases, until the node stops.
pub async fn watch_nodes(controller: Arc<Controller>, timeouts: FailureTimeouts) {
    let cluster = &controller.cluster;
    let mut done = ClosedNodes::default();
    let set_replied = Arc::new(Notify::new());
    loop {
        tokio::select! {
            () = tokio::time::sleep(OBSERVATION_INTERVAL) => {}
            () = set_replied.notified() => {}
        }
        match cluster.monitor().observe_absences() {
            true => {
                controller
                    .check_nodes(timeouts, &mut done, &set_replied)
                    .await
            }
            false => done = ClosedNodes::default(),
        }
    }
}

/// Changes the records of nodes and broker sets while this node leads the topology, and ends the leases of departed nodes.
pub(crate) struct Controller {
    cluster: Arc<Cluster>,
}

impl Controller {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
        }
    }

    async fn check_nodes(
        &self,
        timeouts: FailureTimeouts,
        done: &mut ClosedNodes,
        set_replied: &Arc<Notify>,
    ) {
        let (nodes, sets) = self.cluster.records();

        self.remove_excluded(&nodes).await;
        let health = self.cluster.monitor().health();
        let (expired, mut failed) = (health.absent_for(timeouts.leases), health.failed());
        // A node may have restarted since its record was read.
        failed.retain(|id, (incarnation, _)| {
            nodes
                .iter()
                .any(|node| (node.id, node.incarnation) == (*id, *incarnation))
        });
        let has_failed = |id: &NodeId| expired.contains(id) || failed.contains_key(id);
        for node in nodes
            .iter()
            .filter(|node| node.incarnation > 0 && has_failed(&node.id))
        {
            let is_lost = expired.contains(&node.id);
            if done.closed.insert((node.id, node.incarnation, is_lost)) {
                self.close_in_topology(node, is_lost).await;
            } else if is_lost {
                self.close_in_sets(node, &sets, done, set_replied).await;
            }
        }
        done.closed.retain(|(id, ..)| has_failed(id));
        done.closing.retain(|(id, ..), _| expired.contains(id));
    }

    /// Begins the removal of the nodes that a [recovery](crate::set_recovery) has declared lost.
    async fn remove_excluded(&self, nodes: &[NodeRecord]) {
        let excluded = self.cluster.options().links.excluded_nodes();
        for record in nodes
            .iter()
            .filter(|node| excluded.contains(&node.id) && !node.is_leaving())
        {
            let leave = MembersCommand::SetState {
                node: record.id,
                state: leveret_topology::NodeState::Leaving,
            };
            drop(
                self.cluster
                    .submit_topology_command(&TopologyCommand::Members(leave))
                    .await,
            );
        }
    }

    /// Deletes a failed node's exclusive and non-durable queues, and releases its MQTT sessions.
    async fn close_in_topology(&self, record: &NodeRecord, is_lost: bool) {
        let (node, incarnation) = (record.id, record.incarnation);
        let step = if is_lost {
            "ending its leases"
        } else {
            "deleting its exclusive and non-durable queues"
        };
        tracing::info!(%node, incarnation, name = record.name, "a node is unreachable; {step}");
        let close = TopologyCommand::Members(MembersCommand::CloseNode { node, incarnation });
        // This fails only when the node stops.
        drop(self.cluster.submit_topology_command(&close).await);
    }

    /// Ends the leases of an unreachable node in each broker set that has a leader.
    ///
    /// The command carries the number of times that the node has renewed its presence in the set ([`crate::sets::presence`]). If the
    /// node has renewed it since, the set changes nothing and replies with the new number. The controller then waits until that renewal has
    /// expired and tries again.
    async fn close_in_sets(
        &self,
        record: &NodeRecord,
        sets: &[SetRecord],
        done: &mut ClosedNodes,
        set_replied: &Arc<Notify>,
    ) {
        let (node, incarnation) = (record.id, record.incarnation);
        for set in sets.iter().map(|set| set.id) {
            let Some(handle) = self.cluster.set(set) else {
                continue;
            };
            let key = (node, incarnation, set);
            let now = Instant::now();
            let progress = match done.closing.remove(&key) {
                Some(Closing::Pending(reply)) if reply.is_finished() => match reply.await {
                    Ok(Some(Some(Reply::Returned(returns)))) => Some(Closing::Renewed {
                        returns,
                        until: now + self.cluster.presence().validity(),
                    }),
                    Ok(Some(Some(_))) => Some(Closing::Done),
                    // The outcome is unknown, so the command is sent again.
                    _ => None,
                },
                progress => progress,
            };
            let returns = match progress {
                None => 0,
                Some(Closing::Renewed { returns, until }) if until <= now => returns,
                Some(waiting) => {
                    done.closing.insert(key, waiting);
                    continue;
                }
            };
            let leaderless = handle.group().is_some_and(|group| group.leader().is_none());
            if leaderless || self.cluster.membership().set_level_lags(handle) {
                continue;
            }
            let pending = handle.send_request(&Command::CloseNode {
                node,
                incarnation,
                returns,
            });
            let set_replied = Arc::clone(set_replied);
            let reply = self
                .cluster
                .supervisor()
                .spawn_cancellable("close node", async move {
                    let reply = pending.reply_without_retry().await.ok();
                    set_replied.notify_one();
                    reply
                });
            done.closing.insert(key, Closing::Pending(reply));
        }
    }
}
