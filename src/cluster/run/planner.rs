//! Decides which nodes should hold and lead each broker set, and which should vote in the topology.
//!
//! The planner is pure: it takes the records, the state of the Raft groups and the health of the nodes, and returns commands.
//! [`super::controller`] runs it, and [`super::reconcile`] applies the records to the Raft groups.
//!
//! Rules:
//! - A set's record changes only while the set has a leader, because only a leader can change a Raft group.
//! - A set starts no membership change until its last one is complete, unless that one names a lost or forgotten node.
//! - Only a reachable node receives a replica or a leadership.
//! - A lost or draining node keeps its vote while no other node can take it.
//! - While more than a third of the nodes are unreachable, no node counts as lost and nothing is rebalanced.
//! - A forgotten node is removed once it votes in no group.

use std::collections::{BTreeMap, BTreeSet};

use super::report::GroupStatus;
use leveret_base::{NodeId, SetId};
use leveret_topology::{MembersCommand, NodeRecord, NodeState, SetRecord};

/// The largest number of voters in the topology. Further nodes are learners.
pub const TOPOLOGY_VOTERS_MAX: usize = 5;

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

/// Returns the number of voters that a group needs in a cluster of `nodes` nodes, not counting forgotten ones.
#[must_use]
pub fn voters_needed(set: SetId, nodes: usize) -> usize {
    match voters_max(set).min(nodes) {
        // A fourth voter adds no fault tolerance.
        4 => 3,
        count => count,
    }
}

fn voters_max(set: SetId) -> usize {
    match set {
        SetId::TOPOLOGY => TOPOLOGY_VOTERS_MAX,
        _ => SetRecord::REPLICAS,
    }
}

/// Returns the nodes that should vote in the topology, given those that vote now.
pub(super) fn topology_voters(
    nodes: &[NodeRecord],
    voters: &BTreeSet<NodeId>,
    health: &NodeHealth,
) -> BTreeSet<NodeId> {
    let current: Vec<NodeId> = voters.iter().copied().collect();
    let chosen = Planner::new(nodes, &[], health).choose_voters(SetId::TOPOLOGY, &current);
    chosen.into_iter().collect()
}

/// Returns the record changes that are due. `groups` has an entry for each group of which a replica answered.
pub(super) fn plan(
    nodes: &[NodeRecord],
    sets: &[SetRecord],
    groups: &BTreeMap<SetId, GroupStatus>,
    health: &NodeHealth,
    sets_per_node: usize,
) -> Vec<MembersCommand> {
    let mut planner = Planner::new(nodes, sets, health);
    let mut changed = Vec::new();
    let (mut stable, mut changing) = (Vec::new(), false);
    for set in sets {
        let Some(group) = groups.get(&set.id).filter(|group| group.has_leader) else {
            continue;
        };
        match planner.repair(set, group) {
            Some(repaired) => changed.push(repaired),
            None if group.matches(set) => stable.push(set),
            None => changing = true,
        }
    }
    if !health.is_outage(nodes) {
        changed.extend(planner.new_sets(sets.len(), sets_per_node));
        // Replicas move first and one at a time: a node must hold a replica before it can lead.
        let may_move = changed.is_empty() && !changing;
        let moved = may_move.then(|| planner.balance_replicas(&stable));
        changed.extend(moved.flatten().or_else(|| planner.balance_leaders(&stable)));
    }
    let is_needed = |node: NodeId| {
        let mut records = sets.iter().chain(&changed);
        records.any(|set| set.members.contains(&node))
            || groups.values().any(|group| group.voters.contains(&node))
    };
    let removed = nodes.iter().filter(|node| node.is_leaving());
    let removed = removed.filter(|node| !is_needed(node.id));
    let removed: Vec<_> = removed
        .map(|node| MembersCommand::RemoveNode { node: node.id })
        .collect();
    let changed = changed.into_iter().map(MembersCommand::PutSet);
    changed.chain(removed).collect()
}

/// A node's fitness to vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fitness {
    Active,
    Draining,
    Lost,
    Leaving,
}

/// The nodes, and the number of replicas and leaderships that the records give to each.
struct Planner<'a> {
    fitness: BTreeMap<NodeId, Fitness>,
    unreachable: &'a BTreeSet<NodeId>,
    replicas: BTreeMap<NodeId, usize>,
    leaderships: BTreeMap<NodeId, usize>,
}

fn count_of(counts: &BTreeMap<NodeId, usize>, node: NodeId) -> usize {
    counts.get(&node).copied().unwrap_or(0)
}

impl<'a> Planner<'a> {
    fn new(nodes: &[NodeRecord], sets: &[SetRecord], health: &'a NodeHealth) -> Self {
        let outage = health.is_outage(nodes);
        let fitness = |node: &NodeRecord| match node.state {
            _ if node.is_leaving() => Fitness::Leaving,
            _ if !outage && health.lost.contains(&node.id) => Fitness::Lost,
            NodeState::Active => Fitness::Active,
            _ => Fitness::Draining,
        };
        let mut planner = Self {
            fitness: nodes.iter().map(|node| (node.id, fitness(node))).collect(),
            unreachable: &health.unreachable,
            replicas: BTreeMap::new(),
            leaderships: BTreeMap::new(),
        };
        for set in sets {
            planner.count(set, 1);
        }
        planner
    }

    /// Adds a set to the counts (`by` is 1) or removes it from them (`by` is -1).
    fn count(&mut self, set: &SetRecord, by: isize) {
        let add = |counts: &mut BTreeMap<NodeId, usize>, node: NodeId| {
            let count = counts.entry(node).or_default();
            *count = count.saturating_add_signed(by);
        };
        for node in &set.members {
            add(&mut self.replicas, *node);
        }
        add(&mut self.leaderships, set.leader);
    }

    fn has_fitness(&self, node: NodeId, fitness: Fitness) -> bool {
        self.fitness.get(&node) == Some(&fitness)
    }

    /// Returns true if a node is a member that is neither lost nor forgotten.
    fn is_usable(&self, node: NodeId) -> bool {
        self.has_fitness(node, Fitness::Active) || self.has_fitness(node, Fitness::Draining)
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        !self.unreachable.contains(&node)
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.fitness.keys().copied()
    }

    /// Returns the reachable nodes of this fitness, those with the fewest replicas first.
    fn candidates(&self, fitness: Fitness) -> Vec<NodeId> {
        let fit = |node: &NodeId| self.has_fitness(*node, fitness) && self.is_reachable(*node);
        let mut nodes: Vec<NodeId> = self.nodes().filter(fit).collect();
        nodes.sort_by_key(|node| count_of(&self.replicas, *node));
        nodes
    }

    /// Chooses the voters of a group in ascending order. Among equally fit nodes, those early in `current` are kept.
    fn choose_voters(&self, set: SetId, current: &[NodeId]) -> Vec<NodeId> {
        let current_that_are = |fitness| -> Vec<NodeId> {
            let nodes = current.iter().copied();
            nodes
                .filter(|node| self.has_fitness(*node, fitness))
                .collect()
        };
        let staying = self
            .nodes()
            .filter(|node| !self.has_fitness(*node, Fitness::Leaving));
        let needed = voters_needed(set, staying.count());
        let usable = self.nodes().filter(|node| self.is_usable(*node)).count();
        let mut leaving = current_that_are(Fitness::Leaving);
        leaving.retain(|node| self.is_reachable(*node));
        // Nodes in the order of preference, each with the size up to which it may fill the group.
        let preferences = [
            (current_that_are(Fitness::Active), voters_max(set)),
            (self.candidates(Fitness::Active), voters_max(set)),
            (current_that_are(Fitness::Draining), needed),
            (self.candidates(Fitness::Draining), needed),
            (current_that_are(Fitness::Lost), needed),
            // A forgotten node that still runs keeps its vote while its successor is unreachable.
            (leaving, voters_needed(set, usable)),
        ];
        let mut chosen = BTreeSet::new();
        for (nodes, size) in preferences {
            for node in nodes {
                if chosen.len() < size {
                    chosen.insert(node);
                }
            }
        }
        chosen.into_iter().collect()
    }

    /// Returns the active, reachable member that leads the fewest sets.
    fn best_leader(&self, members: &[NodeId]) -> Option<NodeId> {
        let members = members.iter().copied();
        let fit = members
            .filter(|node| self.has_fitness(*node, Fitness::Active) && self.is_reachable(*node));
        fit.min_by_key(|node| count_of(&self.leaderships, *node))
    }

    /// Returns a new record for a set that has a leader, if its members or its preferred leader must change.
    fn repair(&mut self, set: &SetRecord, group: &GroupStatus) -> Option<SetRecord> {
        if !group.matches(set) && set.members.iter().all(|node| self.is_usable(*node)) {
            return None;
        }
        // An unusable node that never became a voter is dropped, and the voter that it was to replace may stay.
        let counts = |node: &NodeId| self.is_usable(*node) || group.voters.contains(node);
        let current = set.members.iter().copied().filter(counts);
        let current: Vec<NodeId> = current.chain(group.voters.iter().copied()).collect();
        let members = self.choose_voters(set.id, &current);
        let kept = Some(set.leader).filter(|leader| members.contains(leader));
        let leader = kept
            .filter(|leader| self.has_fitness(*leader, Fitness::Active))
            .or_else(|| self.best_leader(&members))
            .or(kept)
            .or_else(|| members.first().copied())?;
        let repaired = SetRecord {
            members,
            leader,
            ..set.clone()
        };
        self.count(set, -1);
        self.count(&repaired, 1);
        (repaired != *set).then_some(repaired)
    }

    /// Returns the sets that are missing when there are `existing` ones. The topology gives each its id.
    fn new_sets(&mut self, existing: usize, sets_per_node: usize) -> Vec<SetRecord> {
        let wanted = self.candidates(Fitness::Active).len() * sets_per_node;
        let mut sets = Vec::new();
        for _ in existing..wanted.min(SetRecord::COUNT_MAX) {
            // Every broker set has the same size, so any id but the topology's serves here.
            let members = self.choose_voters(SetId(1), &[]);
            let Some(leader) = self.best_leader(&members) else {
                break;
            };
            let set = SetRecord {
                id: SetId::TOPOLOGY,
                members,
                leader,
                generation: 0,
            };
            self.count(&set, 1);
            sets.push(set);
        }
        sets
    }

    /// Moves one replica from the node with the most to a node with at least two fewer.
    fn balance_replicas(&self, sets: &[&SetRecord]) -> Option<SetRecord> {
        let nodes = self.candidates(Fitness::Active);
        let (fewest, most) = (*nodes.first()?, *nodes.last()?);
        if count_of(&self.replicas, most) < count_of(&self.replicas, fewest) + 2 {
            return None;
        }
        let movable = sets.iter().filter(|set| {
            let healthy = set.members.iter().all(|node| self.is_reachable(*node));
            healthy && set.members.contains(&most) && !set.members.contains(&fewest)
        });
        // A follower's replica is moved in preference to a leader's.
        let set = *movable.min_by_key(|set| set.leader == most)?;
        let kept = set.members.iter().copied().filter(|node| *node != most);
        let mut members: Vec<NodeId> = kept.chain([fewest]).collect();
        members.sort_unstable();
        let leader = match set.leader == most {
            true => fewest,
            false => set.leader,
        };
        Some(SetRecord {
            members,
            leader,
            ..set.clone()
        })
    }

    /// Moves one leadership to a member that leads at least two sets fewer than the present leader.
    fn balance_leaders(&self, sets: &[&SetRecord]) -> Option<SetRecord> {
        let leads = |node: NodeId| count_of(&self.leaderships, node);
        sets.iter().find_map(|set| {
            let leader = self.best_leader(&set.members)?;
            (leads(set.leader) > leads(leader) + 1).then(|| SetRecord {
                leader,
                ..(*set).clone()
            })
        })
    }
}

#[cfg(test)]
mod test;
