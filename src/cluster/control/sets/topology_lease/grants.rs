//! The leases that a leader must respect. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use leveret_base::NodeId;

/// The leases of one term.
pub(super) struct LeaseGrants {
    pub term: u64,
    /// Each node's leases, the oldest first: an entry that the node has whenever it uses the lease, and the lease's end.
    by_node: BTreeMap<NodeId, VecDeque<(u64, Instant)>>,
}

impl LeaseGrants {
    /// Assumes that each member holds an earlier leader's lease until the given time.
    pub fn inherit(term: u64, members: impl Iterator<Item = (NodeId, Instant)>) -> Self {
        Self {
            term,
            by_node: members
                .map(|(node, end)| (node, [(0, end)].into()))
                .collect(),
        }
    }

    /// Records a lease for a node that has applied entry `applied`, and must apply entry `required`.
    pub fn grant(&mut self, node: NodeId, applied: u64, required: u64, end: Instant) {
        let leases = self.by_node.entry(node).or_default();
        leases.push_back((required, end));
        while leases.get(1).is_some_and(|(next, _)| *next <= applied) {
            leases.pop_front();
        }
        leases[0].0 = leases[0].0.max(applied);
    }

    pub fn take_back(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }

    pub fn expire(&mut self, now: Instant) {
        self.by_node.retain(|_, leases| {
            leases.retain(|(_, end)| now < *end);
            !leases.is_empty()
        });
    }

    /// Returns the last entry that every node has while it uses one of these leases.
    pub fn visible(&self) -> u64 {
        self.by_node
            .values()
            .flatten()
            .map(|(index, _)| *index)
            .min()
            .unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod test {
    use std::time::Duration;

    use super::*;

    #[test]
    fn silent_or_stuck_holder_delays_a_change_for_one_lease() {
        let (begin, [healthy, stuck, silent]) = (Instant::now(), [1, 2, 3].map(NodeId));
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut grants = LeaseGrants::inherit(
            1,
            [healthy, stuck, silent]
                .into_iter()
                .map(|node| (node, at(3))),
        );
        grants.grant(stuck, 4, 5, at(4));
        grants.grant(healthy, 9, 9, at(5));
        grants.grant(stuck, 4, 9, at(5));
        for (now, visible) in [(2, 0), (3, 5), (4, 9)] {
            grants.expire(at(now));
            assert_eq!(grants.visible(), visible);
        }
        grants.take_back(stuck);
        grants.grant(healthy, 12, 13, at(7));
        assert_eq!(grants.visible(), 12);
    }
}
