//! Decides which nodes should hold and lead each broker set, and which should vote in the topology.
//!
//! The planner is pure: it takes the records, the state of the Raft groups and the health and load of the nodes, and returns commands
//! with their reasons. [`crate::controller`] runs it, and [`crate::reconcile`] applies the records to the Raft groups.
//!
//! Its goals in order are the [`homes`] and ranks of the sets, a majority, the number of replicas ([`voters`]), zones and disk space
//! ([`replica_moves`]), the leader's zone and load ([`leaders`]), and equal [`counts`] within each rank.
//! No step undoes an earlier goal, so constant input leads to a state in which nothing changes.
//!
//! Rules:
//! - A set's members and leader change only while the set has a leader, because only a leader can change a Raft group.
//! - A set starts no membership change until its last one is complete, unless that one has stalled or names an unfit node.
//! - Only a reachable storage node receives a replica or a leadership.
//! - A lost or draining node keeps its vote while no other node can take it.
//! - While more than a third of the nodes are unreachable, no node counts as lost and nothing is rebalanced.
//! - A forgotten node is removed once it votes in no group.

mod counts;
mod homes;
mod leaders;
mod nodes;
mod replica_moves;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::nodes::Planner;
use crate::load::PlannerInput;
use leveret_base::{NodeId, SetId};
use leveret_topology::{Layout, MembersCommand, NodeRecord, SetRecord};

/// The nodes that the topology's leader does not hear from.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeHealth {
    /// Nodes that currently do not respond.
    pub unreachable: BTreeSet<NodeId>,
    /// The nodes that have been unreachable for `leveret.cluster.replace_after`.
    pub lost: BTreeSet<NodeId>,
}

impl NodeHealth {
    /// Returns true if more than a third of the nodes are unreachable. Forgotten nodes are not counted.
    pub fn is_outage(&self, nodes: &[NodeRecord]) -> bool {
        let members = || nodes.iter().filter(|node| !node.is_leaving());
        let unreachable = members().filter(|node| self.unreachable.contains(&node.id));
        unreachable.count() * 3 > members().count()
    }
}

/// Everything that the planner knows, apart from the state of the Raft groups.
#[derive(Debug, Default)]
pub(super) struct ClusterState {
    pub nodes: Vec<NodeRecord>,
    pub sets: Vec<SetRecord>,
    pub layout: Layout,
    pub health: NodeHealth,
    pub load: PlannerInput,
    /// The number of broker sets for each active storage node.
    pub sets_per_node: usize,
    /// The sets that hold queues of their own home zone.
    pub sets_with_home_queues: BTreeSet<SetId>,
    /// The sets without queues. Their replicas cost little to move, so the limits on concurrent moves do not apply.
    pub empty_sets: BTreeSet<SetId>,
    /// The sets whose leader stays where it is, unless it fails or is drained.
    pub resting_sets: BTreeSet<SetId>,
    /// The nodes that were relieved so recently that their load reports do not show the effect yet.
    pub resting_nodes: BTreeSet<NodeId>,
    /// The sets whose new member has failed to catch up, each with the time that it had.
    pub stalled_sets: BTreeMap<SetId, Duration>,
    /// The nodes that recently failed to catch up. They receive no replicas.
    pub failed_nodes: BTreeSet<NodeId>,
}

/// The goal that a change serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// The right number of sets and replicas, on nodes that are fit to hold them.
    Membership,
    /// The end of a move to this node, which has failed to catch up.
    Withdrawal(NodeId),
    Zones,
    /// Disk space on this node.
    Disk(NodeId),
    /// Less CPU load on this node.
    Cpu(NodeId),
    /// A leader near the set's clients.
    Traffic,
    Counts,
}

/// A change to the records.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Change {
    pub command: MembersCommand,
    pub goal: Goal,
    /// The reason and its figures, as a clause for operators.
    pub reason: String,
}

/// Returns the nodes that should vote in the topology, given those that vote now.
pub(super) fn topology_voters(state: &ClusterState, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let planner = Planner::new(state);
    let current: Vec<NodeId> = voters.iter().copied().collect();
    let topology = SetRecord {
        id: SetId::TOPOLOGY,
        home_zone: state.layout.zones.main_zone.clone(),
        ..SetRecord::default()
    };
    let mut chosen = planner.choose_voters(&topology, &current);
    if planner.may_rebalance() && chosen.iter().all(|node| planner.is_reachable(*node)) {
        while let Some((from, to)) = planner.swap_for_zones(&topology, &chosen, |_, _| true) {
            chosen = nodes::swapped(&chosen, from, to);
        }
    }
    chosen.into_iter().collect()
}

/// Returns the record changes that are due. `groups` has an entry for each group of which a replica answered.
pub(super) fn plan(state: &ClusterState, groups: &BTreeMap<SetId, GroupStatus>) -> Vec<Change> {
    let mut planner = Planner::new(state);
    // The other goals depend on the homes and ranks, which take no time to change.
    if planner.may_rebalance() && (planner.correct_homes() || planner.correct_ranks()) {
        return planner.changes;
    }
    let led = state.sets.iter().filter_map(|set| {
        let group = groups.get(&set.id).filter(|group| group.has_leader)?;
        Some((set, group))
    });
    let led: Vec<(&SetRecord, &GroupStatus)> = led.collect();
    for (set, group) in &led {
        planner.note_move(set, &group.voters);
    }
    let mut stable = Vec::new();
    for (set, group) in led {
        if !planner.withdraw_stalled_move(set, group)
            && !planner.repair(set, group)
            && group.matches(set)
        {
            stable.push(set);
        }
    }
    if planner.may_rebalance() {
        planner.add_missing_sets();
        planner.move_replicas(&stable);
        // Replicas move first: a node must hold a replica before it can lead.
        if planner.changes.is_empty() {
            planner.move_leaders(&stable);
        }
    }
    let is_needed = |node: NodeId| {
        state.sets.iter().any(|set| set.members.contains(&node))
            || planner.replicas.total(node) > 0
            || groups.values().any(|group| group.voters.contains(&node))
    };
    let removed = state.nodes.iter().filter(|node| node.is_leaving());
    let removed = removed.filter(|node| !is_needed(node.id));
    let removed: Vec<Change> = removed
        .map(|node| Change {
            command: MembersCommand::RemoveNode { node: node.id },
            goal: Goal::Membership,
            reason: "it was forgotten".to_owned(),
        })
        .collect();
    planner.changes.into_iter().chain(removed).collect()
}

#[cfg(test)]
mod convergence_test;
#[cfg(test)]
mod homes_test;
#[cfg(test)]
mod layout_test;
#[cfg(test)]
mod test;

/// The members of a Raft group as its leader reports them. Without a leader, all that any of its replicas reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupStatus {
    pub has_leader: bool,
    /// True if no membership change is under way.
    pub committed: bool,
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
}

impl GroupStatus {
    /// Returns the status of a healthy group that matches its record.
    pub fn as_recorded(set: &SetRecord) -> Self {
        Self {
            has_leader: true,
            committed: true,
            voters: set.members.iter().copied().collect(),
            learners: BTreeSet::new(),
        }
    }

    /// Returns true if the group has completed the change to the members of its record.
    pub fn matches(&self, set: &SetRecord) -> bool {
        self.committed && self.voters.iter().eq(&set.members)
    }
}
