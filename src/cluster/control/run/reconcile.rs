//! Makes this node match the topology's records: starts its replicas, and changes the members and leaders of the groups that it leads.
//!
//! One task compares the records with the Raft groups whenever the topology changes and every [`CHECK_INTERVAL`], and takes the next step
//! for each group. A step that fails is repeated, so any leader can finish a change that another one began.
//!
//! [`super::release`] stops and deletes a replica that was reassigned. Below feature level 6, such a replica instead keeps serving this
//! node's clients as a learner until the node stops. If the leader dropped it while the node was unreachable, the node then asks to become
//! a learner again ([`PeerRequest::Follow`]). [`super::planner`] decides the contents of the records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use leveret_base::{ClusterLevel, HashMap, HashSet, NodeId, SetId};
use leveret_raft::{Group, RaftError};
use leveret_runtime::Supervisor;
use leveret_topology::{NodeRecord, NodeState, SetRecord, Topology};

use super::controller::UNREACHABLE_AFTER;
use super::leftovers::Leftovers;
use super::release::Releases;
use super::start::{Cluster, StartError};
use leveret_replication::peer::HostedSet;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::set_handle::SetHandle;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A learner that is at most this many entries behind the leader may become a voter.
const CAUGHT_UP_LAG_MAX: u64 = 256;
/// A learner that the records do not name is dropped after being unreachable for this long.
const LEARNER_SILENCE_MAX: Duration = Duration::from_secs(10);
/// Leadership is transferred only to a node that answered within this time.
const RECENT_CONTACT: Duration = Duration::from_secs(1);
/// A new leader waits this long before it yields to the preferred one, which may still be unhealthy.
const YIELD_AFTER: Duration = Duration::from_secs(5);
/// A step that takes longer is repeated later, so that one group without quorum does not delay the others.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval and time limit of [`PeerRequest::Follow`].
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);

/// The time since which this node has led each group.
pub(super) type LeadingSince = HashMap<SetId, Instant>;

/// The members that a group should have.
struct DesiredMembership {
    voters: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
    leader: Option<NodeId>,
}

/// Nodes that recently asked to be learners of a set, and when they last asked.
#[derive(Debug, Default)]
pub(super) struct FollowRequests(Mutex<BTreeMap<(SetId, NodeId), Instant>>);

impl FollowRequests {
    fn learners_of(&self, set: &SetRecord, nodes: &[NodeRecord]) -> BTreeSet<NodeId> {
        let mut requests = self.0.lock();
        requests.retain(|_, requested_at| requested_at.elapsed() < LEARNER_SILENCE_MAX);
        let ids = nodes.iter().map(|node| node.id);
        ids.filter(|node| requests.contains_key(&(set.id, *node)))
            .collect()
    }
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>, supervisor: Supervisor) {
    let mut changed = cluster.topology.changes();
    let mut leading = LeadingSince::default();
    let mut leftovers = Leftovers::find(&cluster);
    let mut releases = Releases::default();
    loop {
        if cluster
            .topology
            .read(|topology| topology.has_left(cluster.node()))
        {
            tracing::error!("{}", StartError::Removed);
            return cluster.removed.cancel();
        }
        cluster.reconcile(&mut leading).await;
        cluster
            .release_replicas(&mut releases, &mut leftovers)
            .await;
        cluster.check_leftovers(&mut leftovers).await;
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            seen = changed.changed() => if seen.is_err() { return },
            () = supervisor.stopping() => return,
        }
    }
}

/// Requests learner status for each replica here that was reassigned and has no leader, until the cluster reaches feature level 6.
pub async fn follow_reassigned(cluster: Arc<Cluster>) {
    let node = cluster.node();
    while cluster.topology.read(Topology::level) < ClusterLevel::SIXTH {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        let mut requests = Vec::new();
        for (set, group) in cluster.broker_groups() {
            if group.leader().is_some() {
                continue;
            }
            let members = cluster.topology.read(|topology| {
                let record = topology.set(set)?;
                (!record.members.contains(&node)).then(|| record.members.clone())
            });
            let links = &cluster.options.links;
            let addresses = members.into_iter().flatten();
            for address in addresses.filter_map(|member| links.address(member)) {
                let request = PeerRequest::Follow { set, node }.encode();
                requests.push(async move { links.control(&address, request).await });
            }
        }
        // Only the leader acts on a request. One that fails is sent again in the next round.
        drop(timeout(FOLLOW_INTERVAL, futures_util::future::join_all(requests)).await);
    }
}

impl Cluster {
    /// Handles [`PeerRequest::Follow`].
    pub(super) fn handle_follow(&self, set: SetId, node: NodeId) -> PeerResponse {
        let is_member = self.topology.read(|topology| topology.node(node).is_some());
        if is_member && self.group_of(set).is_some_and(|group| group.is_leader()) {
            let mut requests = self.follow_requests.0.lock();
            requests.insert((set, node), Instant::now());
        }
        PeerResponse::Acknowledged
    }

    async fn reconcile(&self, leading: &mut LeadingSince) {
        let (nodes, sets) = self.records();
        for set in &sets {
            if set.members.contains(&self.pipe.node) {
                self.start_replica(set).await;
            }
            self.serve_from_replica(set.id).await;
        }
        for set in &sets {
            self.buffer_for_watchers(set, &nodes);
        }
        for set in &sets {
            let (Some(remote), Some(group)) = (self.table.remote(set.id), self.group_of(set.id))
            else {
                continue;
            };
            let _lock = remote.membership_change.lock().await;
            let desired = |_| DesiredMembership {
                voters: set.members.iter().copied().collect(),
                learners: self.follow_requests.learners_of(set, &nodes),
                leader: Some(set.leader),
            };
            self.align(set.id, &group, desired, leading).await;
        }
        self.align_topology(&nodes, leading).await;
    }

    /// Makes the replica here buffer results for the nodes that get them from a watch. A new member is one of them until it has caught up.
    fn buffer_for_watchers(&self, set: &SetRecord, nodes: &[NodeRecord]) {
        let Some(HostedSet {
            handle: Some(handle),
            group: Some(group),
            ring,
            ..
        }) = self.options.hub.hosted(set.id)
        else {
            return;
        };
        let was_watcher = |node: &NodeId| *node != self.pipe.node && ring.buffers_for(*node);
        if set.members.iter().any(was_watcher) {
            ring.announce_progress();
        }
        let is_catching_up = |node: &NodeId| {
            was_watcher(node)
                && (ring.is_watched_by(*node) || !group.members().voters.contains_key(node))
        };
        let ids = nodes.iter().map(|node| node.id);
        let watchers: HashSet<NodeId> = ids
            .filter(|node| !set.members.contains(node) || is_catching_up(node))
            .collect();
        if !ring.has_remote_nodes(&watchers) {
            handle
                .with(|replica| ring.set_remote_nodes(watchers, replica.machine().applied_index()));
        }
    }

    /// Takes the next step towards the topology's wanted members, if this node leads it.
    pub(super) async fn align_topology(&self, nodes: &[NodeRecord], leading: &mut LeadingSince) {
        let desired = |led_for| self.desired_topology_membership(nodes, led_for);
        self.align(SetId::TOPOLOGY, &self.topology_group, desired, leading)
            .await;
    }

    /// Returns the members that the topology should have, when this node has led it for `led_for`.
    fn desired_topology_membership(
        &self,
        nodes: &[NodeRecord],
        led_for: Duration,
    ) -> DesiredMembership {
        let health = self.node_health(nodes);
        let current: BTreeSet<NodeId> = self.topology_group.members().voters.into_keys().collect();
        // A new leader does not know yet which nodes answer.
        let voters = match led_for < RECENT_CONTACT {
            true => current,
            false => self.wanted_topology_voters(nodes, &current, &health),
        };
        let may_lead = |node: &&NodeRecord| {
            let is_reachable = !health.unreachable.contains(&node.id);
            node.state == NodeState::Active && is_reachable && voters.contains(&node.id)
        };
        let leaders = nodes.iter().filter(may_lead).map(|node| node.id);
        DesiredMembership {
            leader: leaders.min_by_key(|node| *node != self.pipe.node),
            learners: nodes.iter().map(|node| node.id).collect(),
            voters,
        }
    }

    /// Starts a replica of a set that this node has reached through other nodes so far.
    pub(super) async fn start_replica(&self, set: &SetRecord) {
        let Some(SetHandle::Remote { remote, .. }) = self.set(set.id) else {
            return;
        };
        if !remote.has_replica() {
            match self.host(set).await {
                Ok(()) => tracing::info!(set = %set.id, "started a replica"),
                Err(error) => tracing::error!(set = %set.id, %error, "cannot start a replica"),
            }
        }
    }

    /// Lets a new replica take over the node's pipe to its set, once it has caught up.
    async fn serve_from_replica(&self, set: SetId) {
        if let Some(remote) = self.table.remote(set)
            && remote.take_over().await
        {
            self.table.mark_hosted(set);
            tracing::info!(%set, "the new replica now serves this node's clients");
        }
    }

    /// Takes the next step towards the wanted members, if this node leads the group.
    async fn align(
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
            () = self.supervisor.stopping() => return,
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
        let (own, now) = (self.pipe.node, group.members());
        let mut members = desired.voters.union(&desired.learners);
        let unknown_or_moved = members.find_map(|node| {
            let known = now.voters.get(node).or_else(|| now.learners.get(node));
            // The group must store current addresses: its members need them when the whole cluster restarts.
            let at = |topology: &Topology| Some(topology.node(*node)?.address.clone());
            let address = self.topology.read(at)?;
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
            group.set_voters(desired.voters.clone(), true).await?;
        }
        let can_lead = |node: &NodeId| caught_up(node) && heard_within(node, RECENT_CONTACT);
        let preferred = desired.leader.filter(can_lead);
        let successor = match desired.voters.contains(&own) {
            true => preferred.filter(|leader| *leader != own && led_for >= YIELD_AFTER),
            false => preferred.or_else(|| desired.voters.iter().copied().find(can_lead)),
        };
        if let Some(successor) = successor {
            return group.transfer_leadership(successor).await;
        }
        let is_obsolete = |node: &&NodeId| {
            let is_member = |topology: &Topology| topology.node(**node).is_some();
            // A new leader has heard from no node yet.
            let unreachable = age(node).unwrap_or(led_for) >= LEARNER_SILENCE_MAX;
            let named = desired.voters.contains(node) || desired.learners.contains(node);
            **node != own && !named && (unreachable || !self.topology.read(is_member))
        };
        match now.learners.keys().find(is_obsolete) {
            Some(node) => group.remove_learner(*node).await,
            None => Ok(()),
        }
    }
}
