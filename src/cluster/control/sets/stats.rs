//! Collects statistics from other nodes, so that any node can report on the whole cluster. Requests and responses are opaque bytes to this
//! layer.
//!
//! A request takes at most [`RESPONSE_TIMEOUT`], however many nodes are unreachable. A node that does not respond is still listed in the
//! result.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use crate::sets::services::HealthMonitor;
use leveret_base::NodeId;
use leveret_raft::BoxFuture;

use crate::sets::Cluster;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};

/// The longest wait for the responses to a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

type StatsHandler = Arc<dyn Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync>;

/// This node's statistics handler.
#[derive(Default)]
pub struct StatsService {
    answer: OnceLock<StatsHandler>,
}

impl StatsService {
    /// Installs the handler for statistics requests. Only the first call has an effect.
    pub fn handler(&self, handler: impl Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync + 'static) {
        if self.answer.set(Arc::new(handler)).is_err() {
            tracing::debug!("a statistics handler is already installed");
        }
    }

    pub(crate) async fn handle_request(&self, request: Bytes) -> PeerResponse {
        match self.answer.get() {
            Some(answer) => PeerResponse::Stats(answer(request).await),
            None => PeerResponse::Refused("the node does not provide statistics yet".to_owned()),
        }
    }
}

/// One node's response to a statistics request.
#[derive(Debug)]
pub struct NodeResponse {
    /// The node's ID.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// `None` if the node did not respond in time.
    pub answer: Option<Bytes>,
}

impl Cluster {
    /// The other members of the cluster: id, name and address.
    #[must_use]
    pub fn other_nodes(&self) -> Vec<(NodeId, String, String)> {
        self.topology.read(|topology| {
            let nodes = topology.members().nodes();
            let other_nodes = nodes.filter(|node| node.id != self.pipe.node);
            other_nodes
                .map(|node| (node.id, node.name.clone(), node.address.clone()))
                .collect()
        })
    }

    /// Returns the other nodes by name, each with the time for which it has been unreachable. A member whose disk was replaced is left
    /// out, because its successor has its name.
    #[must_use]
    pub fn peers_by_name(&self) -> BTreeMap<String, Option<Duration>> {
        let (others, unreachable) = (
            self.other_nodes().into_iter(),
            self.monitor().unreachable_nodes(),
        );
        // The IDs ascend, so a successor replaces its predecessor.
        let peers = others.filter(|(_, name, _)| *name != self.options.name);
        peers
            .map(|(node, name, _)| (name, unreachable.get(&node).copied()))
            .collect()
    }

    /// Sends a statistics request to all other members, or only to those in `only`.
    pub async fn request_stats(
        &self,
        request: Bytes,
        only: Option<&[NodeId]>,
    ) -> Vec<NodeResponse> {
        let mut other_nodes = self.other_nodes();
        other_nodes.retain(|(node, ..)| only.is_none_or(|only| only.contains(node)));
        let encoded = PeerRequest::Stats(request).encode();
        let responses = other_nodes.into_iter().map(|(node, name, _)| {
            let encoded = encoded.clone();
            async move {
                let links = &self.options.links;
                let call = links.control_bulk(node, encoded, RESPONSE_TIMEOUT);
                // An operator waits for these statistics, so the limit also applies to a response that is still arriving.
                let response = tokio::time::timeout(RESPONSE_TIMEOUT, call).await;
                let response = match response
                    .ok()
                    .and_then(Result::ok)
                    .map(|response| PeerResponse::decode(&response))
                {
                    Some(Ok(PeerResponse::Stats(stats))) => Some(stats),
                    _ => None,
                };
                NodeResponse {
                    node,
                    name,
                    answer: response,
                }
            }
        });
        futures_util::future::join_all(responses).await
    }
}

impl HealthMonitor<'_> {
    /// See [`ClusterHealth::reported_unreachable`](crate::ClusterHealth::reported_unreachable).
    #[must_use]
    pub fn unreachable_nodes(self) -> BTreeMap<NodeId, Duration> {
        self.health().reported_unreachable()
    }
}
