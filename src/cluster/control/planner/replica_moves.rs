//! Moves replicas between healthy nodes: into the right zones, off full disks, and to nodes that have fewer.
//!
//! A move for disk space or for equal counts never makes a set's zones worse.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Goal;
use super::nodes::{Fitness, Planner, swapped};
use leveret_base::NodeId;
use leveret_topology::{SetRecord, ZoneGoal};

/// A node gives up replicas while its disk is fuller than this, in percent.
const DISK_SOURCE: u64 = 85;
/// The node that takes such a replica must stay below this, in percent.
const DISK_TARGET: u64 = 70;

impl Planner<'_> {
    /// Moves replicas of those `sets` whose members are all reachable, as far as the limits on concurrent moves allow.
    pub fn move_replicas(&mut self, sets: &[&SetRecord]) {
        let mut sets = sets.to_vec();
        sets.retain(|set| set.members.iter().all(|node| self.is_reachable(*node)));
        for set in &sets {
            self.move_for_zones(set);
        }
        if self.state.load.may_balance {
            let bytes = &self.state.load.set_bytes;
            sets.sort_by_key(|set| Reverse(bytes.get(&set.id)));
            for set in &sets {
                self.move_for_disk(set);
            }
        }
        if self.changes.is_empty() {
            for rank in BTreeSet::from_iter(sets.iter().map(|set| set.rank)) {
                while self.move_for_counts(&sets, rank) {}
            }
        }
    }

    fn may_swap(&self, set: &SetRecord, from: NodeId, to: NodeId) -> bool {
        !set.members.contains(&to)
            && self.may_move(set.id, &[from, to])
            && self.has_room(to, set.id)
    }

    fn misplaced(&self, goal: ZoneGoal<'_>, members: &[NodeId]) -> usize {
        self.state
            .layout
            .misplaced_voters(goal, members, members.len())
    }

    fn keeps_zones(&self, set: &SetRecord, from: NodeId, to: NodeId) -> bool {
        let goal = self.zone_goal(set);
        self.misplaced(goal, &swapped(&set.members, from, to)) <= self.misplaced(goal, &set.members)
    }

    fn swap(&mut self, set: &SetRecord, (from, to): (NodeId, NodeId), goal: Goal, reason: String) {
        let moved = SetRecord {
            members: swapped(&set.members, from, to),
            leader: if set.leader == from { to } else { set.leader },
            ..set.clone()
        };
        self.put(Some(set), moved, goal, reason);
    }

    /// Returns a member in a wrong zone and a node that can replace it in another zone. A follower is preferred to the leader.
    pub fn swap_for_zones(
        &self,
        set: &SetRecord,
        members: &[NodeId],
        is_allowed: impl Fn(NodeId, NodeId) -> bool,
    ) -> Option<(NodeId, NodeId)> {
        let goal = self.zone_goal(set);
        let excess = Some(self.misplaced(goal, members)).filter(|excess| *excess > 0)?;
        let mut sources = members.to_vec();
        sources.sort_by_key(|node| {
            (
                *node == set.leader,
                Reverse(self.replicas.of(*node, set.rank)),
            )
        });
        let mut targets = self.candidates(Fitness::Active, set.rank);
        targets.retain(|node| !members.contains(node));
        let mut pairs = targets
            .iter()
            .flat_map(|to| sources.iter().map(move |from| (*from, *to)));
        pairs.find(|(from, to)| {
            self.misplaced(goal, &swapped(members, *from, *to)) < excess && is_allowed(*from, *to)
        })
    }

    fn move_for_zones(&mut self, set: &SetRecord) {
        let is_allowed = |from, to| self.may_swap(set, from, to);
        let Some((from, to)) = self.swap_for_zones(set, &set.members, is_allowed) else {
            return;
        };
        let layout = &self.state.layout;
        let held = |zone| {
            format!(
                "zone {zone} held {} of its {} replicas",
                layout.count_in(Some(zone), &set.members),
                set.members.len()
            )
        };
        let reason = match self.zone_goal(set) {
            ZoneGoal::MajorityIn(home) => {
                format!("its home {}, and should hold a bare majority", held(home))
            }
            ZoneGoal::VoterIn(home) if layout.zone_excess(&set.members, set.members.len()) == 0 => {
                format!("its home {}", held(home))
            }
            _ => held(layout.zone(from).unwrap_or_default()),
        };
        self.swap(set, (from, to), Goal::Zones, reason);
    }

    fn move_for_disk(&mut self, set: &SetRecord) {
        let sources = set.members.iter().filter_map(|node| {
            let used = self.disk_used(*node).filter(|used| *used > DISK_SOURCE)?;
            (!self.state.resting_nodes.contains(node)).then_some((used, *node))
        });
        let moves = sources.flat_map(|(used, from)| {
            let targets = self.candidates(Fitness::Active, set.rank).into_iter();
            targets.map(move |to| (used, from, to))
        });
        let moves = moves.filter_map(|(used, from, to)| {
            let after = self.disk_used_with(to, set.id)?;
            (after < DISK_TARGET && self.may_swap(set, from, to) && self.keeps_zones(set, from, to))
                .then_some((Reverse(used), after, from, to))
        });
        let Some((Reverse(used), after, from, to)) =
            moves.min().filter(|_| !self.is_changed(set.id))
        else {
            return;
        };
        let mebibytes = self.state.load.set_bytes.get(&set.id).unwrap_or(&0) >> 20;
        let reason = format!(
            "the disk of {} is {used}% full, and that of {} will be {after}% full with the set's {mebibytes} MiB",
            self.name(from),
            self.name(to)
        );
        self.swap(set, (from, to), Goal::Disk(from), reason);
    }

    /// Moves one replica of this rank to a node with at least two fewer, in all or in the rank. Returns false if there is no such move.
    fn move_for_counts(&mut self, sets: &[&SetRecord], rank: usize) -> bool {
        let nodes = self.candidates(Fitness::Active, rank);
        let found = nodes.iter().rev().find_map(|from| {
            let excess = |to: &NodeId| {
                Some((
                    *to,
                    self.replicas
                        .of(*from, rank)
                        .excess_over(self.replicas.of(*to, rank))?,
                ))
            };
            let mut takers = nodes.iter().map_while(excess).peekable();
            takers.peek()?;
            let mut held = sets.to_vec();
            held.retain(|set| {
                set.rank == rank && set.members.contains(from) && !self.is_changed(set.id)
            });
            // A follower's replica is moved in preference to a leader's.
            held.sort_by_key(|set| set.leader == *from);
            takers.find_map(|(to, counts)| {
                // Equal counts within a rank are not worth the copy of a backlog.
                let may_copy = self
                    .replicas
                    .of(*from, rank)
                    .has_more_in_total(self.replicas.of(to, rank));
                let is_movable = |set: &&&SetRecord| {
                    (may_copy || self.state.empty_sets.contains(&set.id))
                        && self.may_swap(set, *from, to)
                        && self.keeps_zones(set, *from, to)
                };
                Some((*held.iter().find(is_movable)?, *from, to, counts))
            })
        });
        let Some((set, from, to, (most, fewest))) = found else {
            return false;
        };
        let (giver, taker) = (self.name(from), self.name(to));
        let reason = format!("{giver} held {most} replicas and {taker} held {fewest}");
        self.swap(set, (from, to), Goal::Counts, reason);
        true
    }
}
