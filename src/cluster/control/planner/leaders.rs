//! Moves leaderships: into the zone of a set's majority or home, away from overloaded nodes, towards a set's clients, and to nodes that
//! lead fewer sets.
//!
//! The later rules never undo the earlier ones. A busy set is not handed to a node that it could overload, and equal counts do not take
//! a leader out of the zone that sends most of its traffic.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Goal;
use super::nodes::{Fitness, MOVES_MAX, Planner};
use leveret_base::NodeId;
use leveret_topology::SetRecord;

/// A node is overloaded if it uses this share of its cores, in percent, and [`CPU_GAP`] more than the mean of the others.
const CPU_HIGH: u64 = 70;
const CPU_GAP: u64 = 25;
/// A node that uses less than this share of its cores, in percent, may take the leadership of any set.
const CPU_LOW: u64 = 50;
/// A set is busy from this utilisation on, in percent.
const BUSY: u8 = 20;
/// A leader moves to a zone that sends this share of a set's traffic, in percent.
const TRAFFIC_TO_MOVE: u64 = 65;
/// A leader stays in a zone that sends this share, in percent.
const TRAFFIC_TO_STAY: u64 = 50;
/// Less traffic than this, in bytes per second, does not move a leader. Half of it keeps a leader in its zone.
const TRAFFIC_MIN: u64 = 64 << 10;

/// A new leader, the goal that it serves, and the reason.
type Transfer = (NodeId, Goal, String);

impl<'a> Planner<'a> {
    /// Changes the preferred leader of up to [`MOVES_MAX`] of `sets`.
    pub fn move_leaders(&mut self, sets: &[&SetRecord]) {
        self.transfer(sets, Self::leader_for_zone);
        let mut sets = sets.to_vec();
        sets.retain(|set| !self.state.resting_sets.contains(&set.id));
        sets.sort_by_key(|set| Reverse(self.utilisation(set)));
        if self.state.load.may_balance {
            self.transfer(&sets, Self::leader_for_cpu);
            self.transfer(&sets, Self::leader_for_traffic);
        }
        sets.sort_by_key(|set| self.utilisation(set));
        self.transfer(&sets, Self::leader_for_counts);
    }

    fn transfer(&mut self, sets: &[&SetRecord], rule: fn(&Self, &SetRecord) -> Option<Transfer>) {
        for set in sets {
            if self.changes.len() < MOVES_MAX
                && !self.is_changed(set.id)
                && let Some((leader, goal, reason)) = rule(self, set)
            {
                let changed = SetRecord {
                    leader,
                    ..(*set).clone()
                };
                self.put(Some(set), changed, goal, reason);
            }
        }
    }

    fn utilisation(&self, set: &SetRecord) -> u8 {
        let utilisation = self.state.load.utilisation.get(&set.id);
        utilisation.copied().unwrap_or(0)
    }

    fn cpu(&self, node: NodeId) -> Option<u64> {
        self.state.load.cpu.get(&node).copied().map(u64::from)
    }

    /// Returns the members that can take over a set's leadership without becoming overloaded, and without taking it out of its zone.
    fn successors(&self, set: &SetRecord) -> Vec<NodeId> {
        let has_capacity = |node: NodeId| {
            let cpu = self.cpu(node);
            self.utilisation(set) < BUSY || cpu < Some(CPU_LOW) || cpu <= self.cpu(set.leader)
        };
        let mut members = set.members.clone();
        members.retain(|node| *node != set.leader && self.may_lead(*node) && has_capacity(*node));
        if let Some(zone) = self.leader_zone(set) {
            members.retain(|node| self.state.layout.zone(*node) == Some(zone));
        }
        members
    }

    /// Returns the zone that sends the most to a set, its share in percent, and the set's traffic in bytes per second.
    fn busiest_zone(&self, set: &SetRecord) -> Option<(&'a str, u64, u64)> {
        let (mut zones, mut total) = (BTreeMap::<&str, u64>::new(), 0_u64);
        for (node, bytes) in self.state.load.sent.get(&set.id)? {
            total = total.saturating_add(*bytes);
            if let Some(zone) = self.state.layout.zone(*node) {
                let sum = zones.entry(zone).or_default();
                *sum = sum.saturating_add(*bytes);
            }
        }
        let (zone, bytes) = zones.into_iter().max_by_key(|(_, bytes)| *bytes)?;
        Some((zone, bytes.saturating_mul(100).checked_div(total)?, total))
    }

    fn leader_for_zone(&self, set: &SetRecord) -> Option<Transfer> {
        let layout = &self.state.layout;
        let zone = self
            .leader_zone(set)
            .filter(|zone| layout.zone(set.leader) != Some(zone))?;
        let reason = match layout.majority_zone(&set.members) {
            Some(_) => format!("zone {zone} holds its majority"),
            None => format!("zone {zone} is the home of its queues"),
        };
        Some((self.best_leader(set, &set.members)?, Goal::Zones, reason))
    }

    fn leader_for_cpu(&self, set: &SetRecord) -> Option<Transfer> {
        let (from, utilisation) = (set.leader, self.utilisation(set));
        let goal = Goal::Cpu(from);
        let is_relieved = self.state.resting_nodes.contains(&from)
            || self.changes.iter().any(|change| change.goal == goal);
        let cpu = self.cpu(from)?;
        if cpu < CPU_HIGH || utilisation < BUSY || is_relieved {
            return None;
        }
        let others = self.candidates(Fitness::Active, set.rank).into_iter();
        let others = others.filter(|node| *node != from);
        let others: Vec<u64> = others.filter_map(|node| self.cpu(node)).collect();
        let mean = others
            .iter()
            .sum::<u64>()
            .checked_div(others.len() as u64)?;
        let successors = self.successors(set).into_iter();
        let successors = successors.filter_map(|node| Some((self.cpu(node)?, node)));
        let (least, to) = successors.min()?;
        (cpu >= mean.max(least) + CPU_GAP).then(|| {
            let reason = format!(
                "the set is {utilisation}% busy, and {} uses {cpu}% of its CPU, against {least}% on {} and a mean of {mean}% on the others",
                self.name(from),
                self.name(to)
            );
            (to, goal, reason)
        })
    }

    fn leader_for_traffic(&self, set: &SetRecord) -> Option<Transfer> {
        let (zone, share, total) = self.busiest_zone(set)?;
        let is_near = |node: &NodeId| self.state.layout.zone(*node) == Some(zone);
        if share < TRAFFIC_TO_MOVE || total < TRAFFIC_MIN || is_near(&set.leader) {
            return None;
        }
        let mut successors = self.successors(set);
        successors.retain(is_near);
        let to = self.best_leader(set, &successors)?;
        let reason = format!(
            "clients in zone {zone} send {share}% of the set's {} KiB/s",
            total >> 10
        );
        Some((to, Goal::Traffic, reason))
    }

    /// Chooses a member that leads at least two sets fewer than the present leader, in all or in the set's rank.
    fn leader_for_counts(&self, set: &SetRecord) -> Option<Transfer> {
        let zone_of = |node: NodeId| self.state.layout.zone(node);
        let mut successors = self.successors(set);
        if let Some((zone, share, total)) = self.busiest_zone(set)
            && share >= TRAFFIC_TO_STAY
            && total >= TRAFFIC_MIN / 2
            && zone_of(set.leader) == Some(zone)
        {
            successors.retain(|node| zone_of(*node) == Some(zone));
        }
        let to = self.best_leader(set, &successors)?;
        let [giver, taker] = [set.leader, to].map(|node| self.leaderships.of(node, set.rank));
        let (most, fewest) = giver.excess_over(taker)?;
        let (giver, taker) = (self.name(set.leader), self.name(to));
        let reason = format!("{giver} led {most} sets and {taker} led {fewest}");
        Some((to, Goal::Counts, reason))
    }
}
