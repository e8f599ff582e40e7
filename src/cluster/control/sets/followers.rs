//! Lets the leader of a Raft group wait until a follower has stored its entries.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Cluster;
use leveret_base::NodeId;
use leveret_raft::Group;

const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Returns whether one of `followers` has the entries up to `last` on its disk within `limit`. A follower answers heartbeats even while
/// its disk is stalled.
pub(crate) async fn stores_in_time(
    group: &Group,
    followers: &[NodeId],
    last: u64,
    limit: Duration,
) -> bool {
    let has_stored = |node: &NodeId| group.replication().get(node).copied().flatten() >= Some(last);
    let stored = async {
        while !followers.iter().any(has_stored) {
            sleep(CHECK_INTERVAL).await;
        }
    };
    timeout(limit, stored).await.is_ok()
}

impl Cluster {
    /// Returns the `voters` outside the zone that holds their majority, if a zone does.
    pub(crate) fn distant_voters(&self, voters: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let voters = Vec::from_iter(voters);
        self.topology()
            .read(|topology| topology.members().layout().distant_voters(&voters))
    }

    /// If one zone holds a group's majority, waits until a voter in another has the entries up to `last`. Returns false after `limit`.
    pub(crate) async fn await_distant_copy(
        &self,
        group: &Group,
        last: u64,
        limit: Duration,
    ) -> bool {
        let distant = self.distant_voters(group.members().voters.into_keys());
        distant.is_empty() || stores_in_time(group, &distant, last, limit).await
    }
}
