//! Waits until a broker set has applied the publishes that the nodes routed with an older topology.

use std::time::Duration;

use tokio::time::Instant;

use crate::rules::{MoveError, STEP_TIMEOUT};
use crate::sets::services::PipeFlusher;
use leveret_base::SetId;
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_topology::NodeRecord;

const FLUSH_RETRY: Duration = Duration::from_millis(100);

impl PipeFlusher<'_> {
    /// Runs [`Self::flush`] on every node that is not presumed lost.
    pub(crate) async fn flush_all(self, set: SetId) -> Result<(), MoveError> {
        self.flush_nodes(&self.cluster.records().0, set).await
    }

    /// Waits until `set` has applied every publish that a node routed with an older topology. Returns false if a node does not respond.
    pub async fn flush_publishers(self, set: SetId) -> bool {
        self.flush_all(set).await.is_ok()
    }

    /// Runs [`Self::flush`] on every node that is reachable.
    pub(crate) async fn flush_reachable(self, set: SetId) -> Result<(), MoveError> {
        let (mut nodes, unreachable) = (
            self.cluster.records().0,
            self.cluster.monitor().health().unreachable(),
        );
        nodes.retain(|node| !unreachable.contains(&node.id));
        self.flush_nodes(&nodes, set).await
    }

    async fn flush_nodes(self, nodes: &[NodeRecord], set: SetId) -> Result<(), MoveError> {
        let flushed = nodes.iter().map(|node| async move {
            let flushed = tokio::time::timeout(STEP_TIMEOUT, self.flush_node(node, set)).await;
            match flushed {
                Err(_) if !self.cluster.monitor().health().is_presumed_lost(node.id) => {
                    Err(MoveError::NodeUnreachable(node.name.clone()))
                }
                _ => Ok(()),
            }
        });
        futures_util::future::try_join_all(flushed).await.map(drop)
    }

    async fn flush_node(self, node: &NodeRecord, set: SetId) {
        while !self.cluster.monitor().health().is_presumed_lost(node.id) {
            let retry_at = Instant::now() + FLUSH_RETRY;
            let flushed = if node.id == self.cluster.pipe.node {
                self.flush(set).await.is_ok()
            } else {
                let request = PeerRequest::Flush { set }.encode();
                let response = self.cluster.options.links.control(node.id, request).await;
                response.is_ok_and(|bytes| {
                    PeerResponse::decode(&bytes) == Ok(PeerResponse::Acknowledged)
                })
            };
            // The caller's next command to an unavailable set fails.
            if flushed
                || self
                    .cluster
                    .topology
                    .read(|topology| topology.scheduling().is_unavailable(set))
            {
                return;
            }
            tokio::time::sleep_until(retry_at).await;
        }
    }

    /// Completes when this node has the current topology, `set` has applied every publish that the node routed with an older one, and the
    /// node's consumers have received everything that `set` has leased to them so far.
    pub(crate) async fn flush(self, set: SetId) -> Result<(), SetUnavailable> {
        if !self.cluster.lifecycle().is_serving() {
            // It has no clients yet, and catches up with the topology before it accepts any.
            return Ok(());
        }
        self.cluster.topology_barrier().await?;
        self.cluster.topology.publishers_flushed().await;
        if self.cluster.has_pipe_to(set) {
            tokio::select! {
                biased;
                () = self.cluster.topology.until(|topology| topology.scheduling().is_unavailable(set)) => return Err(SetUnavailable),
                flushed = self.cluster.round_trip(set) => flushed?,
            }
        }
        Ok(())
    }
}
