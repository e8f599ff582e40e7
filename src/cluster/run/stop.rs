//! How a node's sets stop, and when there is nothing left to wait for.
//!
//! Need: what is under way ends once a majority has it. When all nodes of a cluster are stopped at once, the last ones would wait
//! for those that have ended for as long as they have patience. Shape: while a node stops it goes on looking who is there, and is
//! forsaken when nobody leads the sets that it sent something to, and half of their members give no answer.
//! Invariant: only what was never confirmed is given up; it may still be done if it reached a log.
//! Not here: what stops in which order (the node), who is there ([`super::neighbours`]).

use std::time::Duration;

use super::placement::has_quorum;
use super::start::Cluster;
use leveret_base::{NodeId, SetId};
use leveret_raft::Group;

const LOOK_EVERY: Duration = Duration::from_millis(200);

impl Cluster {
    /// Gives every leadership to another member that is there.
    pub async fn yield_leaderships(&self) {
        let groups = self.broker_groups().map(|(_, group)| group);
        let yields = groups.chain([self.topology_group()]);
        let yields = yields.map(Group::yield_leadership);
        futures_util::future::join_all(yields).await;
    }

    /// Stops every replica: hands leaderships over, snapshot, close.
    pub async fn stop(&self) {
        let groups = self.broker_groups().map(|(_, group)| group);
        let stops = groups.chain([self.topology_group()]).map(Group::shutdown);
        for stopped in futures_util::future::join_all(stops).await {
            if let Err(error) = stopped {
                tracing::warn!(%error, "a replica did not stop cleanly");
            }
        }
    }

    /// Completes when nothing that a node which stops has under way can come to its end.
    pub async fn forsaken(&self) {
        while !self.is_forsaken() {
            if self.supervisor.is_stopping() {
                // Whoever looked until then has ended.
                self.neighbours.look().await;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    fn is_forsaken(&self) -> bool {
        let busy = self.table.outboxes().filter(|(_, pipe)| pipe.is_busy());
        let mut busy: Vec<SetId> = busy.map(|(set, _)| set).collect();
        busy.extend(self.topology_outbox.is_busy().then_some(SetId::TOPOLOGY));
        let (leaders, silent) = (self.leaders(), self.neighbours.silent_nodes());
        let stands_still = |set: &SetId| {
            let leader = leaders.get(set).copied().flatten();
            let unled = leader.is_none_or(|leader| silent.contains(&leader));
            unled && !has_quorum(&self.members_of(*set), &silent)
        };
        !busy.is_empty() && busy.iter().all(stands_still)
    }

    /// Who votes in a set.
    fn members_of(&self, set: SetId) -> Vec<NodeId> {
        if set == SetId::TOPOLOGY {
            return self.topology_group().members().voters.into_keys().collect();
        }
        let members = self
            .topology
            .read(|topology| topology.set(set).map(|set| set.members.clone()));
        members.unwrap_or_default()
    }
}
