//! Spreads the work that runtime parameters define, such as shovels, over the nodes.
//!
//! The topology's leader assigns each parameter to the active node that runs the fewest. The assignment changes
//! only when that node is drained, removed or unreachable. Below that level, the topology's leader runs everything.
//!
//! A node with assignments checks in with the leader every second, and stops its work after [`CHECK_IN_VALIDITY`] without a response. The
//! leader waits longer than that before it reassigns the work of an unreachable node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::leading::{LeaderRounds, NextRound};
use leveret_base::{Limit, NodeId};
use leveret_topology::{
    MembersCommand, NodeRecord, NodeState, ParameterKey, Runners, Topology, TopologyCommand,
};

use crate::sets::Cluster;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_IN_VALIDITY: Duration = Duration::from_secs(7);
const REASSIGN_AFTER: Duration = Duration::from_secs(10);

/// Limits the size of one command.
const ASSIGNMENTS_PER_COMMAND_MAX: Limit<usize> = Limit::new(256, 1);

/// Whether a node can run work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Availability {
    /// It takes new work.
    Available,
    /// It keeps its work, because it has not been unreachable for long.
    Silent,
    /// Its work moves to other nodes.
    Unavailable,
}

/// Returns new assignments for the parameters whose node is unknown or unavailable. Without an available node, nothing changes.
fn assign(
    current: &[(ParameterKey, Option<NodeId>)],
    nodes: &BTreeMap<NodeId, Availability>,
) -> Runners {
    let available = nodes
        .iter()
        .filter(|(_, state)| **state == Availability::Available);
    let mut counts: BTreeMap<NodeId, usize> = available.map(|(node, _)| (*node, 0)).collect();
    for node in current.iter().filter_map(|(_, node)| *node) {
        counts.entry(node).and_modify(|count| *count += 1);
    }
    let stays = |node: NodeId| {
        nodes
            .get(&node)
            .is_some_and(|state| *state != Availability::Unavailable)
    };
    let unassigned = current.iter().filter(|(_, node)| !node.is_some_and(stays));
    let assigned = unassigned
        .take(ASSIGNMENTS_PER_COMMAND_MAX.get())
        .filter_map(|(key, _)| {
            let (node, count) = counts.iter_mut().min_by_key(|(_, count)| **count)?;
            *count += 1;
            Some((key.clone(), *node))
        });
    Runners(assigned.collect())
}

/// Decides which runtime parameters of one component this node runs.
pub struct RunnerAssignments {
    cluster: Arc<Cluster>,
    component: &'static str,
    /// The time until which no other node takes over this node's assignments.
    valid_until: watch::Sender<Option<Instant>>,
}

impl RunnerAssignments {
    /// Creates the assignments for `component`. The caller must poll [`Self::run`].
    #[must_use]
    pub fn new(cluster: Arc<Cluster>, component: &'static str) -> Self {
        Self {
            cluster,
            component,
            valid_until: watch::Sender::new(None),
        }
    }

    /// Returns whether this node should run a parameter now.
    #[must_use]
    pub fn runs_here(&self, topology: &Topology, parameter: &ParameterKey) -> bool {
        topology.parameter_table().runner_of(parameter) == Some(self.cluster.node())
            && self.is_valid()
    }

    /// Returns a receiver that is notified when this node's assignments become valid.
    #[must_use]
    pub fn confirmations(&self) -> watch::Receiver<Option<Instant>> {
        self.valid_until.subscribe()
    }

    fn is_valid(&self) -> bool {
        self.valid_until
            .borrow()
            .is_some_and(|until| Instant::now() < until)
    }

    /// Confirms this node's assignments, and makes the assignments while it leads the topology. Never completes.
    pub async fn run(&self) {
        tokio::join!(self.confirm_own(), self.assign_as_leader());
    }

    /// Returns each parameter with its node.
    fn current(&self) -> Vec<(ParameterKey, Option<NodeId>)> {
        self.cluster.topology().read(|topology| {
            let keys = topology.parameter_table().parameters_of(self.component);
            keys.map(|(key, _)| (key.clone(), topology.parameter_table().runner_of(key)))
                .collect()
        })
    }

    async fn confirm_own(&self) {
        let cluster = &self.cluster;
        let mut changes = cluster.topology().changes();
        loop {
            let has_work = self
                .current()
                .iter()
                .any(|(_, node)| *node == Some(cluster.node()));
            if !has_work {
                drop(timeout(CHECK_INTERVAL, changes.changed()).await);
                continue;
            }
            if let Some(at) = cluster.check_ins().check_in(REQUEST_TIMEOUT).await {
                let was_valid = self.is_valid();
                // The work may have been reassigned while this node was unreachable.
                if was_valid
                    || matches!(
                        timeout(REQUEST_TIMEOUT, cluster.topology_barrier()).await,
                        Ok(Ok(()))
                    )
                {
                    self.valid_until.send_if_modified(|until| {
                        *until = Some(at + CHECK_IN_VALIDITY);
                        !was_valid
                    });
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn assign_as_leader(&self) {
        let cluster = &self.cluster;
        let (mut rounds, mut next) = (
            LeaderRounds::new(cluster, Duration::ZERO),
            NextRound::OnChange,
        );
        loop {
            rounds.wait_for(next).await;
            let current = self.current();
            if current.is_empty() {
                next = NextRound::OnChange;
                continue;
            }
            // The failure of a runner's node does not change the topology.
            next = NextRound::OnChangeOr(CHECK_INTERVAL);
            let runners = assign(&current, &self.availability());
            if runners.0.is_empty() {
                continue;
            }
            for ((component, vhost, name), node) in &runners.0 {
                tracing::info!(
                    vhost,
                    name,
                    "assigning a {component} to {}",
                    cluster.reports().name_of(*node)
                );
            }
            let command = TopologyCommand::Members(MembersCommand::AssignRunners(runners));
            // The next round repeats an assignment that was not applied.
            drop(timeout(REQUEST_TIMEOUT, cluster.submit_topology_command(&command)).await);
        }
    }

    /// Returns the availability of each node.
    fn availability(&self) -> BTreeMap<NodeId, Availability> {
        let (nodes, health) = (self.cluster.records().0, self.cluster.monitor().health());
        let (unreachable, absent) = (
            health.without_heartbeat(),
            health.absent_for(REASSIGN_AFTER),
        );
        let state = |node: &NodeRecord| match node.state == NodeState::Active
            && !node.is_leaving()
            && !absent.contains(&node.id)
        {
            true if !unreachable.contains(&node.id) && node.incarnation > 0 => {
                Availability::Available
            }
            true => Availability::Silent,
            false => Availability::Unavailable,
        };
        let mut availability: BTreeMap<_, _> =
            nodes.iter().map(|node| (node.id, state(node))).collect();
        // If every node is draining, the reachable ones must take the work.
        if !availability
            .values()
            .any(|state| *state == Availability::Available)
        {
            let reachable = availability
                .iter_mut()
                .filter(|(node, _)| !unreachable.contains(node));
            reachable.for_each(|(_, state)| *state = Availability::Available);
        }
        availability
    }
}

#[cfg(test)]
mod test {
    use super::Availability::{Available, Silent, Unavailable};
    use super::*;

    /// Assigns parameters that run on `current`, where 0 is no node, among nodes 1, 2, …. Returns the new node of each, or 0 if it stays.
    fn moves(current: &[u64], nodes: &[Availability]) -> Vec<u64> {
        let parameter = |(at, node): (usize, &u64)| {
            let key = ("shovel".to_owned(), "/".to_owned(), at.to_string());
            (key, (*node > 0).then_some(NodeId(*node)))
        };
        let current: Vec<_> = current.iter().enumerate().map(parameter).collect();
        let nodes = (1..).map(NodeId).zip(nodes.iter().copied()).collect();
        let assigned = assign(&current, &nodes).0;
        current
            .iter()
            .map(|(key, _)| assigned.get(key).map_or(0, |node| node.0))
            .collect()
    }

    #[test]
    fn new_work_goes_to_the_available_node_with_the_least() {
        assert_eq!(moves(&[0, 0, 0, 0], &[Available; 3]), [1, 2, 3, 1]);
        assert_eq!(
            moves(&[1, 0, 0], &[Available, Silent, Available]),
            [0, 3, 1]
        );
        assert_eq!(moves(&[0], &[Silent]), [0]);
    }

    #[test]
    fn work_moves_only_from_a_node_that_is_unavailable_or_removed() {
        assert_eq!(
            moves(&[1, 1, 1, 2], &[Available, Silent, Available]),
            [0; 4]
        );
        assert_eq!(
            moves(&[1, 2, 9], &[Available, Unavailable, Available]),
            [0, 3, 1]
        );
    }
}
