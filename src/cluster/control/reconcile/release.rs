//! Stops and deletes the replicas that this node no longer needs, while it runs.
//!
//! A replica that was reassigned becomes a learner, and keeps serving this node's clients. The node then asks the set's leader to release
//! it. The leader agrees once it has buffered this node's results from the replica's last entry on, and removes the learner. The node
//! switches its clients to a watch from that entry, stops the replica and deletes its files.
//!
//! A replica that the leader dropped while this node was unreachable is released without that condition. If no member has the missing
//! results, the node's unconfirmed publishes to the set are rejected and its consumers there are cancelled.
//!
//! The task that starts replicas does this too, so a replica never starts while its predecessor stops.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use leveret_base::SetId;
use leveret_raft::Group;
use leveret_topology::SetRecord;

use crate::reconcile::Reconciler;
use crate::reconcile::leftovers::Leftovers;
use leveret_replication::peer::HostedSet;
use leveret_replication::peer::control::{PeerRequest, PeerResponse, ReleaseRequest};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A replica that considers itself a voter asks at this interval, because it may have missed its removal.
const VOTER_REQUEST_INTERVAL: Duration = Duration::from_secs(3);
/// A learner that cannot catch up with the leader's buffer within this time is released without it.
/// It waits equally long until tiered storage has recorded the new members.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// For each reassigned replica, the last time at which it asked as a voter, or else was first seen to be reassigned.
#[derive(Debug, Default)]
pub(crate) struct Releases(BTreeMap<SetId, Instant>);

impl Reconciler {
    /// Stops and deletes the replicas of removed sets, and those that their leaders release.
    pub(crate) async fn release_replicas(
        &self,
        releases: &mut Releases,
        leftovers: &mut Leftovers,
    ) {
        let before = std::mem::take(&mut releases.0);
        for set in self.cluster.table().used() {
            if self
                .cluster
                .topology()
                .read(|topology| topology.members().is_removed(set))
            {
                self.drop_removed_set(set, leftovers).await;
                continue;
            }
            let (Some(record), Some(group)) = (
                self.record_without_this_node(set),
                self.cluster.group_of(set),
            ) else {
                continue;
            };
            let since = before.get(&set).copied().unwrap_or_else(Instant::now);
            let since = releases.0.entry(set).or_insert(since);
            let is_voter = group
                .members()
                .voters
                .contains_key(&self.cluster.pipe().node);
            if is_voter {
                if since.elapsed() < VOTER_REQUEST_INTERVAL {
                    continue;
                }
                *since = Instant::now();
            }
            let may_wait = since.elapsed() < CATCH_UP_TIMEOUT;
            if !self.cluster.supervisor().is_stopping()
                && self.request_release(&record, may_wait).await
            {
                self.stop_replica(set).await;
                tracing::info!(%set, "the set's leader has released the replica here; this node's clients now use the other replicas");
                // If the replica was assigned to this node again in the meantime, it restarts with its files.
                match self.record_without_this_node(set) {
                    // This may be the only copy outside the set's home zone.
                    Some(record) if record.home_zone.is_some() => leftovers.add(set),
                    Some(_) => self.delete_replica(set, leftovers).await,
                    None => {}
                }
            }
        }
    }

    fn record_without_this_node(&self, set: SetId) -> Option<SetRecord> {
        self.cluster.topology().read(|topology| {
            let record = topology.members().set(set)?;
            (!record.members.contains(&self.cluster.pipe().node)).then(|| record.clone())
        })
    }

    async fn drop_removed_set(&self, set: SetId, leftovers: &mut Leftovers) {
        let Some(remote) = self.cluster.table().remote(set) else {
            return;
        };
        if remote.has_replica() {
            self.stop_replica(set).await;
            self.delete_replica(set, leftovers).await;
        }
        remote.mark_removed();
        self.cluster.table().mark_removed(set);
    }

    /// Switches this node's clients to a watch, and stops the replica.
    pub(super) async fn stop_replica(&self, set: SetId) {
        let Some(remote) = self.cluster.table().remote(set) else {
            return;
        };
        self.cluster.table().mark_not_hosted(set);
        let group = remote.detach_replica().await;
        self.cluster.options().hub.remove(set);
        if let Some(group) = group
            && let Err(error) = group.shutdown().await
        {
            tracing::debug!(%set, %error, "a replica that is no longer needed did not stop cleanly");
        }
    }

    /// Asks the set's members to release the replica here. Returns true if the leader has done so.
    async fn request_release(&self, record: &SetRecord, may_wait: bool) -> bool {
        let handle = self.cluster.table().get(record.id);
        // This is `None` for a replica that does not serve the clients, because they still use their watch.
        let applied =
            handle.and_then(|handle| handle.with(|replica| replica.machine().applied_index()));
        let request = PeerRequest::ReleaseReplica(ReleaseRequest {
            set: record.id,
            node: self.cluster.pipe().node,
            generation: record.generation,
            applied: applied.unwrap_or(0),
            needs_results: may_wait && applied.is_some(),
        });
        let (links, request) = (&self.cluster.options().links, &request.encode());
        let unreachable = self.cluster.monitor().health().unreachable();
        let members = record
            .members
            .iter()
            .filter(|node| !unreachable.contains(node));
        let responses = members.map(|node| links.control(*node, request.clone()));
        let mut responses: FuturesUnordered<_> = responses.collect();
        let released = async {
            while let Some(response) = responses.next().await {
                if response.is_ok_and(|bytes| {
                    matches!(PeerResponse::decode(&bytes), Ok(PeerResponse::Acknowledged))
                }) {
                    return true;
                }
            }
            false
        };
        timeout(REQUEST_TIMEOUT, released).await.unwrap_or(false)
    }

    /// Handles [`PeerRequest::ReleaseReplica`].
    pub(crate) async fn handle_release(&self, request: ReleaseRequest) -> PeerResponse {
        match self.try_release(request).await {
            Ok(()) => PeerResponse::Acknowledged,
            Err(reason) => PeerResponse::Refused(reason.to_owned()),
        }
    }

    async fn try_release(&self, request: ReleaseRequest) -> Result<(), &'static str> {
        let ReleaseRequest { set, node, .. } = request;
        let remote = self
            .cluster
            .table()
            .remote(set)
            .ok_or("this node has no replica of the set")?;
        let lock = timeout(REQUEST_TIMEOUT, remote.membership_change.lock()).await;
        let _lock = lock.map_err(|_| "another membership change is under way")?;
        let hosted = self.cluster.options().hub.hosted(set);
        let leading = hosted.filter(|hosted| hosted.group.as_ref().is_some_and(Group::is_leader));
        let Some(HostedSet {
            group: Some(group),
            ring,
            ..
        }) = leading
        else {
            return Err("this node does not lead the set");
        };
        let is_reassigned = self.cluster.topology().read(|topology| {
            let record = topology.members().set(set);
            record.is_some_and(|record| {
                record.generation == request.generation && !record.members.contains(&node)
            })
        });
        // A leader that is behind the replica may have been replaced.
        if !is_reassigned || group.metrics().applied.unwrap_or(0) < request.applied {
            return Err("this node's view of the set differs from the sender's");
        }
        let members = group.members();
        if members.voters.contains_key(&node) || !group.members_settled() {
            return Err("the set may still need the replica's vote");
        }
        if !members.learners.contains_key(&node) {
            return Ok(());
        }
        if request.needs_results && !ring.has_events_after(node, request.applied) {
            return Err("the replica must catch up before a watch can continue from it");
        }
        match timeout(REQUEST_TIMEOUT, group.remove_learner(node)).await {
            Ok(Ok(())) => Ok(()),
            _ => Err("the removal of the learner is not complete"),
        }
    }
}
