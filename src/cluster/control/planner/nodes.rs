//! The planner's view of the nodes: their fitness, their disk space, and what the records and the changes so far give to each.

use std::collections::{BTreeMap, BTreeSet};

use super::counts::Counts;
use super::homes::HomeCounts;
use super::{Change, ClusterState, Goal};
use leveret_base::{NodeId, SetId};
use leveret_topology::{MembersCommand, NodeRecord, NodeState, SetRecord, ZoneGoal};

/// The largest number of sets that copy a replica at the same time.
pub(super) const MOVES_MAX: usize = 4;
/// A node whose disk would be fuller than this, in percent, receives a replica only if a set would otherwise have too few.
const DISK_FULL: u64 = 80;

/// A node's fitness to vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fitness {
    Active,
    Draining,
    Lost,
    Access,
    Leaving,
}

/// The state of one run of the planner.
pub(super) struct Planner<'a> {
    pub state: &'a ClusterState,
    /// The nodes that may hold replicas, whatever their health.
    pub storage: Vec<NodeId>,
    /// The changes so far.
    pub changes: Vec<Change>,
    fitness: BTreeMap<NodeId, Fitness>,
    pub replicas: Counts,
    pub leaderships: Counts,
    pub homes: HomeCounts,
    /// The sets that are copying a replica, each with the nodes that receive or give up one.
    moves: BTreeMap<SetId, Vec<NodeId>>,
}

/// Returns `members` with `to` in place of `from`, in ascending order.
pub(super) fn swapped(members: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    let kept = members.iter().copied().filter(|node| *node != from);
    let mut members: Vec<NodeId> = kept.chain([to]).collect();
    members.sort_unstable();
    members
}

impl<'a> Planner<'a> {
    pub fn new(state: &'a ClusterState) -> Self {
        let outage = state.health.is_outage(&state.nodes);
        let storage = state.layout.storage_nodes(&state.nodes);
        let fitness = |node: &NodeRecord| match node.state {
            _ if node.is_leaving() => Fitness::Leaving,
            _ if !storage.contains(&node.id) => Fitness::Access,
            _ if !outage && state.health.lost.contains(&node.id) => Fitness::Lost,
            NodeState::Active => Fitness::Active,
            _ => Fitness::Draining,
        };
        let fitness = state.nodes.iter().map(|node| (node.id, fitness(node)));
        let mut planner = Self {
            state,
            fitness: fitness.collect(),
            storage,
            changes: Vec::new(),
            replicas: Counts::default(),
            leaderships: Counts::default(),
            homes: HomeCounts::default(),
            moves: BTreeMap::new(),
        };
        for set in &state.sets {
            planner.count(set, 1);
        }
        planner
    }

    /// Adds a set to the counts (`by` is 1) or removes it from them (`by` is -1).
    fn count(&mut self, set: &SetRecord, by: isize) {
        for node in &set.members {
            self.replicas.add(*node, set.rank, by);
        }
        self.leaderships.add(set.leader, set.rank, by);
        self.homes.add(set, by);
    }

    /// Adds the change from `old` to `new` to the plan. A new set has no `old` record.
    pub fn put(&mut self, old: Option<&SetRecord>, new: SetRecord, goal: Goal, reason: String) {
        if let Some(old) = old {
            self.count(old, -1);
            self.note_move(&new, &old.members.iter().copied().collect());
        }
        self.count(&new, 1);
        self.changes.push(Change {
            command: MembersCommand::PutSet(new),
            goal,
            reason,
        });
    }

    /// Returns true if the plan already changes this set.
    pub fn is_changed(&self, set: SetId) -> bool {
        let mut commands = self.changes.iter().map(|change| &change.command);
        commands.any(|command| matches!(command, MembersCommand::PutSet(new) if new.id == set))
    }

    /// Counts a move if the record names a node that is not among `voters` yet. A move to an unreachable node copies nothing.
    pub fn note_move(&mut self, set: &SetRecord, voters: &BTreeSet<NodeId>) {
        let joins = |node: &NodeId| !voters.contains(node) && self.is_reachable(*node);
        let mut nodes: Vec<NodeId> = set.members.iter().copied().filter(joins).collect();
        if !nodes.is_empty() && !self.state.empty_sets.contains(&set.id) {
            nodes.extend(voters.iter().filter(|node| !set.members.contains(node)));
            self.moves.insert(set.id, nodes);
        }
    }

    /// Returns true if the limits on concurrent moves let `set` start one that involves `nodes`.
    pub fn may_move(&self, set: SetId, nodes: &[NodeId]) -> bool {
        let others = || self.moves.iter().filter(|(other, _)| **other != set);
        let is_busy = |node: &NodeId| others().any(|(_, busy)| busy.contains(node));
        self.state.empty_sets.contains(&set)
            || (others().count() < MOVES_MAX && !nodes.iter().any(is_busy))
    }

    /// Returns false during an outage, and while a starting node has not stated its zone and role.
    pub fn may_rebalance(&self) -> bool {
        let state = self.state;
        let is_starting =
            |node: &NodeId| state.layout.awaits_profile(*node) && self.is_reachable(*node);
        !state.health.is_outage(&state.nodes) && !self.storage.iter().any(is_starting)
    }

    pub fn fitness(&self, node: NodeId) -> Fitness {
        self.fitness.get(&node).copied().unwrap_or(Fitness::Leaving)
    }

    /// Returns true for a storage node that is neither lost nor forgotten.
    pub fn is_usable(&self, node: NodeId) -> bool {
        matches!(self.fitness(node), Fitness::Active | Fitness::Draining)
    }

    pub fn is_reachable(&self, node: NodeId) -> bool {
        !self.state.health.unreachable.contains(&node)
    }

    pub fn may_lead(&self, node: NodeId) -> bool {
        self.fitness(node) == Fitness::Active && self.is_reachable(node)
    }

    /// Returns the nodes of this fitness that can receive a replica, those with the fewest replicas of this rank first.
    pub fn candidates(&self, fitness: Fitness, rank: usize) -> Vec<NodeId> {
        let fit = |node: &NodeId| {
            self.fitness(*node) == fitness
                && self.is_reachable(*node)
                && !self.state.layout.awaits_profile(*node)
                && !self.state.failed_nodes.contains(node)
        };
        let mut nodes: Vec<NodeId> = self.storage.iter().copied().filter(fit).collect();
        nodes.sort_by_key(|node| self.replicas.of(*node, rank));
        nodes
    }

    pub fn zone_goal<'s>(&self, set: &'s SetRecord) -> ZoneGoal<'s> {
        self.state
            .layout
            .zone_goal(set.id, set.home_zone.as_deref(), &self.storage)
    }

    /// Returns the zone in which a set's leader must be, if a member there can lead. A leader is quickest near its majority.
    pub fn leader_zone<'s>(&self, set: &'s SetRecord) -> Option<&'s str>
    where
        'a: 's,
    {
        let layout = &self.state.layout;
        let home = set
            .home_zone
            .as_deref()
            .filter(|_| self.state.sets_with_home_queues.contains(&set.id));
        let can_lead_in = |zone: &&str| {
            set.members
                .iter()
                .any(|node| layout.zone(*node) == Some(zone) && self.may_lead(*node))
        };
        layout
            .majority_zone(&set.members)
            .or(home)
            .filter(can_lead_in)
    }

    /// Returns the best of `nodes` that can lead a set: one in the right zone, and then one that leads few sets of its rank.
    pub fn best_leader(&self, set: &SetRecord, nodes: &[NodeId]) -> Option<NodeId> {
        let wanted = self.leader_zone(set);
        let fit = nodes.iter().copied().filter(|node| self.may_lead(*node));
        fit.min_by_key(|node| {
            let zone = self.state.layout.zone(*node);
            (
                wanted.is_some() && zone != wanted,
                self.leaderships.of(*node, set.rank),
                zone != set.home_zone.as_deref(),
            )
        })
    }

    /// Returns how full a node's disk is, in percent.
    pub fn disk_used(&self, node: NodeId) -> Option<u64> {
        self.state.load.disk_used.get(&node).copied().map(u64::from)
    }

    /// Returns how full a node's disk would be with a replica of `set`, in percent.
    pub fn disk_used_with(&self, node: NodeId, set: SetId) -> Option<u64> {
        let (load, used) = (&self.state.load, self.disk_used(node)?);
        let bytes = load.set_bytes.get(&set).copied().unwrap_or(0);
        let added = load.disk_free.get(&node).map_or(0, |free| {
            bytes.saturating_mul(100_u64.saturating_sub(used).max(1)) / (*free).max(1)
        });
        Some(used.saturating_add(added))
    }

    /// Returns true if a node has the disk space for a replica of `set`.
    pub fn has_room(&self, node: NodeId, set: SetId) -> bool {
        let Some(after) = self.disk_used_with(node, set) else {
            return true;
        };
        // If every disk is full, as on a shared file system, no node is a better place for a set that takes almost no space.
        let is_full = |node: &NodeId| self.disk_used(*node).is_none_or(|used| used > DISK_FULL);
        after <= DISK_FULL
            || (Some(after) == self.disk_used(node) && self.storage.iter().all(is_full))
    }

    /// Returns a node's name for a reason.
    pub fn name(&self, node: NodeId) -> String {
        let mut records = self.state.nodes.iter();
        let record = records.find(|record| record.id == node && !record.name.is_empty());
        record.map_or_else(|| format!("node {node}"), |record| record.name.clone())
    }
}
