//! Checks that this node can use the bucket. If it cannot and another member can, that one leads the broker set.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{PROBE_INTERVAL, note_problem};
use crate::sets::Cluster;
use crate::sets::services::Tiering;
use leveret_base::NodeId;
use leveret_replication::peer::BucketAccess;
use leveret_replication::tier::TierError;
use leveret_topology::{NodeState, SetRecord};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Within this time all nodes notice an outage of the bucket, which then moves no leadership.
const LOST_AFTER: Duration = Duration::from_secs(15);

impl Tiering<'_> {
    async fn probe_bucket(self) -> Result<(), TierError> {
        let used = self
            .cluster
            .sets()
            .find(|(set, _)| self.needed_home_of(*set).is_some());
        if let Some((set, _)) = used {
            self.check_server(set).await?;
        }
        match self.cluster.tier().bucket() {
            Some(bucket) => Ok(bucket.probe().await?),
            None => Ok(()),
        }
    }

    /// Changes the members that should lead a set, the best first, if this node or one of them lacks the bucket.
    pub(crate) fn leaders_with_bucket(self, set: &SetRecord, leaders: Vec<NodeId>) -> Vec<NodeId> {
        let mut active = set.members.clone();
        self.cluster.topology().read(|topology| {
            let state_of = |node| Some(topology.members().node(node)?.state);
            active.retain(|node| state_of(*node) == Some(NodeState::Active));
        });
        choose_leaders(self.cluster.node(), leaders, active, |node| {
            match node == self.cluster.node() {
                true => Some(self.cluster.tier().access()),
                false => self.cluster.neighbours().bucket_access_of(node),
            }
        })
    }
}

/// Returns those of the `preferred` members that have the bucket, and then all `active` ones that have it, because any member may be down
/// or too slow to take over. The preferred ones stay if neither they nor this node lack the bucket, or if no member has it.
fn choose_leaders(
    own: NodeId,
    preferred: Vec<NodeId>,
    mut active: Vec<NodeId>,
    access_of: impl Fn(NodeId) -> Option<BucketAccess>,
) -> Vec<NodeId> {
    let is_lacking = |node: &NodeId| access_of(*node) == Some(BucketAccess::Lacking);
    if !is_lacking(&own) && !preferred.iter().any(is_lacking) {
        return preferred;
    }
    active.sort_by_key(|node| *node != own);
    let mut leaders = [preferred.as_slice(), &active].concat();
    leaders.retain(|node| match access_of(*node) {
        Some(BucketAccess::Working) => true,
        // A leader keeps its set during a brief failure.
        Some(BucketAccess::Unknown) => *node == own,
        Some(BucketAccess::Lacking) | None => false,
    });
    if leaders.is_empty() {
        preferred
    } else {
        leaders
    }
}

/// Runs until the node stops.
pub async fn probe(cluster: Arc<Cluster>) {
    let (service, mut failing_since) = (cluster.tier(), None);
    loop {
        let error = cluster.tiering().probe_bucket().await.err();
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

#[cfg(test)]
mod test {
    use super::*;
    use BucketAccess::{Lacking, Unknown, Working};

    /// Returns the choice of node 2 among the nodes 1 to 3.
    fn chosen(preferred: &[u64], access: [Option<BucketAccess>; 3]) -> Vec<u64> {
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect();
        let access_of = |node: NodeId| access[node.0 as usize - 1];
        let leaders = choose_leaders(NodeId(2), ids(preferred), ids(&[1, 2, 3]), access_of);
        leaders.iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_leader_without_the_bucket_yields_to_any_member_that_has_it() {
        let only_this_lacks = [Working, Lacking, Working].map(Some);
        assert_eq!(chosen(&[2], only_this_lacks), [1, 3]);
        assert_eq!(chosen(&[3, 2], only_this_lacks)[..2], [3, 1]);
        // The preferred leader is down.
        assert_eq!(chosen(&[1], [None, Some(Lacking), Some(Working)]), [3]);
    }

    #[test]
    fn a_leader_does_not_yield_to_a_member_without_the_bucket() {
        assert_eq!(chosen(&[1], [Lacking, Working, Working].map(Some))[0], 2);
        assert_eq!(chosen(&[1], [Lacking, Unknown, Lacking].map(Some)), [2]);
        assert_eq!(chosen(&[1, 3], [None, Some(Working), Some(Lacking)]), [2]);
    }

    #[test]
    fn an_outage_of_the_bucket_moves_no_leadership() {
        assert_eq!(chosen(&[2], [Working, Unknown, Working].map(Some)), [2]);
        assert_eq!(chosen(&[2], [Unknown, Lacking, Lacking].map(Some)), [2]);
    }
}
