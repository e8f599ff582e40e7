//! Changes the members and the leader of a Raft group that this node leads, one step at a time.

use std::sync::Arc;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::rules::UNREACHABLE_AFTER;
use crate::sets::Cluster;
use crate::sets::followers::stores_in_time;
use leveret_base::{HashMap, NodeId, SetId};
use leveret_raft::{Group, RaftError};
use leveret_topology::{NodeRecord, NodeState, SetRecord, Topology};

/// A learner that is at most this many entries behind the leader may become a voter.
const CAUGHT_UP_LAG_MAX: u64 = 256;
/// A learner that the records do not name is dropped after being unreachable for this long.
pub(super) const LEARNER_SILENCE_MAX: Duration = Duration::from_secs(10);
/// Leadership is transferred only to a node that answered within this time.
const RECENT_CONTACT: Duration = Duration::from_secs(1);
/// A leader yields only to a follower that stores the leader's entries within this time.
const STORED_WITHIN: Duration = Duration::from_millis(500);
/// A new leader waits this long before it yields to the preferred one, which may still be unhealthy.
const YIELD_AFTER: Duration = Duration::from_secs(5);
/// A step that takes longer is repeated later, so that one group without quorum does not delay the others.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time since which this node has led each group.
pub(super) type LeadingSince = HashMap<SetId, Instant>;
/// The members that a group should have.
pub(super) struct DesiredMembership {
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// The nodes that should lead, the best first.
    pub leaders: Vec<NodeId>,
}

/// Changes the groups that this node leads.
pub(crate) struct VoterChanges {
    cluster: Arc<Cluster>,
}

impl VoterChanges {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
        }
    }

    /// Takes the next step towards the topology's wanted members, if this node leads it.
    pub(super) async fn align_topology(&self, nodes: &[NodeRecord], leading: &mut LeadingSince) {
        let desired = |led_for| self.desired_topology_membership(nodes, led_for);
        self.align(
            SetId::TOPOLOGY,
            self.cluster.topology_group(),
            desired,
            leading,
        )
        .await;
    }

    /// Returns the members that the topology should have, when this node has led it for `led_for`.
    fn desired_topology_membership(
        &self,
        nodes: &[NodeRecord],
        led_for: Duration,
    ) -> DesiredMembership {
        let health = self.cluster.monitor().node_health();
        let current: BTreeSet<NodeId> = self
            .cluster
            .topology_group()
            .members()
            .voters
            .into_keys()
            .collect();
        // A new leader does not know yet which nodes answer.
        let voters = match led_for < RECENT_CONTACT {
            true => current,
            false => self
                .cluster
                .wanted_topology_voters(nodes, &current, &health),
        };
        let may_lead = |node: &&NodeRecord| {
            let is_reachable = !health.unreachable.contains(&node.id);
            node.state == NodeState::Active && is_reachable && voters.contains(&node.id)
        };
        let mut leaders: Vec<NodeId> = nodes.iter().filter(may_lead).map(|node| node.id).collect();
        self.cluster.topology().read(|topology| {
            let layout = topology.members().layout();
            let zone = layout
                .majority_zone(&Vec::from_iter(voters.iter().copied()))
                .or(layout.zones.main_zone.as_deref());
            leaders.sort_by_key(|node| {
                (
                    zone.is_some() && layout.zone(*node) != zone,
                    *node != self.cluster.node(),
                )
            });
        });
        DesiredMembership {
            leaders,
            learners: nodes.iter().map(|node| node.id).collect(),
            voters,
        }
    }

    /// Returns the members that should lead a broker set, the best first. While the preferred leader cannot, its zone stands in for it.
    pub(super) fn leaders_of(&self, set: &SetRecord) -> Vec<NodeId> {
        let mut leaders = vec![set.leader];
        self.cluster.topology().read(|topology| {
            let layout = topology.members().layout();
            if let zone @ Some(_) = layout.zone(set.leader) {
                let is_active = |node: NodeId| {
                    topology
                        .members()
                        .node(node)
                        .is_some_and(|node| node.state == NodeState::Active)
                };
                leaders.extend(
                    set.members
                        .iter()
                        .filter(|node| layout.zone(**node) == zone && is_active(**node)),
                );
            }
        });
        leaders[1..].sort_by_key(|node| *node != self.cluster.node());
        self.cluster.tiering().leaders_with_bucket(set, leaders)
    }

    /// Takes the next step towards the wanted members, if this node leads the group.
    pub(super) async fn align(
        &self,
        set: SetId,
        group: &Group,
        desired: impl FnOnce(Duration) -> DesiredMembership,
        leading: &mut LeadingSince,
    ) {
        if !group.is_leader() {
            leading.remove(&set);
            return;
        }
        let led_for = leading.entry(set).or_insert_with(Instant::now).elapsed();
        let desired = desired(led_for);
        if desired.voters.is_empty() {
            return;
        }
        let step = tokio::select! {
            step = timeout(STEP_TIMEOUT, self.step(group, &desired, led_for)) => step,
            () = self.cluster.supervisor().stopping() => return,
        };
        if let Err(error) = step.unwrap_or(Err(RaftError::OutcomeUnknown)) {
            tracing::debug!(%set, %error, "a membership change is not complete and will be retried");
        }
    }

    /// Takes one step in a group that this node has led for `led_for`.
    async fn step(
        &self,
        group: &Group,
        desired: &DesiredMembership,
        led_for: Duration,
    ) -> Result<(), RaftError> {
        let (own, now) = (self.cluster.pipe().node, group.members());
        let mut members = desired.voters.union(&desired.learners);
        let unknown_or_moved = members.find_map(|node| {
            let known = now.voters.get(node).or_else(|| now.learners.get(node));
            // The group must store current addresses: its members need them when the whole cluster restarts.
            let at = |topology: &Topology| Some(topology.members().node(*node)?.address.clone());
            let address = self.cluster.topology().read(at)?;
            let moved = !address.is_empty() && known != Some(&address);
            (moved || known.is_none()).then_some((*node, address))
        });
        if let Some((node, address)) = unknown_or_moved {
            return group.add_learner(node, address).await;
        }
        let last = group.metrics().last_log.unwrap_or(0);
        let (replication, ages) = (group.replication(), group.last_contact().members);
        let age = |node: &NodeId| ages.get(node).copied().flatten();
        let heard_within =
            |node: &NodeId, limit| *node == own || age(node).is_some_and(|age| age < limit);
        let caught_up = |node: &NodeId| {
            let matched = replication.get(node).copied().flatten();
            matched.is_some_and(|matched| matched + CAUGHT_UP_LAG_MAX >= last)
        };
        if !now.voters.keys().eq(desired.voters.iter()) || !group.members_settled() {
            let voters = || desired.voters.iter();
            let ready = voters().all(|node| now.voters.contains_key(node) || caught_up(node));
            // Without a quorum of the new voters, the change would stop a group that works.
            let reachable = voters().filter(|node| heard_within(node, UNREACHABLE_AFTER));
            if !ready || reachable.count() * 2 <= desired.voters.len() {
                return Ok(());
            }
            // A new voter may replace the only copy outside the majority's zone, so it must have the old entries.
            let distant = self.cluster.distant_voters(voters().copied());
            for node in distant
                .into_iter()
                .filter(|node| !now.voters.contains_key(node))
            {
                if !stores_in_time(group, &[node], last, STORED_WITHIN).await {
                    return Ok(());
                }
            }
            group.set_voters(desired.voters.clone(), true).await?;
        }
        let can_lead = |node: &NodeId| {
            caught_up(node)
                && heard_within(node, RECENT_CONTACT)
                && (*node == own || self.cluster.monitor().health().may_lead(*node))
        };
        if !desired.voters.contains(&own) {
            let preferred = desired.leaders.iter().copied();
            let mut others = preferred.chain(desired.voters.iter().copied());
            if let Some(successor) = others.find(|node| *node != own && can_lead(node)) {
                return group.transfer_leadership(successor).await;
            }
        } else if led_for >= YIELD_AFTER {
            // The candidates store at the same time, so they share one deadline.
            let deadline = Instant::now() + STORED_WITHIN;
            for &successor in &desired.leaders {
                if successor == own {
                    break;
                }
                let left = deadline.saturating_duration_since(Instant::now());
                if can_lead(&successor) && stores_in_time(group, &[successor], last, left).await {
                    return group.transfer_leadership(successor).await;
                }
            }
        }
        let is_obsolete = |node: &&NodeId| {
            let is_member = |topology: &Topology| topology.members().node(**node).is_some();
            // A new leader has heard from no node yet.
            let unreachable = age(node).unwrap_or(led_for) >= LEARNER_SILENCE_MAX;
            let named = desired.voters.contains(node) || desired.learners.contains(node);
            **node != own && !named && (unreachable || !self.cluster.topology().read(is_member))
        };
        match now.learners.keys().find(is_obsolete) {
            Some(node) => group.remove_learner(*node).await,
            None => Ok(()),
        }
    }
}
