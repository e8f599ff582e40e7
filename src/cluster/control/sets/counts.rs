//! Gets the counts of messages and consumers with which a declaration is answered.
//!
//! A declaration counts as a use of its queue. Unless the queue can expire, that changes nothing, so the broker set's leader answers from
//! its state. Whenever it cannot, the request goes through the log.

use std::time::Duration;

use tokio::time::timeout;

use crate::sets::Cluster;
use leveret_base::{QueueId, SetId};
use leveret_queue::set::{Command, Reply};
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::set_handle::SetHandle;

/// A leader that takes longer may have failed.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Cluster {
    /// Returns the reply to a [`Command::Inspect`] that touches the queue. It reflects all commands that this node has sent before.
    ///
    /// # Errors
    /// As for [`SetHandle::request`].
    pub async fn touch_and_count(
        &self,
        handle: &SetHandle,
        queue: QueueId,
    ) -> Result<Reply, SetUnavailable> {
        match self.ask_leader_for_counts(handle, queue).await {
            Some(counts) => Ok(counts),
            None => {
                handle
                    .request(&Command::Inspect { queue, touch: true })
                    .await
            }
        }
    }

    async fn ask_leader_for_counts(&self, handle: &SetHandle, queue: QueueId) -> Option<Reply> {
        let set = handle.outbox().set();
        // The request must follow the commands in a busy pipe, and can often share their entry.
        let leader = handle
            .leader()
            .filter(|_| !set.is_local() && !handle.outbox().is_busy())?;
        if leader == self.pipe.node {
            return self.read_counts(set, queue).await;
        }
        match self
            .options
            .links
            .ask(leader, PeerRequest::Count(set, queue), READ_TIMEOUT)
            .await
        {
            Ok(PeerResponse::Counts(counts)) => Some(*counts),
            _ => None,
        }
    }

    /// Returns a queue's counts if this node leads its broker set, and a log entry would give the same ones and change nothing.
    pub(crate) async fn read_counts(&self, set: SetId, queue: QueueId) -> Option<Reply> {
        let handle = self.table.get(set)?;
        let has_caught_up = timeout(READ_TIMEOUT, handle.group()?.catch_up_as_leader())
            .await
            .ok()?;
        has_caught_up.then_some(())?;
        handle.with(|replica| {
            let counts = replica.machine().view().counts_without_touch(queue);
            counts.filter(|_| !replica.has_deadline_soon())
        })?
    }
}
