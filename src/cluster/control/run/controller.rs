//! The controller ends the leases of unreachable nodes, and changes the records as [`crate::run::planner`] decides.
//!
//! Its tasks run on every node but act only on the topology's leader, so there is one controller at a time. Its changes are ordinary
//! commands, so a leader change loses nothing. [`crate::run::reconcile`] applies the records to the Raft groups.

mod damping;
pub(crate) mod departed;
mod plans;
pub(crate) mod surplus_sets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::run::options::FailureTimeouts;
use leveret_base::{NodeId, SetId};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{MembersCommand, NodeRecord, SetRecord, TopologyCommand};

pub use self::plans::change_records;
use crate::run::sets::Cluster;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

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

/// The controller's observations since it last started to lead or was interrupted.
#[derive(Default)]
struct Observations {
    /// The time at which each node was last heard from, or first missed.
    last_heard: BTreeMap<NodeId, Instant>,
    /// The last time at which more than a third of the nodes were unreachable.
    outage: Option<Instant>,
    /// Incarnations that were closed in the topology, and whether their leases were to end.
    closed: BTreeSet<(NodeId, u64, bool)>,
    /// Incarnations that are being closed in the sets.
    closing: BTreeMap<(NodeId, u64, SetId), Closing>,
    last_check: Option<Instant>,
}

impl Observations {
    /// Returns true if the observations are still valid. A controller that was paused, or lost its quorum, starts afresh.
    fn begin_check(&mut self, now: Instant, majority: Option<Duration>) -> bool {
        let before = self.last_check.replace(now);
        let awake = before.is_none_or(|before| now - before <= CHECK_INTERVAL * 2);
        let has_quorum = majority.is_some_and(|silence| silence <= CHECK_INTERVAL);
        if !(awake && has_quorum) {
            self.last_heard.clear();
            self.closed.clear();
            self.closing.clear();
        }
        awake && has_quorum
    }

    fn silence(&self, node: NodeId, now: Instant) -> Duration {
        let last_heard = self.last_heard.get(&node);
        last_heard.map_or(Duration::ZERO, |at| now.saturating_duration_since(*at))
    }

    fn unreachable_for(&self, limit: Duration, now: Instant) -> BTreeSet<NodeId> {
        let nodes = self.last_heard.keys().copied();
        nodes.filter(|id| self.silence(*id, now) >= limit).collect()
    }

    /// Returns the nodes to replace. After an outage each node gets the full time again, as nodes return one by one.
    fn lost(&self, replace_after: Duration, now: Instant) -> BTreeSet<NodeId> {
        match self.outage.is_some_and(|at| now - at < replace_after) {
            true => BTreeSet::new(),
            false => self.unreachable_for(replace_after, now),
        }
    }
}

/// Tracks unreachable nodes and ends their leases, until the node stops.
pub async fn watch_nodes(controller: Arc<Controller>, timeouts: FailureTimeouts) {
    let cluster = &controller.cluster;
    let mut observations = Observations::default();
    let set_replied = Arc::new(Notify::new());
    loop {
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = set_replied.notified() => {}
        }
        let group = cluster.topology_group();
        if !group.is_leader() {
            observations = Observations::default();
        } else if observations.begin_check(Instant::now(), group.last_contact().majority) {
            controller
                .check_nodes(timeouts, &mut observations, &set_replied)
                .await;
        }
        cluster.set_lost_nodes(observations.lost(timeouts.replicas, Instant::now()));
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
        observations: &mut Observations,
        set_replied: &Arc<Notify>,
    ) {
        let (nodes, sets) = self.cluster.records();
        let now = Instant::now();
        let ages = self.cluster.topology_group().last_contact().members;
        for node in &nodes {
            let age = ages.get(&node.id).copied().flatten();
            let at = match node.id == self.cluster.pipe().node {
                true => Some(now),
                false => age.and_then(|age| now.checked_sub(age)),
            };
            let at = at.max(self.cluster.presence().last_check_in(node.id));
            let known = observations.last_heard.entry(node.id).or_insert(now);
            *known = at.unwrap_or(*known).max(*known);
        }
        if self.cluster.node_health(&nodes).is_outage(&nodes) {
            observations.outage = Some(now);
        }
        self.remove_excluded(&nodes).await;
        let expired = observations.unreachable_for(timeouts.leases, now);
        let mut failed = self.cluster.failed_nodes();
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
            if observations
                .closed
                .insert((node.id, node.incarnation, is_lost))
            {
                self.close_in_topology(node, is_lost).await;
            } else if is_lost {
                self.close_in_sets(node, &sets, observations, set_replied)
                    .await;
            }
        }
        observations.closed.retain(|(id, ..)| has_failed(id));
        observations
            .closing
            .retain(|(id, ..), _| expired.contains(id));
    }

    /// Begins the removal of the nodes that a [recovery](crate::run::set_recovery) has declared lost.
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
    /// The command carries the number of times that the node has renewed its presence in the set ([`crate::run::sets::presence`]). If the
    /// node has renewed it since, the set changes nothing and replies with the new number. The controller then waits until that renewal has
    /// expired and tries again.
    async fn close_in_sets(
        &self,
        record: &NodeRecord,
        sets: &[SetRecord],
        observations: &mut Observations,
        set_replied: &Arc<Notify>,
    ) {
        let (node, incarnation) = (record.id, record.incarnation);
        for set in sets.iter().map(|set| set.id) {
            let Some(handle) = self.cluster.set(set) else {
                continue;
            };
            let key = (node, incarnation, set);
            let now = Instant::now();
            let progress = match observations.closing.remove(&key) {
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
                    observations.closing.insert(key, waiting);
                    continue;
                }
            };
            let leaderless = handle.group().is_some_and(|group| group.leader().is_none());
            if leaderless || self.cluster.set_level_lags(handle) {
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
            observations.closing.insert(key, Closing::Pending(reply));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn controller_resets_its_observations_after_a_pause_or_quorum_loss() {
        let begin = Instant::now();
        let fresh = Some(Duration::from_millis(100));
        let mut observations = Observations::default();
        assert!(observations.begin_check(begin, fresh));
        observations.last_heard.insert(NodeId(2), begin);
        assert!(observations.begin_check(begin + CHECK_INTERVAL, fresh));
        assert_eq!(
            observations.silence(NodeId(2), begin + CHECK_INTERVAL),
            CHECK_INTERVAL
        );
        let after_pause = begin + CHECK_INTERVAL * 5;
        assert!(!observations.begin_check(after_pause, fresh));
        assert_eq!(observations.silence(NodeId(2), after_pause), Duration::ZERO);
        assert!(observations.begin_check(begin + CHECK_INTERVAL * 6, fresh));
        observations.last_heard.insert(NodeId(2), begin);
        let cut_off = Some(CHECK_INTERVAL * 2);
        assert!(!observations.begin_check(begin + CHECK_INTERVAL * 7, cut_off));
        assert!(observations.last_heard.is_empty());
        assert!(!observations.begin_check(begin + CHECK_INTERVAL * 8, None));
    }

    #[test]
    fn after_an_outage_a_node_has_the_full_time_to_return() {
        let (begin, limit) = (Instant::now(), Duration::from_secs(10));
        let mut observations = Observations::default();
        observations.last_heard.insert(NodeId(2), begin);
        let lost = BTreeSet::from([NodeId(2)]);
        assert_eq!(observations.lost(limit, begin + limit), lost);
        observations.outage = Some(begin + limit * 5);
        assert!(
            observations
                .lost(limit, begin + limit * 5 + CHECK_INTERVAL)
                .is_empty()
        );
        assert_eq!(observations.lost(limit, begin + limit * 6), lost);
    }
}
