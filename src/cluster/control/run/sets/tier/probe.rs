//! Checks that this node can use the bucket. If it cannot and another member can, that one leads the broker set.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{PROBE_INTERVAL, note_problem};
use crate::run::sets::Cluster;
use leveret_base::NodeId;
use leveret_replication::peer::BucketAccess;
use leveret_replication::tier::TierError;
use leveret_topology::{NodeState, SetRecord};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Within this time all nodes notice an outage of the bucket, which then moves no leadership.
const LOST_AFTER: Duration = Duration::from_secs(15);

impl Cluster {
    async fn probe_bucket(&self) -> Result<(), TierError> {
        let used = self
            .sets()
            .find(|(set, _)| self.needed_home_of(*set).is_some());
        if let Some((set, _)) = used {
            self.check_server(set).await?;
        }
        match self.tier().bucket() {
            Some(bucket) => Ok(bucket.probe().await?),
            None => Ok(()),
        }
    }

    /// Returns the member that should lead a set: the preferred one, unless it lacks the bucket and an active member has it.
    pub(in crate::run) fn leader_with_bucket(&self, set: &SetRecord) -> NodeId {
        let access_of = |node| match node == self.node() {
            true => Some(self.tier().access()),
            false => self.neighbours().bucket_access_of(node),
        };
        if access_of(set.leader) != Some(BucketAccess::Lacking) {
            return set.leader;
        }
        let mut others = set.members.clone();
        others.retain(|node| access_of(*node) == Some(BucketAccess::Working));
        // A leader keeps its set during a brief failure.
        if access_of(self.node()) == Some(BucketAccess::Unknown) {
            others.push(self.node());
        }
        self.topology().read(|topology| {
            let state_of = |node| Some(topology.members().node(node)?.state);
            others.retain(|node| state_of(*node) == Some(NodeState::Active));
        });
        let nearest = others.into_iter().min_by_key(|node| *node != self.node());
        nearest.unwrap_or(set.leader)
    }
}

/// Runs until the node stops.
pub async fn probe(cluster: Arc<Cluster>) {
    let (service, mut failing_since) = (cluster.tier(), None);
    loop {
        let error = cluster.probe_bucket().await.err();
        failing_since = error.as_ref().and(failing_since.or(Some(Instant::now())));
        *service.access.lock() = match failing_since {
            _ if service.bucket().is_none() => BucketAccess::Lacking,
            None => BucketAccess::Working,
            Some(since) if since.elapsed() < LOST_AFTER => BucketAccess::Unknown,
            Some(_) => BucketAccess::Lacking,
        };
        note_problem(&service.problem, None, error);
        service.node.trim_cache();
        sleep(failing_since.map_or(PROBE_INTERVAL, |_| RETRY_INTERVAL)).await;
    }
}
