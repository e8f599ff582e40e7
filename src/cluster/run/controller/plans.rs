//! Runs the planner on the topology's leader, submits its changes, and reports each with its reason.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use leveret_base::{NodeId, SetId};
use leveret_topology::{MembersCommand, NodeRecord, SetRecord, TopologyCommand, TopologyReply};

use crate::run::planner::{self, Change, ClusterState, Goal, NodeHealth};
use crate::run::report::GroupStatus;
use crate::run::start::Cluster;

const PLAN_INTERVAL: Duration = Duration::from_millis(500);
/// A set keeps a leader that was chosen for its load for at least this long.
const SET_REST: Duration = Duration::from_secs(300);
/// A node is not relieved again for this long. Load reports are averaged over a minute.
const NODE_REST: Duration = Duration::from_secs(120);
/// A new controller needs this long to learn where the traffic comes from. Equal counts could otherwise take leaders from their clients.
const FIRST_REPORTS: Duration = Duration::from_secs(15);

/// The controller's recent decisions, which damp the next ones. A new leader starts without any.
struct Damping {
    leading_since: Instant,
    /// The time until which each set rests.
    sets: BTreeMap<SetId, Instant>,
    /// The time until which each node rests.
    nodes: BTreeMap<NodeId, Instant>,
}

impl Damping {
    fn new(now: Instant) -> Self {
        Self {
            leading_since: now,
            sets: BTreeMap::new(),
            nodes: BTreeMap::new(),
        }
    }

    fn note(&mut self, set: SetId, goal: Goal, now: Instant) {
        if let Goal::Cpu(_) | Goal::Traffic = goal {
            self.sets.insert(set, now + SET_REST);
        }
        if let Goal::Cpu(node) | Goal::Disk(node) = goal {
            self.nodes.insert(node, now + NODE_REST);
        }
    }

    /// Marks the sets and nodes in `state` that rest at the time `now`.
    fn apply(&mut self, state: &mut ClusterState, now: Instant) {
        self.sets.retain(|_, until| *until > now);
        self.nodes.retain(|_, until| *until > now);
        state.resting_sets = self.sets.keys().copied().collect();
        state.resting_nodes = self.nodes.keys().copied().collect();
        let mut profiles = state.layout.profiles.values();
        if now < self.leading_since + FIRST_REPORTS && profiles.any(|one| one.zone.is_some()) {
            let sets = state.sets.iter().map(|set| set.id);
            let used = sets.filter(|set| !state.empty_sets.contains(set));
            state.resting_sets.extend(used);
        }
    }
}

/// Changes the records as the planner decides, until the node stops.
pub async fn change_records(cluster: Arc<Cluster>) {
    let mut damping = None;
    loop {
        match (cluster.topology_group().is_leader(), &mut damping) {
            (true, Some(damping)) => cluster.apply_plan(damping).await,
            // A new leader has heard from no node yet.
            (true, None) => damping = Some(Damping::new(Instant::now())),
            (false, _) => damping = None,
        }
        tokio::time::sleep(PLAN_INTERVAL).await;
    }
}

impl Cluster {
    /// Returns the number of broker sets that the cluster should have for each active storage node.
    pub(in crate::run) fn sets_per_node(&self) -> usize {
        self.topology.read(|topology| {
            let layout = topology.layout();
            // Below feature level 6, a node knows only its own setting.
            let own = self.options.profile.sets_per_node;
            let own = own.filter(|_| layout.profiles.is_empty());
            own.unwrap_or_else(|| layout.sets_per_node())
        })
    }

    /// Returns the nodes that should vote in the topology, given those that vote now.
    pub(in crate::run) fn wanted_topology_voters(
        &self,
        nodes: &[NodeRecord],
        voters: &BTreeSet<NodeId>,
        health: &NodeHealth,
    ) -> BTreeSet<NodeId> {
        let state = ClusterState {
            nodes: nodes.to_vec(),
            layout: self.topology.read(|topology| topology.layout().clone()),
            health: health.clone(),
            ..ClusterState::default()
        };
        planner::topology_voters(&state, voters)
    }

    fn cluster_state(&self, damping: &mut Damping) -> ClusterState {
        let mut state = self.topology.read(|topology| {
            let sets = topology.sets().map(|set| set.id);
            ClusterState {
                nodes: topology.nodes().cloned().collect(),
                sets: topology.sets().cloned().collect(),
                layout: topology.layout().clone(),
                empty_sets: sets.filter(|set| topology.queues_in(*set) == 0).collect(),
                ..ClusterState::default()
            }
        });
        state.health = self.node_health(&state.nodes);
        state.load = self.planner_input();
        state.sets_per_node = self.sets_per_node();
        damping.apply(&mut state, Instant::now());
        state
    }

    async fn apply_plan(&self, damping: &mut Damping) {
        let state = self.cluster_state(damping);
        // The other nodes are asked for the state of their groups only if there may be something to do.
        let as_recorded = |set: &SetRecord| (set.id, GroupStatus::as_recorded(set));
        let recorded = state.sets.iter().map(as_recorded).collect();
        if state.health.lost.is_empty() && planner::plan(&state, &recorded).is_empty() {
            return;
        }
        let groups = self.group_statuses().await;
        let state = self.cluster_state(damping);
        for change in planner::plan(&state, &groups) {
            if !self.topology_group.is_leader() {
                return;
            }
            // A node's name is unknown once the node is removed.
            let mut decision = self.describe(&change, &state.sets);
            let command = TopologyCommand::Members(change.command);
            match self.submit_topology_command(&command).await {
                Ok(TopologyReply::Failed(_)) | Err(_) => return,
                Ok(TopologyReply::Set(set)) => {
                    damping.note(set, change.goal, Instant::now());
                    decision = format!("set {set} {decision}");
                }
                Ok(_) => {}
            }
            let decision = format!("{decision}, because {}", change.reason);
            tracing::info!("the controller is changing the cluster: {decision}");
            self.record_decision(decision);
        }
    }

    /// Describes a change. For a set, the subject is left out, because a new set has no id yet.
    fn describe(&self, change: &Change, sets: &[SetRecord]) -> String {
        let new = match &change.command {
            MembersCommand::PutSet(new) => new,
            MembersCommand::RemoveNode { node } => {
                return format!("{} holds no replicas and is removed", self.name_of(*node));
            }
            _ => return "the cluster's records change".to_owned(),
        };
        let leader = self.name_of(new.leader);
        let Some(old) = sets.iter().find(|set| set.id == new.id) else {
            let members = self.names_of(&new.members);
            return format!("is created on {members} with leader {leader}");
        };
        let only_in = |one: &SetRecord, other: &SetRecord| {
            let nodes = one.members.iter();
            self.names_of(nodes.filter(|node| !other.members.contains(node)))
        };
        let replicas = match (only_in(old, new).as_str(), only_in(new, old).as_str()) {
            ("", "") => None,
            ("", to) => Some(format!("gets a replica on {to}")),
            (from, "") => Some(format!("gives up its replica on {from}")),
            (from, to) => Some(format!("moves a replica from {from} to {to}")),
        };
        let leadership = (old.leader != new.leader).then(|| {
            let from = self.name_of(old.leader);
            format!("transfers its leadership from {from} to {leader}")
        });
        let parts: Vec<String> = replicas.into_iter().chain(leadership).collect();
        parts.join(" and ")
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_set_and_a_node_rest_after_a_transfer_for_load() {
        let begin = Instant::now();
        let (mut damping, mut state) = (Damping::new(begin), ClusterState::default());
        damping.note(SetId(1), Goal::Cpu(NodeId(2)), begin);
        damping.note(SetId(2), Goal::Counts, begin);
        for (after, sets, nodes) in [(PLAN_INTERVAL, 1, 1), (NODE_REST, 1, 0), (SET_REST, 0, 0)] {
            damping.apply(&mut state, begin + after);
            let resting = (state.resting_sets.len(), state.resting_nodes.len());
            assert_eq!(resting, (sets, nodes));
        }
    }
}
