//! An operator's request to pause or resume a queue's deliveries.
//!
//! The request changes the queue's record. The leader of each broker set then reconfigures its partition ([`crate::sets::policies`]),
//! even if this node fails. This node only waits for that, so that the change is in effect when it reports success.

use std::time::Duration;

use leveret_base::{QueueId, SetId};
use leveret_queue::set::{Command, PauseState, Reply};
use leveret_runtime::Backoff;
use leveret_topology::{PauseQueue, TopologyCommand, TopologyReply};

use crate::sets::Cluster;

/// Time limit for changing the record, and again for reaching all partitions.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(250);

/// The reason for which a pause or a resume is not in effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PauseError {
    /// The queue no longer exists.
    #[error("the queue was deleted")]
    Deleted,
    /// The outcome is unknown.
    #[error(
        "the cluster's topology does not respond; check that a quorum of its voters is reachable, and try again"
    )]
    NoTopology,
    /// The change is stored, but has not reached the partition in this broker set.
    #[error(
        "broker set {0} does not respond; the change is stored, and takes effect there when the set has a quorum"
    )]
    SetUnavailable(SetId),
}

impl Cluster {
    /// Pauses or resumes a queue, and waits until that is in effect in all its partitions. The caller must already have been authorised.
    ///
    /// # Errors
    /// See [`PauseError`].
    pub async fn pause_queue(&self, queue: QueueId, paused: bool) -> Result<(), PauseError> {
        let command = TopologyCommand::PauseQueue(PauseQueue { queue, paused });
        let reply = tokio::time::timeout(STEP_TIMEOUT, self.submit_topology_command(&command));
        let record = match reply.await {
            Ok(Ok(TopologyReply::Queue { record, .. })) => record,
            Ok(Ok(TopologyReply::Done)) => return Err(PauseError::Deleted),
            _ => return Err(PauseError::NoTopology),
        };
        let state = record.pause;
        let partitions = record.sets().map(|set| async move {
            let reached = tokio::time::timeout(STEP_TIMEOUT, self.await_pause(set, queue, state));
            let unavailable = self
                .topology
                .until(|topology| topology.scheduling().is_unavailable(set));
            tokio::select! {
                reached = reached => reached.ok().flatten().ok_or(PauseError::SetUnavailable(set)),
                () = unavailable => Err(PauseError::SetUnavailable(set)),
            }
        });
        // The change is in effect in the other partitions even if one of them fails.
        let results = futures_util::future::join_all(partitions).await;
        results.into_iter().collect()
    }

    /// Waits until a partition has `state` or a newer one, or no longer exists. Returns `None` if the broker set cannot be reached.
    async fn await_pause(&self, set: SetId, queue: QueueId, state: PauseState) -> Option<()> {
        let (handle, mut backoff) = (self.set(set)?, Backoff::new(POLL_MIN, POLL_MAX));
        loop {
            match handle.request(&Command::InspectPart { queue }).await.ok()? {
                Reply::Part(status) if status.pause < state => backoff.sleep().await,
                _ => return Some(()),
            }
        }
    }
}
