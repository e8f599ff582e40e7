//! The two sides of the topology's lease, as clients meet them. An operation starts only under the lease, and a change is answered only
//! when it is visible on all nodes.
//!
//! While the topology has no quorum, an operation may start without the lease. If it does not find what it needs, it waits for the lease.

use leveret_base::{BrokerError, ErrorCode, QueueId};
use leveret_control::LeaseStatus;
use leveret_topology::QueueRecord;

use crate::node::Broker;

/// Returns whether a newer copy of the topology might not give this error.
pub(crate) fn may_be_outdated(error: &BrokerError) -> bool {
    matches!(error.code, ErrorCode::NotFound | ErrorCode::AccessRefused)
}

impl Broker {
    /// Returns what this node knows about its copy of the topology.
    #[inline]
    #[must_use]
    pub fn lease_status(&self) -> LeaseStatus {
        self.cluster.topology_lease().status()
    }

    /// Returns whether the other side of a network partition may have removed one of these queues, so that it must confirm no message.
    pub(crate) fn may_have_ended(
        &self,
        lease: LeaseStatus,
        queues: impl Iterator<Item = QueueId>,
    ) -> bool {
        lease == LeaseStatus::CutOff
            && self.topology().read(|topology| {
                let mut records = queues.filter_map(|queue| topology.queue_by_id(queue));
                records.any(QueueRecord::can_end_without_its_sets)
            })
    }

    /// Waits for a status that allows more than `insufficient` does, or until the node stops.
    pub(crate) async fn await_better_lease(&self, insufficient: LeaseStatus) {
        let is_better: fn(LeaseStatus) -> bool = match insufficient {
            LeaseStatus::NoQuorum | LeaseStatus::CutOff => |status| status == LeaseStatus::Held,
            _ => LeaseStatus::allows_service,
        };
        tokio::select! {
            biased;
            _ = self.cluster.topology_lease().wait_for(is_better) => {}
            () = self.supervisor.stopping() => {}
        }
    }

    /// Waits until this node holds the lease, unless it stops first.
    pub(crate) async fn await_lease(&self) -> Result<(), BrokerError> {
        while self.lease_status() != LeaseStatus::Held {
            if self.supervisor.is_stopping() {
                return Err(self.no_lease_error());
            }
            Box::pin(self.await_better_lease(LeaseStatus::NoQuorum)).await;
        }
        Ok(())
    }

    /// Returns the error for a request that needs the lease, and cannot wait for it.
    #[must_use]
    pub fn no_lease_error(&self) -> BrokerError {
        let text = format!(
            "This node cannot confirm that its definitions are up to date: {}. Retry when the cluster has recovered.",
            self.stall_cause()
        );
        BrokerError::new(ErrorCode::ResourceError, text)
    }

    /// Completes when operations on all nodes see the changes that this node has applied, or wait for them. Call it before answering a
    /// request that may have changed the topology.
    pub async fn await_visible_changes(&self) {
        self.cluster.topology_lease().await_visible().await;
    }
}
