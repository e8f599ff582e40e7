//! Requests to the services that the layers above offer to other nodes, such as a read of a stream or the management API's statistics.
//!
//! A request takes at most [`RESPONSE_TIMEOUT`], however many nodes are unreachable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Serialize, de::DeserializeOwned};

use crate::sets::Cluster;
use crate::sets::services::HealthMonitor;
use leveret_base::coding::Stored;
use leveret_base::{Feature, NodeId};
use leveret_raft::BoxFuture;
use leveret_replication::peer::control::{PeerRequest, PeerResponse, PeerService};
use leveret_replication::peer::legacy::services as legacy;

/// The longest wait for the responses to a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to a service of another node. Nodes of different releases exchange it, so its encoding may only grow.
pub trait ServiceRequest: Sized + Send + 'static {
    /// The service that answers it.
    const SERVICE: PeerService;
    /// The answer.
    type Response: Send;
    /// [`JsonEncoding`] or [`BinaryEncoding`].
    type Encoding: PeerEncoding<Self> + PeerEncoding<Self::Response>;
}

/// An encoding of requests and responses.
pub trait PeerEncoding<T> {
    /// Encodes a value.
    fn encode(value: &T) -> Vec<u8>;
    /// Decodes a value.
    fn decode(bytes: &[u8]) -> Option<T>;
}

/// Encodes with serde.
pub struct JsonEncoding;

impl<T: Serialize + DeserializeOwned> PeerEncoding<T> for JsonEncoding {
    fn encode(value: &T) -> Vec<u8> {
        serde_json::to_vec(value).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<T> {
        serde_json::from_slice(bytes).ok()
    }
}

/// Encodes like the state machines.
pub struct BinaryEncoding;

impl<T: Stored> PeerEncoding<T> for BinaryEncoding {
    fn encode(value: &T) -> Vec<u8> {
        value.to_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<T> {
        T::from_bytes(bytes).ok()
    }
}

/// The work of a handler, from the encoded request to the encoded response.
pub type ServiceTask = BoxFuture<Option<Vec<u8>>>;

/// The handlers of this node's services.
#[derive(Default)]
pub struct PeerServices(
    RwLock<BTreeMap<PeerService, Box<dyn Fn(Bytes) -> ServiceTask + Send + Sync>>>,
);

impl PeerServices {
    /// Answers one type of request for as long as `owner` exists. `run` may move the work to another runtime.
    pub fn serve<
        O: Send + Sync + 'static,
        R: ServiceRequest,
        F: Future<Output = Option<R::Response>> + Send + 'static,
    >(
        &self,
        owner: &Arc<O>,
        run: fn(ServiceTask) -> ServiceTask,
        answer: impl Fn(Arc<O>, R) -> F + Copy + Send + Sync + 'static,
    ) {
        let owner = Arc::downgrade(owner);
        let handler = move |request: Bytes| {
            let owner = owner.upgrade();
            run(Box::pin(async move {
                let response = answer(owner?, R::Encoding::decode(&request)?).await?;
                Some(R::Encoding::encode(&response))
            }))
        };
        self.0.write().insert(R::SERVICE, Box::new(handler));
    }

    /// Answers a request. The response begins with `prefix`.
    pub(crate) async fn answer(
        &self,
        service: PeerService,
        request: Bytes,
        prefix: &[u8],
    ) -> PeerResponse {
        let task = self.0.read().get(&service).map(|handler| handler(request));
        match futures_util::future::OptionFuture::from(task)
            .await
            .flatten()
        {
            Some(response) => PeerResponse::Service([prefix, &response].concat().into()),
            None => PeerResponse::Refused("the node has no answer".to_owned()),
        }
    }
}

/// One node's response to a [`ServiceRequest`].
#[derive(Debug)]
pub struct NodeResponse<T> {
    /// The node's ID.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// `None` if the node did not respond in time, or has no answer.
    pub answer: Option<T>,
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

    /// Sends a request to all other members, or only to those in `only`.
    pub async fn ask_peers<R: ServiceRequest>(
        &self,
        request: &R,
        only: Option<&[NodeId]>,
    ) -> Vec<NodeResponse<R::Response>> {
        let responses = self
            .call_service(R::SERVICE, R::Encoding::encode(request), only)
            .await;
        let decode = |NodeResponse::<Bytes> { node, name, answer }| {
            let answer = answer.and_then(|bytes| R::Encoding::decode(&bytes));
            NodeResponse { node, name, answer }
        };
        responses.into_iter().map(decode).collect()
    }

    async fn call_service(
        &self,
        service: PeerService,
        body: Vec<u8>,
        only: Option<&[NodeId]>,
    ) -> Vec<NodeResponse<Bytes>> {
        let (request, prefix) = match self.topology.has(Feature::TypedRequests) {
            true => (PeerRequest::Service(service, body.into()), &[][..]),
            false => (
                PeerRequest::BareService(legacy::to_request(service, &body)),
                legacy::response_prefix(service),
            ),
        };
        let (request, mut nodes) = (&request.encode(), self.other_nodes());
        nodes.retain(|(node, ..)| only.is_none_or(|only| only.contains(node)));
        let responses = nodes.into_iter().map(|(node, name, _)| async move {
            let call = self
                .options
                .links
                .control_bulk(node, request.clone(), RESPONSE_TIMEOUT);
            // A client may be waiting, so the limit also applies to a response that is still arriving.
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, call)
                .await
                .ok()
                .and_then(Result::ok);
            let answer = match response.map(|response| PeerResponse::decode(&response)) {
                Some(Ok(PeerResponse::Service(answer))) if answer.starts_with(prefix) => {
                    Some(answer.slice(prefix.len()..))
                }
                _ => None,
            };
            NodeResponse { node, name, answer }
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
