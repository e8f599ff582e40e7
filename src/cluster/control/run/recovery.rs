//! The last step of a start: waits for this node's sets to catch up, and makes their queues match the records.
//!
//! A crash between the two steps of a declaration or a deletion leaves a record without a queue, or a queue without a
//! record. The record decides. A set that has no leader does not keep the node from serving the other sets: it is
//! recovered in the background when it has one again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use tokio::time::timeout;

use super::elections;
use super::queue_repair::queues_of;
use super::start::Cluster;
use leveret_base::{QueueId, SetId};
use leveret_queue::set::Command;
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::waits;

/// A start stops waiting for a set that has had no leader for this long.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Cluster {
    /// Recovers the local set and those of `sets` that have a leader, and leaves the others to background tasks.
    pub(super) async fn recover(self: &Arc<Self>, sets: Vec<SetId>) -> Result<(), SetUnavailable> {
        let status = || {
            let sets = sets.iter().map(|set| self.set_status(*set));
            let all: Vec<String> = sets.chain([self.topology_status()]).collect();
            all.join("; ")
        };
        let recovered = waits::log_slow_wait(status, self.recover_available(&sets)).await?;
        let late = sets.iter().copied().filter(|set| !recovered.contains(set));
        let late: Vec<SetId> = late.collect();
        if !late.is_empty() {
            tracing::warn!(
                "this node starts without waiting for sets {}, which have no leader; their queues are unavailable{}",
                elections::format_sets(&late),
                self.neighbours.unreachable_suffix()
            );
        }
        for set in late {
            let cluster = Arc::clone(self);
            self.supervisor
                .spawn_cancellable("recover a set", async move {
                    while cluster.round_trip(set).await.is_err()
                        || cluster.match_records(&[set]).await.is_err()
                    {
                        if cluster.topology.read(|topology| topology.is_removed(set)) {
                            return;
                        }
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                });
        }
        Ok(())
    }

    /// Returns the sets that were recovered.
    async fn recover_available(&self, sets: &[SetId]) -> Result<Vec<SetId>, SetUnavailable> {
        let caught_up = sets.iter().map(|set| async move {
            tokio::select! {
                reply = self.round_trip(*set) => reply.is_ok().then_some(*set),
                () = self.leaderless(*set) => None,
            }
        });
        let mut available: Vec<SetId> = join_all(caught_up).await.into_iter().flatten().collect();
        available.push(self.local());
        loop {
            let failures = available.iter().map(|set| Box::pin(self.leaderless(*set)));
            let failed = tokio::select! {
                matched = self.match_records(&available) => break matched?,
                ((), failed, _) = select_all(failures) => failed,
            };
            available.remove(failed);
        }
        Ok(available)
    }

    /// Completes when the replica here has known no leader for [`LEADERLESS_MAX`]. Never completes for the local set.
    async fn leaderless(&self, set: SetId) {
        let Some(group) = self.group_of(set) else {
            return std::future::pending().await;
        };
        let mut leadership = group.leadership();
        while leadership
            .wait_for(|now| now.leader.is_none())
            .await
            .is_ok()
        {
            let elected = async {
                leadership
                    .wait_for(|now| now.leader.is_some())
                    .await
                    .is_ok()
            };
            if timeout(LEADERLESS_MAX, elected).await != Ok(true) {
                return;
            }
        }
    }

    /// Sends a command that changes nothing, and waits until the set has applied it and everything before it.
    pub(super) async fn round_trip(&self, set: SetId) -> Result<(), SetUnavailable> {
        let inspect = Command::Inspect {
            queue: QueueId(0),
            touch: false,
        };
        self.set(set)
            .ok_or(SetUnavailable)?
            .request(&inspect)
            .await
            .map(drop)
    }

    /// Deletes the queues of `sets` that have no record, and creates those that have only a record.
    async fn match_records(&self, sets: &[SetId]) -> Result<(), SetUnavailable> {
        let hosted = self.sets().filter(|(set, _)| sets.contains(set));
        let hosted: Vec<_> = hosted
            .map(|(set, handle)| (set, handle, queues_of(handle)))
            .collect();
        // A queue that another node created just now has a record, but this copy of the topology may be behind.
        self.topology_barrier().await?;
        let mut pending = Vec::new();
        for (set, handle, queues) in hosted {
            let (repairs, epoch) = self.find_repairs(set, &queues);
            for (queue, repair) in repairs {
                pending.push(handle.send_request(&self.repair_command(queue, repair, epoch)));
            }
        }
        for reply in pending {
            reply.reply().await?;
        }
        Ok(())
    }

    /// Describes the state of a set for the log.
    fn set_status(&self, set: SetId) -> String {
        match self.table.get(set) {
            Some(handle) => waits::describe_set(handle.group().as_ref(), handle.outbox()),
            None => format!("set {set} is unknown"),
        }
    }

    /// Describes the state of the topology for the log.
    pub(super) fn topology_status(&self) -> String {
        let state = waits::describe_set(Some(&self.topology_group), &self.topology_outbox);
        state + &self.neighbours.unreachable_suffix()
    }
}
