//! Decides from the probes whether a member is dead or silent. Other nodes then stop waiting for it.
//!
//! A member is dead if its host refuses connections to its port, no other member reaches it, and its own probes have stopped. A member that
//! does not respond at all may be paused or behind a network partition, so it gets more time, and keeps its leases.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::{Neighbour, Neighbours, ProbeResult};
use leveret_base::{Feature, NodeId};
use leveret_queue::set::NodeFailure;

/// A running member sends a probe about every second.
const DEAD_AFTER: Duration = Duration::from_secs(2);
const SILENT_AFTER: Duration = Duration::from_secs(10);

impl Neighbour {
    fn failure(&self, incarnation: u64, now: Instant) -> Option<NodeFailure> {
        let is_unreachable = |result| matches!(result, &ProbeResult::Unreachable(_));
        if !(is_unreachable(&self.reported) && is_unreachable(&self.last_result)) {
            return None;
        }
        let is_unheard_for = |limit| self.probed_us_at.is_none_or(|at| at + limit <= now);
        if self.refused_incarnation == Some(incarnation) && is_unheard_for(DEAD_AFTER) {
            return Some(NodeFailure::Dead);
        }
        (self.silent_since? + SILENT_AFTER <= now && is_unheard_for(SILENT_AFTER))
            .then_some(NodeFailure::Silent)
    }
}

impl Neighbours {
    /// Returns the failed members, each with its incarnation. Earlier releases cannot tell their clients what these have lost, so no
    /// member counts as failed below feature level 7.
    pub(in crate::run) fn failures(&self) -> BTreeMap<NodeId, (u64, NodeFailure)> {
        if !self.topology.has(Feature::NodeFailures) {
            return BTreeMap::new();
        }
        let (others, now) = (self.others(), Instant::now());
        let known = self.known.lock();
        let failures = others.iter().filter_map(|node| {
            let failure = known.get(&node.id)?.failure(node.incarnation, now)?;
            Some((node.id, (node.incarnation, failure)))
        });
        failures.collect()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn member_is_dead_only_if_this_incarnation_refuses_connections_and_sends_no_probes() {
        let (begin, mut node) = (Instant::now(), Neighbour::default());
        let at = |seconds| begin + Duration::from_secs(seconds);
        (node.probed_us_at, node.refused_incarnation) = (Some(begin), Some(3));
        node.record_silence(&ProbeResult::Unreachable(None), begin);
        node.record_probe(ProbeResult::Unreachable(None));
        assert_eq!(
            node.failure(3, at(60)),
            None,
            "a second probe must confirm it"
        );
        node.record_probe(ProbeResult::Unreachable(None));
        for (incarnation, seconds, failure) in [
            (3, 1, None),
            (3, 2, Some(NodeFailure::Dead)),
            (4, 9, None),
            (4, 10, Some(NodeFailure::Silent)),
        ] {
            assert_eq!(node.failure(incarnation, at(seconds)), failure);
        }
        node.probed_us_at = Some(at(59));
        assert_eq!(node.failure(3, at(60)), None);
    }
}
