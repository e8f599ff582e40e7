//! Gives each group the right number of voters on nodes that are fit to vote, and creates missing sets.

use std::cmp::Reverse;

use super::Goal;
use super::nodes::{Fitness, Planner};
use crate::planner::GroupStatus;
use leveret_base::{NodeId, SetId};
use leveret_topology::{SetRecord, without_even_voter};

/// Stands for a set that does not exist yet. It has the size of a broker set, and no load reports.
const NEW_SET: SetId = SetId(u32::MAX);

impl Planner<'_> {
    /// Chooses the voters of a group in ascending order. Among equally fit nodes, those early in `current` are kept.
    pub fn choose_voters(&self, record: &SetRecord, current: &[NodeId]) -> Vec<NodeId> {
        let (set, rank) = (record.id, record.rank);
        let current_that_are = |fitness| -> Vec<NodeId> {
            let nodes = current.iter().copied();
            nodes
                .filter(|node| self.fitness(*node) == fitness)
                .collect()
        };
        let layout = &self.state.layout;
        // A node that is just joining may turn out to be an access node, so it does not change the group's size yet.
        let mut known = self.storage.clone();
        known.retain(|node| !layout.awaits_profile(*node) || current.contains(node));
        let wanted = layout.voters_wanted(set, &known);
        let (needed, goal) = (without_even_voter(wanted), self.zone_goal(record));
        let usable = self.storage.iter().filter(|node| self.is_usable(**node));
        let mut departing = [Fitness::Access, Fitness::Leaving]
            .map(current_that_are)
            .concat();
        departing.retain(|node| self.is_reachable(*node));
        // Nodes in the order of preference, each with the size up to which it may fill the group.
        let preferences: [(&dyn Fn() -> Vec<NodeId>, usize); 6] = [
            (&|| current_that_are(Fitness::Active), wanted),
            (&|| self.candidates(Fitness::Active, rank), wanted),
            (&|| current_that_are(Fitness::Draining), needed),
            (&|| self.candidates(Fitness::Draining, rank), needed),
            (&|| current_that_are(Fitness::Lost), needed),
            // An access node or a forgotten node that still runs keeps its vote while its successor is unreachable.
            (
                &|| departing.clone(),
                needed.min(without_even_voter(usable.count())),
            ),
        ];
        let mut chosen: Vec<NodeId> = Vec::new();
        for (nodes, size) in preferences {
            while chosen.len() < size {
                let drawbacks = |node: &NodeId| {
                    let is_copied = set != SetId::TOPOLOGY && !current.contains(node);
                    (
                        !self.is_reachable(*node),
                        is_copied && !self.has_room(*node, set),
                        layout.misplaced_voters(goal, &[&chosen[..], &[*node]].concat(), wanted),
                        is_copied && set != NEW_SET && !self.may_move(set, &[*node]),
                    )
                };
                let others = nodes().into_iter().filter(|node| !chosen.contains(node));
                let Some(best) = others.min_by_key(drawbacks) else {
                    break;
                };
                chosen.push(best);
            }
        }
        chosen.sort_unstable();
        chosen
    }

    /// Returns the members after one step from `voters` towards `chosen`. A step adds, removes or replaces one member.
    /// It continues the step that the record of `set` has begun, if that is still useful.
    fn next_members(&self, set: &SetRecord, voters: &[NodeId], chosen: &[NodeId]) -> Vec<NodeId> {
        let layout = &self.state.layout;
        let in_same_zone = |members: &[NodeId], node: NodeId| {
            let zones = members.iter().filter_map(|member| layout.zone(*member));
            zones
                .filter(|zone| Some(*zone) == layout.zone(node))
                .count()
        };
        let surplus = voters.iter().filter(|node| !chosen.contains(node));
        let removed = surplus.min_by_key(|node| {
            (
                set.members.contains(node),
                self.is_reachable(**node),
                Reverse(in_same_zone(voters, **node)),
            )
        });
        let mut next = voters.to_vec();
        next.retain(|node| Some(node) != removed);
        // A set grows from one member to three in one step, because with two it would stop if either failed.
        let size = (next.len() + 1).max(SetRecord::REPLICAS).min(chosen.len());
        while next.len() < size {
            let missing = chosen.iter().copied().filter(|node| !next.contains(node));
            let added = missing
                .min_by_key(|node| (!set.members.contains(node), in_same_zone(&next, *node)));
            let Some(added) = added else { break };
            next.push(added);
        }
        next.sort_unstable();
        next
    }

    /// Returns a set to the members that vote now, if its new member has failed to catch up. Returns true if it does so.
    pub fn withdraw_stalled_move(&mut self, set: &SetRecord, group: &GroupStatus) -> bool {
        let joining = set.members.iter().find(|node| !group.voters.contains(node));
        let (Some(node), Some(time)) = (joining, self.state.stalled_sets.get(&set.id)) else {
            return false;
        };
        let members: Vec<NodeId> = group.voters.iter().copied().collect();
        let kept = Some(set.leader).filter(|leader| members.contains(leader));
        let leader = kept.or_else(|| self.best_leader(set, &members));
        let Some(leader) = leader.filter(|_| group.committed && self.may_rebalance()) else {
            return false;
        };
        let (name, seconds) = (self.name(*node), time.as_secs());
        let reason = format!("{name} is still behind after {seconds} s");
        let withdrawn = SetRecord {
            members,
            leader,
            ..set.clone()
        };
        self.put(Some(set), withdrawn, Goal::Withdrawal(*node), reason);
        true
    }

    /// Changes the members or the preferred leader of a set that has a leader, if necessary. Returns true if the set needs a change,
    /// even one that must wait for other moves.
    pub fn repair(&mut self, set: &SetRecord, group: &GroupStatus) -> bool {
        if !group.matches(set) && set.members.iter().all(|node| self.is_usable(*node)) {
            return false;
        }
        // An unusable node that never became a voter is dropped, and the voter that it was to replace may stay.
        let counts = |node: &NodeId| self.is_usable(*node) || group.voters.contains(node);
        let mut current: Vec<NodeId> = set.members.iter().copied().filter(counts).collect();
        current.sort_by_key(|node| (*node != set.leader, self.replicas.of(*node, set.rank)));
        current.extend(&group.voters);
        let chosen = self.choose_voters(set, &current);
        if chosen.is_empty() {
            return false;
        }
        // During joint consensus, the group reports its old and its new voters together.
        let mut voters: Vec<NodeId> = group.voters.iter().copied().collect();
        voters.retain(|node| group.committed || set.members.contains(node));
        let mut members = self.next_members(set, &voters, &chosen);
        let mut added = members.clone();
        added.retain(|node| !set.members.contains(node) && !voters.contains(node));
        let must_wait = !added.is_empty() && !self.may_move(set.id, &added);
        if must_wait {
            members.clone_from(&set.members);
        }
        let kept = Some(set.leader).filter(|leader| members.contains(leader));
        let leader = kept
            .filter(|leader| self.fitness(*leader) == Fitness::Active)
            .or_else(|| self.best_leader(set, &members))
            .or(kept)
            .unwrap_or(members[0]);
        let repaired = SetRecord {
            members,
            leader,
            ..set.clone()
        };
        if repaired == *set {
            return must_wait;
        }
        let reason = self.repair_reason(set, &repaired, chosen.len());
        self.put(Some(set), repaired, Goal::Membership, reason);
        true
    }

    fn repair_reason(&self, old: &SetRecord, new: &SetRecord, size: usize) -> String {
        let removed = old.members.iter().find(|node| !new.members.contains(node));
        let replaced_leader = (old.members == new.members).then_some(&old.leader);
        let unfit = removed.or(replaced_leader).and_then(|node| {
            let state = match self.fitness(*node) {
                Fitness::Active => return None,
                Fitness::Draining => "is draining",
                Fitness::Lost => "has been unreachable for longer than replace_after",
                Fitness::Access => "is an access node",
                Fitness::Leaving => "was forgotten",
            };
            Some(format!("{} {state}", self.name(*node)))
        });
        let had = old.members.len();
        unfit.unwrap_or_else(|| format!("it should have {size} replicas and had {had}"))
    }

    /// Creates the sets that are missing. The topology gives each its id.
    pub fn add_missing_sets(&mut self) {
        let nodes = self.candidates(Fitness::Active, 0).len();
        let per_node = self.state.sets_per_node;
        let wanted = (nodes * per_node).min(SetRecord::COUNT_MAX);
        for _ in self.state.sets.len()..wanted {
            let (home_zone, rank) = self.next_home_and_rank();
            let mut new = SetRecord {
                id: NEW_SET,
                rank,
                home_zone,
                ..SetRecord::default()
            };
            new.members = self.choose_voters(&new, &[]);
            let has_room = new.members.iter().all(|node| self.has_room(*node, NEW_SET));
            let Some(leader) = self.best_leader(&new, &new.members).filter(|_| has_room) else {
                break;
            };
            let set = SetRecord {
                id: SetId::TOPOLOGY,
                leader,
                ..new
            };
            let reason = format!("{nodes} storage nodes need {wanted} sets, {per_node} for each");
            self.put(None, set, Goal::Membership, reason);
        }
    }
}
