//! Makes this node match the topology's records: starts its replicas, and changes the members and leaders of the groups that it leads.
//!
//! One task compares the records with the Raft groups whenever the topology changes and every [`CHECK_INTERVAL`], and takes the next step
//! for each group. A step that fails is repeated, so any leader can finish a change that another one began.
//!
//! [`crate::run::reconcile::release`] stops and deletes a replica that was reassigned. Below feature level 6, such a replica instead keeps
//! serving this node's clients as a learner until the node stops. If the leader dropped it while the node was unreachable, the node then
//! asks to become a learner again ([`PeerRequest::Follow`]). [`crate::run::planner`] decides the contents of the records.

pub(crate) mod leftovers;
pub(crate) mod release;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use leveret_base::{Feature, HashSet, NodeId, SetId};
use leveret_runtime::Supervisor;
use leveret_topology::{NodeRecord, SetRecord};

use crate::run::reconcile::leftovers::Leftovers;
use crate::run::reconcile::release::Releases;
use crate::run::sets::lifecycle::LeaveReason;
use crate::run::sets::{Cluster, StartError};
use crate::run::voter_changes::{
    DesiredMembership, LEARNER_SILENCE_MAX, LeadingSince, VoterChanges,
};
use leveret_replication::peer::HostedSet;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::set_handle::SetHandle;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval and time limit of [`PeerRequest::Follow`].
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);

/// Nodes that recently asked to be learners of a set, and when they last asked.
#[derive(Debug, Default)]
struct FollowRequests(Mutex<BTreeMap<(SetId, NodeId), Instant>>);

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
pub async fn run(reconciler: Arc<Reconciler>, supervisor: Supervisor) {
    let cluster = &reconciler.cluster;
    let mut changed = cluster.topology().changes();
    let mut leading = LeadingSince::default();
    let mut leftovers = Leftovers::find(cluster);
    let mut releases = Releases::default();
    loop {
        if cluster
            .topology()
            .read(|topology| topology.members().has_left(cluster.node()))
        {
            tracing::error!("{}", StartError::Removed);
            return cluster.lifecycle().leave(LeaveReason::Removed);
        }
        reconciler.reconcile(&mut leading).await;
        reconciler
            .release_replicas(&mut releases, &mut leftovers)
            .await;
        reconciler.check_leftovers(&mut leftovers).await;
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            seen = changed.changed() => if seen.is_err() { return },
            () = supervisor.stopping() => return,
        }
    }
}

/// Requests learner status for each replica here that was reassigned and has no leader, until the cluster reaches feature level 6.
pub async fn follow_reassigned(reconciler: Arc<Reconciler>) {
    let cluster = &reconciler.cluster;
    let node = cluster.node();
    while !cluster.topology().has(Feature::ReplicaRelease) {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        let mut requests = Vec::new();
        for (set, group) in cluster.broker_groups() {
            if group.leader().is_some() {
                continue;
            }
            let members = cluster.topology().read(|topology| {
                let record = topology.members().set(set)?;
                (!record.members.contains(&node)).then(|| record.members.clone())
            });
            let links = &cluster.options().links;
            for member in members.into_iter().flatten() {
                requests.push(links.control(member, PeerRequest::Follow { set, node }.encode()));
            }
        }
        // Only the leader acts on a request. One that fails is sent again in the next round.
        drop(timeout(FOLLOW_INTERVAL, futures_util::future::join_all(requests)).await);
    }
}

/// Makes this node's replicas match the records.
pub(crate) struct Reconciler {
    cluster: Arc<Cluster>,
    voters: VoterChanges,
    follow_requests: FollowRequests,
    /// The sets whose replicas must restart.
    restarts: Mutex<BTreeSet<SetId>>,
}

impl Reconciler {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            voters: VoterChanges::new(cluster),
            follow_requests: FollowRequests::default(),
            restarts: Mutex::default(),
        }
    }

    /// Has the replica here stopped and started again. Its clients use a watch meanwhile.
    pub(super) fn restart_replica(&self, set: SetId) {
        self.restarts.lock().insert(set);
    }

    /// Handles [`PeerRequest::Follow`].
    pub(super) fn handle_follow(&self, set: SetId, node: NodeId) -> PeerResponse {
        let is_member = self
            .cluster
            .topology()
            .read(|topology| topology.members().node(node).is_some());
        if is_member
            && self
                .cluster
                .group_of(set)
                .is_some_and(|group| group.is_leader())
        {
            let mut requests = self.follow_requests.0.lock();
            requests.insert((set, node), Instant::now());
        }
        PeerResponse::Acknowledged
    }

    async fn reconcile(&self, leading: &mut LeadingSince) {
        let (nodes, sets) = self.cluster.records();
        for set in &sets {
            let must_restart = self.restarts.lock().remove(&set.id);
            if must_restart {
                self.stop_replica(set.id).await;
            }
            if must_restart || set.members.contains(&self.cluster.pipe().node) {
                self.start_replica(set).await;
            }
            self.choose_source(set.id).await;
        }
        for set in &sets {
            self.buffer_for_watchers(set, &nodes);
        }
        for set in &sets {
            let (Some(remote), Some(group)) = (
                self.cluster.table().remote(set.id),
                self.cluster.group_of(set.id),
            ) else {
                continue;
            };
            let _lock = remote.membership_change.lock().await;
            let desired = |_| DesiredMembership {
                voters: set.members.iter().copied().collect(),
                learners: self.follow_requests.learners_of(set, &nodes),
                leaders: self.voters.leaders_of(set),
            };
            self.voters.align(set.id, &group, desired, leading).await;
        }
        self.voters.align_topology(&nodes, leading).await;
    }

    /// Makes the replica here buffer results for the nodes that get them from a watch. A new member is one of them until it has caught up.
    /// From feature level 8 on, it buffers results for every member, because any replica may lag.
    fn buffer_for_watchers(&self, set: &SetRecord, nodes: &[NodeRecord]) {
        let Some(HostedSet {
            handle: Some(handle),
            group: Some(group),
            ring,
            ..
        }) = self.cluster.options().hub.hosted(set.id)
        else {
            return;
        };
        let was_watcher =
            |node: &NodeId| *node != self.cluster.pipe().node && ring.buffers_for(*node);
        if set.members.iter().any(was_watcher) {
            ring.announce_progress();
        }
        let may_fall_back = self
            .cluster
            .topology()
            .has(Feature::WatchesForLaggingReplicas);
        let is_catching_up = |node: &NodeId| match may_fall_back {
            true => *node != self.cluster.pipe().node,
            false => {
                was_watcher(node)
                    && (ring.is_watched_by(*node) || !group.members().voters.contains_key(node))
            }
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

    /// Starts a replica of a set that this node has reached through other nodes so far.
    pub(super) async fn start_replica(&self, set: &SetRecord) {
        let Some(SetHandle::Remote { remote, .. }) = self.cluster.set(set.id) else {
            return;
        };
        if !remote.has_replica() {
            match self.cluster.host(set).await {
                Ok(()) => tracing::info!(set = %set.id, "started a replica"),
                Err(error) => tracing::error!(set = %set.id, %error, "cannot start a replica"),
            }
        }
    }

    /// Serves this node's clients from its replica of a set while that keeps up, and otherwise through a watch.
    async fn choose_source(&self, set: SetId) {
        let (cluster, table) = (&self.cluster, self.cluster.table());
        let (Some(remote), Some(group)) = (table.remote(set), cluster.group_of(set)) else {
            return;
        };
        let (lags, is_serving) = (cluster.lags(&group), remote.serving_replica().is_some());
        if let Some(hosted) = cluster.options().hub.hosted(set) {
            let was_closed = hosted.ring.is_closed();
            hosted.ring.set_closed(
                lags || cluster.is_stalled() || (was_closed && !cluster.has_caught_up(&group)),
            );
        }
        if is_serving && lags && cluster.topology().has(Feature::WatchesForLaggingReplicas) {
            tracing::info!(%set, "this node's replica is behind; its clients use the other replicas until it has caught up");
            table.mark_not_hosted(set);
            remote.fall_back().await;
        } else if !is_serving && cluster.has_caught_up(&group) && remote.take_over().await {
            table.mark_hosted(set);
            tracing::info!(%set, "the replica here now serves this node's clients");
        }
    }
}
