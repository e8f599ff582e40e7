//! Finds out whether a node's clients are being served. A lease alone does not show that, because it outlasts the start of a fault.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::LeaseStatus;
use crate::sets::placement::has_quorum;
use crate::sets::services::LeaseService;
use leveret_base::NodeId;
use leveret_replication::peer::control::{LeaseRequest, PeerResponse};

/// A node whose requests take longer than this does not count as serving.
pub(super) const SERVICE_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

impl LeaseService<'_> {
    /// Returns whether a node holds a lease, and the requests that its clients have made before the call have been applied.
    pub(crate) async fn is_serving_clients(self, node: NodeId) -> bool {
        let response = self
            .send_lease_request(node, LeaseRequest::ConfirmService)
            .await;
        matches!(response, Some(Ok(PeerResponse::Acknowledged)))
    }

    pub(super) async fn confirm_service(self) -> bool {
        let has_lease = || self.lease.status() == LeaseStatus::Held;
        has_lease()
            && timeout(SERVICE_TIMEOUT, self.await_pending_requests())
                .await
                .is_ok()
            && has_lease()
    }

    /// Writes no log entry. It does not wait for a broker set that has stopped.
    async fn await_pending_requests(self) {
        let (sets, stopped) = (
            self.cluster.records().1,
            self.cluster.monitor().health().stopped(),
        );
        let running = sets.iter().filter(|set| has_quorum(&set.members, &stopped));
        let pipes: Vec<_> = running
            .filter_map(|set| Some(self.cluster.table.get(set.id)?.outbox().watch_pending()))
            .collect();
        let has_applied_changes = self.cluster.topology_outbox.watch_pending();
        while !(has_applied_changes() && pipes.iter().all(|is_applied| is_applied())) {
            sleep(CHECK_INTERVAL).await;
        }
        self.lease.await_visible().await;
    }
}
