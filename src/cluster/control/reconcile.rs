//! Makes this node match the topology's records: starts its replicas, and changes the members and leaders of the groups that it leads.
//!
//! One task compares the records with the Raft groups whenever the topology changes and every [`CHECK_INTERVAL`], and takes the next step
//! for each group. A step that fails is repeated, so any leader can finish a change that another one began.
//!
//! [`crate::reconcile::release`] stops and deletes a replica that was reassigned. [`crate::planner`] decides the contents of the records.

pub(crate) mod leftovers;
pub(crate) mod release;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use leveret_base::{HashSet, NodeId, SetId};
use leveret_runtime::Supervisor;
use leveret_topology::{NodeRecord, SetRecord};

use crate::reconcile::leftovers::Leftovers;
use crate::reconcile::release::Releases;
use crate::sets::lifecycle::LeaveReason;
use crate::sets::{Cluster, StartError};
use crate::voter_changes::{DesiredMembership, LeadingSince, VoterChanges};
use leveret_replication::peer::HostedSet;
use leveret_replication::set_handle::SetHandle;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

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

/// Makes this node's replicas match the records.
pub(crate) struct Reconciler {
    cluster: Arc<Cluster>,
    voters: VoterChanges,
    /// The sets whose replicas must restart.
    restarts: Mutex<BTreeSet<SetId>>,
}

impl Reconciler {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            voters: VoterChanges::new(cluster),
            restarts: Mutex::default(),
        }
    }

    /// Has the replica here stopped and started again. Its clients use a watch meanwhile.
    pub(super) fn restart_replica(&self, set: SetId) {
        self.restarts.lock().insert(set);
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
                learners: BTreeSet::new(),
                leaders: self.voters.leaders_of(set),
            };
            self.voters.align(set.id, &group, desired, leading).await;
        }
        self.voters.align_topology(&nodes, leading).await;
    }

    /// Makes the replica here buffer results for every other node. Even a member may get them from a watch, because any replica may lag.
    fn buffer_for_watchers(&self, set: &SetRecord, nodes: &[NodeRecord]) {
        let Some(HostedSet {
            handle: Some(handle),
            group: Some(_),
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
        let ids = nodes.iter().map(|node| node.id);
        let watchers: HashSet<NodeId> = ids
            .filter(|node| !set.members.contains(node) || *node != self.cluster.pipe().node)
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
        let (lags, is_serving) = (
            cluster.monitor().lags(&group),
            remote.serving_replica().is_some(),
        );
        if let Some(hosted) = cluster.options().hub.hosted(set) {
            let was_closed = hosted.ring.is_closed();
            hosted.ring.set_closed(
                lags || cluster.monitor().is_stalled()
                    || (was_closed && !cluster.monitor().has_caught_up(&group)),
            );
        }
        if is_serving && lags {
            tracing::info!(%set, "this node's replica is behind; its clients use the other replicas until it has caught up");
            table.mark_not_hosted(set);
            remote.fall_back().await;
        } else if !is_serving && cluster.monitor().has_caught_up(&group) && remote.take_over().await
        {
            table.mark_hosted(set);
            tracing::info!(%set, "the replica here now serves this node's clients");
        }
    }
}
