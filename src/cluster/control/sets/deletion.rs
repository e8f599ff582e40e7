//! Deletes a queue in its broker sets before the topology removes its record.
//!
//! A broker set that this node cannot reach may have a quorum on the other side of a network partition. If the record went first, that
//! set would keep confirming messages, and would delete them when it returned. A deletion therefore goes on without a set only if the set
//! cannot serve apart from the topology.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

use crate::sets::Cluster;
use crate::sets::placement::has_quorum;
use leveret_base::{BrokerError, ErrorCode, QueueId, SetId};
use leveret_queue::set::Command;

/// The interval at which a waiting deletion checks whether the members of its set have died.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const PARTITIONS_AT_A_TIME: usize = 512;

impl Cluster {
    /// Returns whether a set could have a quorum among nodes that have none of the topology. A dead member does not count, because it
    /// needs the topology to start.
    fn may_serve_apart(&self, set: SetId) -> bool {
        let members = self
            .topology
            .read(|topology| Some(topology.members().set(set)?.members.clone()));
        let Some(members) = members else {
            return false;
        };
        let voters = self.topology_group.members().voters;
        let has_same_voters =
            voters.len() == members.len() && members.iter().all(|node| voters.contains_key(node));
        !has_same_voters && has_quorum(&members, &self.monitor().health().stopped())
    }

    /// Waits for a set's reply to a step of a deletion, for as long as the set may serve apart from the topology.
    pub async fn await_if_serving_apart<T>(
        &self,
        set: SetId,
        reply: impl Future<Output = T>,
    ) -> Option<T> {
        let stopped = async {
            while self.may_serve_apart(set) {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = stopped => None,
            reply = reply => Some(reply),
        }
    }

    /// Checks that a deletion can reach these sets, so that it does not stop halfway.
    ///
    /// # Errors
    /// A set is marked as unavailable, but may serve apart from the topology.
    pub async fn check_sets_for_deletion(&self, sets: BTreeSet<SetId>) -> Result<(), BrokerError> {
        let checks = sets.into_iter().map(|set| async move {
            tokio::select! {
                biased;
                reply = self.await_if_serving_apart(set, self.round_trip(set)) => Ok(reply.unwrap_or(Ok(()))?),
                () = self.topology.until(|topology| topology.scheduling().is_unavailable(set)) => Err(unreachable_error(set)),
            }
        });
        try_join_all(checks).await.map(drop)
    }

    /// Deletes the partitions in those sets that may serve apart from the topology. The others are deleted after their records.
    ///
    /// # Errors
    /// As for [`Self::check_sets_for_deletion`].
    pub async fn delete_before_records(
        &self,
        partitions: &[(SetId, QueueId)],
    ) -> Result<(), BrokerError> {
        self.check_sets_for_deletion(partitions.iter().map(|(set, _)| *set).collect())
            .await?;
        for chunk in partitions.chunks(PARTITIONS_AT_A_TIME) {
            let deletions = chunk.iter().map(|&(set, queue)| {
                self.await_if_serving_apart(set, async move {
                    // The request fails if its reply is lost.
                    while let Some(handle) = self.set(set)
                        && handle.request(&Command::delete(queue)).await.is_err()
                    {
                        sleep(CHECK_INTERVAL).await;
                    }
                })
            });
            join_all(deletions).await;
        }
        Ok(())
    }

    /// Deletes the other partitions of a queue that its home has deleted. This waits for no set, because that deletion is final.
    pub fn delete_other_partitions(&self, queue: QueueId) {
        let sets: Vec<_> = self.topology.read(|topology| {
            let record = topology
                .queue_by_id(queue)
                .filter(|record| record.parts.len() > 1 && record.ends_with_home());
            record
                .into_iter()
                .flat_map(|record| record.sets())
                .collect()
        });
        for handle in sets.into_iter().filter_map(|set| self.set(set)) {
            handle.push(&Command::delete(queue));
            handle.kick();
        }
    }
}

fn unreachable_error(set: SetId) -> BrokerError {
    let text = format!(
        "cannot delete queues of broker set {set}, which is unreachable and may still accept messages behind a network partition. \
         Retry when it is back. If it is permanently lost, run `leveret cluster recover {set}`."
    );
    BrokerError::new(ErrorCode::ResourceError, text)
}

/// Completes the deletion of a queue that these sets have deleted, if its home is among them.
pub(crate) async fn remove_record(cluster: &Cluster, sets: &[SetId], id: QueueId) {
    let removal = cluster.topology().read(|topology| {
        let record = topology
            .queue_by_id(id)
            .filter(|record| sets.contains(&record.home))?;
        Some(record.removal(sets.to_vec()))
    });
    if let Some(removal) = removal {
        drop(cluster.submit_topology_command(&removal).await);
    }
}
