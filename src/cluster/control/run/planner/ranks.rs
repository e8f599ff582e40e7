//! Gives each broker set a rank, and counts the replicas and leaderships of each rank.
//!
//! Each rank has one set for each storage node, and the ranks fill from 0. A failure, a drain or a change of leader alters no rank.

use std::collections::BTreeMap;

use super::Goal;
use super::nodes::Planner;
use leveret_base::NodeId;
use leveret_topology::SetRecord;

/// The number of replicas or leaderships that a node has. Equal counts within each rank come first, because few queues use a spare rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Count {
    in_rank: usize,
    total: usize,
}

impl Count {
    /// Returns the figures of both nodes, if passing one set of the rank to the `other` node makes them more equal.
    pub fn excess_over(self, other: Self) -> Option<(usize, usize)> {
        if self.in_rank > other.in_rank && self.total >= other.total + 2 {
            return Some((self.total, other.total));
        }
        (self.in_rank >= other.in_rank + 2).then_some((self.in_rank, other.in_rank))
    }
}

/// The number of sets for each node and rank.
#[derive(Default)]
pub(super) struct Counts(BTreeMap<NodeId, BTreeMap<usize, usize>>);

impl Counts {
    pub fn add(&mut self, node: NodeId, rank: usize, by: isize) {
        let count = self.0.entry(node).or_default().entry(rank).or_default();
        *count = count.saturating_add_signed(by);
    }

    pub fn of(&self, node: NodeId, rank: usize) -> Count {
        let ranks = self.0.get(&node);
        Count {
            in_rank: ranks
                .and_then(|ranks| ranks.get(&rank))
                .map_or(0, |count| *count),
            total: self.total(node),
        }
    }

    pub fn total(&self, node: NodeId) -> usize {
        self.0.get(&node).map_or(0, |ranks| ranks.values().sum())
    }

    pub fn in_rank(&self, rank: usize) -> usize {
        self.0.values().filter_map(|ranks| ranks.get(&rank)).sum()
    }
}

impl Planner<'_> {
    /// Returns the number of sets that a rank should have.
    fn size_of_rank(&self, rank: usize) -> usize {
        let nodes = self.storage.len();
        let sets = self.state.sets.len().max(nodes * self.state.sets_per_node);
        nodes.min(sets.saturating_sub(rank * nodes))
    }

    /// Returns the ranks that have too few sets, in ascending order.
    pub fn ranks_with_room(&self) -> impl Iterator<Item = usize> {
        let ranks = (0..).take_while(|rank| self.state.has_ranks && self.size_of_rank(*rank) > 0);
        ranks.filter(|rank| self.leaderships.in_rank(*rank) < self.size_of_rank(*rank))
    }

    /// Takes sets out of the ranks that have too many, as after an upgrade or the removal of a node. Empty and recent sets go first.
    pub fn correct_ranks(&mut self, sets: &[&SetRecord]) {
        let mut sets = sets.to_vec();
        sets.sort_by_key(|set| (self.state.empty_sets.contains(&set.id), set.id));
        for set in sets.into_iter().rev() {
            let (count, size) = (
                self.leaderships.in_rank(set.rank),
                self.size_of_rank(set.rank),
            );
            if count > size
                && let Some(rank) = self.ranks_with_room().last()
            {
                let reason = format!("rank {} had {count} sets and needs {size}", set.rank);
                self.put(
                    Some(set),
                    SetRecord {
                        rank,
                        ..set.clone()
                    },
                    Goal::Counts,
                    reason,
                );
            }
        }
    }
}
