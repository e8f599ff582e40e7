//! Selects the members that a node of a large cluster probes, so that the number of probes per node does not grow with the cluster.
//!
//! The members form a ring in the order of their IDs. In each round, a node probes:
//!
//! - the next [`WATCHED_COUNT`] healthy members in the ring. If one fails, the node tells all members, and each probes every member once;
//! - every member that failed its last probe, announced a shutdown, or could not be connected to for another call;
//! - one more member in turn, which finds a broken link between two nodes that do not otherwise talk to each other.
//!
//! Each side of a network partition has a node whose successor is on the other side, so both sides learn of it.

use std::collections::BTreeSet;

use leveret_base::NodeId;

/// A node with at most this many other members probes all of them in every round.
pub(super) const PROBE_ALL_MAX: usize = 4;
const WATCHED_COUNT: usize = 2;

/// Returns the members that follow `own` in the ring of `healthy` members, which excludes `own`.
pub(super) fn watched(own: NodeId, healthy: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let ring = healthy.range(own..).chain(healthy.range(..own));
    ring.take(WATCHED_COUNT).copied().collect()
}

/// Returns the member whose turn it is. Each node starts at its own place in the ring, so that they do not all probe the same member.
pub(super) fn in_turn(own: NodeId, others: &[NodeId], round: usize) -> Option<NodeId> {
    let start = others.iter().filter(|node| **node < own).count();
    let at = (start + round).checked_rem(others.len())?;
    Some(others[at])
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_side_of_every_partition_watches_the_other_side() {
        let all = || (0..8).map(NodeId);
        for side in 1..u8::MAX {
            let inside = |node: &NodeId| side & (1 << node.0) != 0;
            let notices = all().filter(inside).any(|own| {
                let others = all().filter(|node| *node != own).collect();
                !watched(own, &others).iter().all(inside)
            });
            assert!(notices, "side {side:08b}");
        }
    }

    #[test]
    fn every_member_has_its_turn() {
        let others = [1, 2, 7, 9].map(NodeId);
        let turns = (0..4).filter_map(|round| in_turn(NodeId(5), &others, round));
        assert_eq!(turns.collect::<Vec<_>>(), [7, 9, 1, 2].map(NodeId));
        assert_eq!(in_turn(NodeId(5), &[], 3), None);
    }
}
