//! One view of each node's health. Every decision about a node that is gone or sick asks it. This module has no clock and does no I/O.
//!
//! A node counts as unreachable if it misses its probes, or reports that its disk has [stalled](is_disk_stalled). Every node knows that.
//! Only the topology's leader also knows who answers its heartbeats, and for how long each node has been [absent](Absences).
//!
//! | Question | Answer |
//! | --- | --- |
//! | Is it unreachable? | Two probes in a row have failed |
//! | Do operators see it as unreachable? | Its probes have failed for [`REPORTED_AFTER`] |
//! | Is it dead? | It is unreachable, its host refuses connections, and it has sent no probe for [`DEAD_AFTER`] |
//! | Is it silent? | It has been unreachable and sent no probe for [`SILENT_AFTER`]. It may only be paused, and keeps its leases |
//! | May it take over a leadership? | It has finished its start, and its last test write took less than [`LEADER_WRITE_MAX`] |
//! | Has it lost its leases? | It has been absent for `consumer_disconnected_timeout` |
//! | May it be replaced? | It has been absent for `replace_after`, and there was no outage meanwhile |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::options::FailureTimeouts;
use crate::rules::UNREACHABLE_AFTER;
use leveret_base::{Millis, NodeId};
use leveret_queue::set::NodeFailure;
use leveret_replication::peer::NodeCondition;

/// A running member sends a probe about every second.
const DEAD_AFTER: Duration = Duration::from_secs(2);
const SILENT_AFTER: Duration = Duration::from_secs(10);
/// This tolerates one late response.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// The interval at which the topology's leader updates its [`Absences`].
pub(crate) const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);
/// A write that takes this long may have stalled.
pub(crate) const STALL_MIN: Duration = Duration::from_secs(2);
/// A write counts as stalled only if the other disks are this many times faster.
const STALL_FACTOR: u32 = 4;
/// With slower writes, an election may time out, and a leader would soon resign again.
const LEADER_WRITE_MAX: Millis = Millis(500);

/// This node's observations of one member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeView {
    pub incarnation: u64,
    /// Whether a recovery has declared it lost.
    pub is_excluded: bool,
    pub is_unreachable: bool,
    /// The likely cause of that, and its remedy.
    pub advice: Option<&'static str>,
    /// The same for the direct link to it, while another node relays its calls.
    pub relay_advice: Option<&'static str>,
    /// The time for which it has missed every probe.
    pub probes_missed_for: Option<Duration>,
    /// The time since its last probe of this node.
    pub probe_age: Option<Duration>,
    /// Whether its host has refused the last probe, which was for this incarnation.
    pub is_refused: bool,
    /// Its response to the last probe.
    pub condition: Option<NodeCondition>,
    /// On the topology's leader, the time since it has answered a heartbeat.
    pub heartbeat_age: Option<Duration>,
    /// See [`Absences`].
    pub absence: Duration,
}

impl NodeView {
    fn is_stalled(&self) -> bool {
        self.condition.is_some_and(|condition| condition.is_stalled)
    }

    fn failure(&self) -> Option<NodeFailure> {
        let missed_for = self.probes_missed_for.filter(|_| self.is_unreachable)?;
        let is_unheard_for =
            |limit| self.is_stalled() || self.probe_age.is_none_or(|age| age >= limit);
        if self.is_refused && is_unheard_for(DEAD_AFTER) {
            return Some(NodeFailure::Dead);
        }
        (missed_for >= SILENT_AFTER && is_unheard_for(SILENT_AFTER)).then_some(NodeFailure::Silent)
    }
}

/// This node's view of all other members at one moment.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    pub(crate) nodes: BTreeMap<NodeId, NodeView>,
    pub(crate) timeouts: FailureTimeouts,
    /// The time for which this node has been the controller.
    pub(crate) led_for: Option<Duration>,
    /// The time since more than a third of the nodes were unreachable.
    pub(crate) since_outage: Option<Duration>,
}

impl ClusterHealth {
    fn nodes_where(&self, is_match: impl Fn(&NodeView) -> bool) -> BTreeSet<NodeId> {
        let matching = self.nodes.iter().filter(|(_, view)| is_match(view));
        matching.map(|(node, _)| *node).collect()
    }

    /// Returns the members that do not take part in any set, as far as this node can tell.
    #[must_use]
    pub fn unreachable(&self) -> BTreeSet<NodeId> {
        self.nodes_where(|view| view.is_unreachable)
    }

    /// Returns the members that operators see as unreachable, and for how long they have been.
    #[must_use]
    pub fn reported_unreachable(&self) -> BTreeMap<NodeId, Duration> {
        let missed = self
            .nodes
            .iter()
            .filter_map(|(node, view)| Some((*node, view.probes_missed_for?)));
        missed
            .filter(|(_, missed_for)| *missed_for >= REPORTED_AFTER)
            .collect()
    }

    /// Returns the likely cause and its remedy, for each unreachable member whose probes show one.
    #[must_use]
    pub fn advice(&self) -> BTreeMap<NodeId, &'static str> {
        self.nodes
            .iter()
            .filter_map(|(node, view)| Some((*node, view.advice?)))
            .collect()
    }

    /// Returns the members that this node reaches only through another, each with the likely cause.
    #[must_use]
    pub fn relayed(&self) -> BTreeMap<NodeId, &'static str> {
        self.nodes
            .iter()
            .filter_map(|(node, view)| Some((*node, view.relay_advice?)))
            .collect()
    }

    /// Returns the members whose disk has stalled.
    #[must_use]
    pub fn stalled(&self) -> BTreeSet<NodeId> {
        self.nodes_where(NodeView::is_stalled)
    }

    /// Returns the members that respond, and have not finished their start.
    #[must_use]
    pub fn starting(&self) -> BTreeSet<NodeId> {
        self.nodes_where(|view| {
            view.condition
                .is_some_and(|condition| !condition.is_serving)
        })
    }

    /// Returns the members that are dead or silent, each with its incarnation.
    pub(crate) fn failed(&self) -> BTreeMap<NodeId, (u64, NodeFailure)> {
        self.nodes
            .iter()
            .filter_map(|(node, view)| Some((*node, (view.incarnation, view.failure()?))))
            .collect()
    }

    /// Returns the members that certainly serve no clients.
    pub(crate) fn stopped(&self) -> BTreeSet<NodeId> {
        self.nodes_where(|view| view.is_excluded || view.failure() == Some(NodeFailure::Dead))
    }

    /// Returns the unreachable members that may serve clients behind a network partition.
    pub(crate) fn cut_off(&self) -> BTreeSet<NodeId> {
        &self.unreachable() - &self.stopped()
    }

    /// Returns whether an unreachable member may still hold leases.
    pub(crate) fn has_unreachable_lease_holder(&self) -> bool {
        let failed = self.failed();
        let is_dead = |node| matches!(failed.get(node), Some((_, NodeFailure::Dead)));
        let unreachable = self.reported_unreachable();
        unreachable
            .iter()
            .any(|(node, missed_for)| *missed_for < self.timeouts.leases && !is_dead(node))
    }

    /// Returns whether a leader may transfer its leadership to this node.
    pub(crate) fn may_lead(&self, node: NodeId) -> bool {
        let condition = self.nodes.get(&node).and_then(|view| view.condition);
        condition.is_none_or(|condition| {
            let is_quick = condition
                .last_write
                .is_none_or(|(_, took)| took < LEADER_WRITE_MAX);
            condition.is_serving && !condition.is_stalled && is_quick
        })
    }

    /// On the topology's leader, returns the members that miss its heartbeats.
    pub(crate) fn without_heartbeat(&self) -> BTreeSet<NodeId> {
        self.nodes_where(|view| {
            view.heartbeat_age
                .is_none_or(|age| age >= UNREACHABLE_AFTER)
        })
    }

    /// On the topology's leader, returns whether a member has answered no heartbeat for so long that its consumers stop using their leases.
    pub(crate) fn is_presumed_lost(&self, node: NodeId) -> bool {
        // A node that went away before this controller was elected has never responded to it.
        let silence = self
            .nodes
            .get(&node)
            .and_then(|view| view.heartbeat_age.or(self.led_for));
        silence.is_some_and(|silence| silence >= self.timeouts.leases)
    }

    /// On the topology's leader, returns the members that have been absent for `limit`.
    pub(crate) fn absent_for(&self, limit: Duration) -> BTreeSet<NodeId> {
        self.nodes_where(|view| view.absence >= limit)
    }

    /// On the topology's leader, returns the members to replace. After an outage each gets the full time again, as nodes return one by one.
    pub(crate) fn replaceable(&self) -> BTreeSet<NodeId> {
        match self
            .since_outage
            .is_some_and(|since| since < self.timeouts.replicas)
        {
            true => BTreeSet::new(),
            false => &self.absent_for(self.timeouts.replicas) & &self.without_heartbeat(),
        }
    }
}

/// The time for which the topology's leader has had neither a heartbeat nor a check-in from each node. It begins afresh when the leader
/// was paused or has lost its quorum, because the leader would otherwise take its own absence for that of the others.
#[derive(Debug, Default)]
pub(crate) struct Absences {
    /// The time at which each node was last heard from, or first missed.
    last_heard: BTreeMap<NodeId, Instant>,
    last_observation: Option<Instant>,
    /// The last time at which more than a third of the nodes were unreachable.
    pub outage: Option<Instant>,
}

impl Absences {
    fn is_current(&self, now: Instant) -> bool {
        self.last_observation
            .is_some_and(|at| now - at <= OBSERVATION_INTERVAL * 2)
    }

    /// Records when each node was last heard from, and the time since a quorum has responded. Returns whether the earlier observations
    /// are still valid.
    pub fn observe(
        &mut self,
        heard: impl Iterator<Item = (NodeId, Option<Instant>)>,
        quorum_age: Option<Duration>,
        now: Instant,
    ) -> bool {
        let was_awake = self.last_observation.is_none() || self.is_current(now);
        let is_valid = was_awake && quorum_age.is_some_and(|age| age <= OBSERVATION_INTERVAL);
        let before = std::mem::take(&mut self.last_heard);
        self.last_observation = Some(now);
        if is_valid {
            let latest = |(node, at): (NodeId, Option<Instant>)| {
                (
                    node,
                    at.max(before.get(&node).copied().or(Some(now)))
                        .unwrap_or(now),
                )
            };
            self.last_heard = heard.map(latest).collect();
        }
        is_valid
    }

    /// `heard` is the last contact with the node, which may be later than the last observation.
    pub fn absence(&self, node: NodeId, heard: Option<Instant>, now: Instant) -> Duration {
        let last_heard = self.last_heard.get(&node).filter(|_| self.is_current(now));
        last_heard.map_or(Duration::ZERO, |at| {
            now.saturating_duration_since(heard.unwrap_or(*at).max(*at))
        })
    }
}

/// Returns whether this node's disk has stalled, given the age of its pending write. A quorum of the other `voters` must have completed
/// a fast write since this write began. So no node counts as stalled if it is alone or all disks are slow.
///
/// `writes` has the age and the duration of the last test write of each other voter.
pub(crate) fn is_disk_stalled(
    pending_for: Duration,
    writes: impl Iterator<Item = (Duration, Duration)>,
    voters: usize,
) -> bool {
    // The margin covers clocks that run at different speeds.
    let quicker = writes.filter(|(age, took)| {
        *age + STALL_MIN / 4 < pending_for && *took * STALL_FACTOR < pending_for
    });
    pending_for >= STALL_MIN && quicker.count() > voters / 2
}

/// Returns whether a disk that has stalled is still too slow to return, given the duration of its last write. It would stall again under
/// load. The node returns all the same if the others have no quorum of faster disks.
pub(crate) fn is_disk_still_slow(
    took: Duration,
    writes: impl Iterator<Item = (Duration, Duration)>,
    voters: usize,
) -> bool {
    let quicker =
        writes.filter(|(age, theirs)| *age < REPORTED_AFTER && *theirs * STALL_FACTOR < took);
    took >= STALL_MIN / STALL_FACTOR && quicker.count() > voters / 2
}

#[cfg(test)]
mod test;
