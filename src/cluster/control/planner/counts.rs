//! Counts the replicas or the leaderships of each node, in each rank and in all.

use std::collections::BTreeMap;

use leveret_base::NodeId;

/// The number of replicas or leaderships that a node has. Equal counts within each rank come first, because few queues use a spare rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Count {
    in_rank: usize,
    total: usize,
}

impl Count {
    /// Returns whether it has at least two more in all ranks together.
    pub fn has_more_in_total(self, other: Self) -> bool {
        self.total >= other.total + 2
    }

    /// Returns the figures of both nodes, if passing one set of the rank to the `other` node makes them more equal.
    pub fn excess_over(self, other: Self) -> Option<(usize, usize)> {
        if self.in_rank > other.in_rank && self.has_more_in_total(other) {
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
}
