//! Client connections to other nodes. The server side is in [`super::service`].
//!
//! Each kind of call to a node has its own HTTP/2 connections. One is opened on first use, and tonic reconnects it after a failure. Pings
//! detect an unreachable peer, so that recovery from a network partition does not wait for TCP timeouts.
//!
//! Every request names its cluster and its sender, and carries proof of the shared secret. A connection is for one member, which its
//! requests name. If another node responds, the next call looks the address up again.

mod control_calls;
mod standing;
mod transport;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::{HeaderMap, HeaderValue};
use parking_lot::{Mutex, RwLock};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower_service::Service;

pub use self::control_calls::Addressee;
use super::Membership;
use super::entry::EntryRequest;
use super::events::RunBodies;
use super::executor::InlineExecutor;
use super::fencing::{Fences, Standing};
use super::frame::{self, Messages};
use super::relay::{self, RelayRoute};
use super::status::{connection_error, error_of};
use super::tls_io::PeerConnector;
use super::{AUTH, CLUSTER, INCARNATION, NODE, NOT_TO, PeerSecurity, SET, TO, TO_INCARNATION};
use crate::vault::Vault;
use leveret_base::{HashMap, NodeId, PipeId, SetId};
use leveret_raft::{BoxStream, NodeHeartbeats, Peer, PeerFrame, TransitProgress, TransportError};

/// The flow-control window of a stream. Several batches of the largest size fit.
pub(super) const STREAM_WINDOW: u32 = 16 << 20;
/// The window of a connection. It is large, so that the unread streams of replicas that lag do not hold up the others.
pub(super) const CONNECTION_WINDOW: u32 = 1 << 30;
/// The maximum size of an HTTP/2 frame. Each frame costs a write, a read and a task switch, so most batches should fit in one. But only a
/// whole frame counts as progress, and a ping can wait behind two, so this size requires about 2 Mbit/s for each connection.
pub(super) const HTTP_FRAME_BYTES: u32 = 256 << 10;
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Selects which of the connections to a node a call uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ChannelKind {
    Urgent,
    Entries,
    Snapshot,
    Pipe,
}

/// The recipient of a call.
struct CallTarget {
    /// The expected node, or `None` for any node at the address.
    node: Option<NodeId>,
    address: String,
    relay: Option<RelayRoute>,
}

/// The identity that this node presents to its peers.
#[derive(Debug, Default)]
pub struct OwnIdentity {
    /// This node; 0 until it is a member.
    pub(super) node: AtomicU64,
    /// The cluster's id; 0 until it is known.
    pub(super) cluster: AtomicU64,
    pub(super) incarnation: AtomicU64,
    pub(super) standing: Standing,
}

impl OwnIdentity {
    /// Returns this node's ID and incarnation.
    #[must_use]
    pub fn pipe(&self) -> PipeId {
        PipeId {
            node: NodeId(self.node.load(Ordering::Acquire)),
            incarnation: self.incarnation.load(Ordering::Acquire),
        }
    }

    /// Returns the incarnation that this process names in its calls.
    pub(super) fn presented_incarnation(&self) -> u64 {
        self.standing.announced.load(Ordering::Acquire)
    }

    /// Sets the latest incarnation that this data directory has announced. [`Self::set`] assumes the previous one.
    pub fn set_announced(&self, incarnation: u64) {
        self.standing
            .announced
            .store(incarnation, Ordering::Release);
    }

    /// Sets the identity once this node has become a member.
    pub fn set(&self, membership: &Membership, incarnation: u64) {
        self.node.store(membership.node.0, Ordering::Release);
        self.incarnation.store(incarnation, Ordering::Release);
        self.set_announced(incarnation.saturating_sub(1));
        let cluster = membership.formation.cluster;
        self.cluster.store(cluster, Ordering::Release);
    }
}

/// A pool of connections to other nodes. Clones share the connections.
#[derive(Clone)]
pub struct PeerLinks(Arc<Inner>);

/// The open connections, by the expected node, its address, their kind and the rank of their broker sets.
type Channels = HashMap<(Option<NodeId>, String, (ChannelKind, usize)), Channel>;

struct Inner {
    own: Arc<OwnIdentity>,
    security: Arc<PeerSecurity>,
    channels: Mutex<Channels>,
    ranks: RwLock<HashMap<SetId, usize>>,
    /// Node addresses from the topology. The addresses in a Raft membership may be older.
    addresses: RwLock<HashMap<NodeId, String>>,
    /// The routes to the addresses that cannot be reached directly.
    relays: RwLock<HashMap<String, RelayRoute>>,
    fences: Fences,
    heartbeats: Arc<NodeHeartbeats>,
    /// The addresses to which a call has failed. They are a subset of those in `channels`.
    failed: Mutex<BTreeSet<String>>,
    policies_epoch: AtomicU64,
}

fn single_message(frame: PeerFrame) -> Body {
    frame::body(futures_util::stream::once(async {
        Ok::<_, tonic::Status>(frame)
    }))
}

async fn first_message(response: &mut Messages) -> Result<Bytes, TransportError> {
    let message = response.next().await.map_err(|status| error_of(&status))?;
    message
        .map(Bytes::from)
        .ok_or_else(|| TransportError::other("the peer sent no response"))
}

impl PeerLinks {
    /// The topology's epoch when this node last saw the policies change. Its pipes announce that, unless it is 0.
    #[must_use]
    pub fn policies_epoch(&self) -> &AtomicU64 {
        &self.0.policies_epoch
    }

    /// Creates a pool without connections.
    #[must_use]
    pub fn new(own: Arc<OwnIdentity>, security: PeerSecurity) -> Self {
        Self(Arc::new(Inner {
            own,
            security: Arc::new(security),
            channels: Mutex::default(),
            ranks: RwLock::default(),
            addresses: RwLock::default(),
            relays: RwLock::default(),
            fences: Fences::default(),
            heartbeats: Arc::default(),
            policies_epoch: AtomicU64::new(0),
            failed: Mutex::default(),
        }))
    }

    /// Returns a pool with the same secret and certificates but no identity, for the first contact with another cluster.
    #[must_use]
    pub fn without_identity(&self) -> Self {
        Self::new(Arc::default(), self.security().clone())
    }

    /// Returns a message authentication code for `bytes` that only members of this cluster can compute.
    #[must_use]
    pub fn seal(&self, bytes: &[u8]) -> [u8; 16] {
        let cluster = self.0.own.cluster.load(Ordering::Acquire);
        self.0.security.seal(cluster, bytes)
    }

    /// Returns whether a member of this cluster has computed this [`Self::seal`].
    #[must_use]
    pub fn is_valid_seal(&self, bytes: &[u8], seal: &[u8]) -> bool {
        let cluster = self.0.own.cluster.load(Ordering::Acquire);
        self.0.security.is_valid_seal(cluster, bytes, seal)
    }

    /// Returns the credentials of this node.
    #[must_use]
    pub fn security(&self) -> &PeerSecurity {
        &self.0.security
    }

    /// Returns the vault that encrypts the secrets of access keys.
    pub fn vault(&self) -> &Vault {
        &self.0.security.vault
    }

    /// Updates a node's address.
    pub fn set_address(&self, node: NodeId, address: &str) {
        let known = self
            .0
            .addresses
            .read()
            .get(&node)
            .is_some_and(|at| at == address);
        if !known && !address.is_empty() {
            self.0.addresses.write().insert(node, address.to_owned());
        }
    }

    /// Gives the broker sets of each rank their own connections, so that a node's sets are not limited to one core and one TCP flow.
    ///
    /// Every node leads a set of each rank. If all nodes hold all sets, a new leader thus finds its connections open even without DNS.
    pub fn set_ranks(&self, ranks: impl Iterator<Item = (SetId, usize)>) {
        let mut known = self.0.ranks.write();
        known.clear();
        known.extend(ranks.filter(|(_, rank)| *rank > 0));
    }

    /// Returns the rank whose connection a request uses.
    fn rank_of(&self, kind: ChannelKind, request: &HeaderMap) -> usize {
        let set = super::service::numeric_header(request, &SET)
            .filter(|_| matches!(kind, ChannelKind::Entries | ChannelKind::Pipe))
            .and_then(|set| set.try_into().ok());
        let rank = set.and_then(|set| self.0.ranks.read().get(&SetId(set)).copied());
        rank.unwrap_or(0)
    }

    /// Returns a node's address, if it is known.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.0.addresses.read().get(&node).cloned()
    }

    /// Returns the route that calls to this address take, unless they go there directly.
    #[must_use]
    pub fn relay_to(&self, address: &str) -> Option<RelayRoute> {
        self.0.relays.read().get(address).cloned()
    }

    /// Changes the route of calls to an address. The calls through an earlier relay fail.
    pub fn set_relay(&self, address: &str, route: Option<RelayRoute>) {
        let mut relays = self.0.relays.write();
        let earlier = relays.remove(address);
        relays.extend(route.map(|route| (address.to_owned(), route)));
        drop(relays);
        earlier.inspect(|earlier| earlier.closed.cancel());
    }

    /// Passes another node's call on to its recipient.
    pub(super) async fn relay(
        &self,
        mut request: http::Request<Body>,
    ) -> Result<http::Response<Body>, TransportError> {
        let (node, kind) = relay::unwrap(&mut request)
            .ok_or_else(|| TransportError::other("invalid request for a relay"))?;
        self.send(
            (Some(node), &self.node_target(node)?.address),
            kind,
            request,
        )
        .await
    }

    fn node_target(&self, node: NodeId) -> Result<CallTarget, TransportError> {
        let address = self.address(node);
        let address =
            address.ok_or_else(|| TransportError::other(format!("node {node} has no address")))?;
        Ok(CallTarget {
            node: Some(node),
            relay: self.relay_to(&address),
            address,
        })
    }

    /// Returns the target for a Raft peer. The topology's address is preferred, because the membership's may be older.
    fn peer_target(&self, peer: &Peer) -> CallTarget {
        self.target_or(peer.node, peer.address.as_str())
    }

    /// Uses `address` if this node knows none for `node`.
    fn target_or(&self, node: NodeId, address: impl Into<String>) -> CallTarget {
        self.node_target(node).unwrap_or_else(|_| CallTarget {
            node: Some(node),
            address: address.into(),
            relay: None,
        })
    }

    fn channel(
        &self,
        node: Option<NodeId>,
        address: &str,
        (kind, rank): (ChannelKind, usize),
    ) -> Result<Channel, TransportError> {
        let (mut channels, key) = (
            self.0.channels.lock(),
            (node, address.to_owned(), (kind, rank)),
        );
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        // The scheme is `http` under TLS too, because the connector performs the handshake and not tonic.
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(TransportError::other)?
            .executor(InlineExecutor)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(HTTP_FRAME_BYTES)
            // The late response to a cancelled call counts as a reset, and the count never decreases.
            .http2_max_local_error_reset_streams(None)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            // Every pair of nodes has an urgent connection, and neighbour probes use it whenever a node may be unreachable.
            .keep_alive_while_idle(kind != ChannelKind::Urgent);
        let channel = match () {
            #[cfg(feature = "sim")]
            () if leveret_base::is_simulated() => {
                super::wire::connect(&endpoint.connect_timeout(super::tcp::CONNECT_TIMEOUT))
            }
            () => endpoint.connect_with_connector_lazy(PeerConnector(Arc::clone(&self.0.security))),
        };
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    fn headers(&self, set: SetId, target: &CallTarget) -> HeaderMap {
        let own = &self.0.own;
        let mut headers = HeaderMap::with_capacity(10);
        if let Some(to) = target.node {
            headers.insert(TO, to.0.into());
            headers.insert(TO_INCARNATION, self.0.fences.incarnation_of(to).into());
            headers.insert(INCARNATION, own.presented_incarnation().into());
        } else {
            for node in self.excluded_nodes() {
                if self.address(node).as_ref() == Some(&target.address) {
                    headers.append(NOT_TO, node.0.into());
                }
            }
        }
        headers.insert(
            http::header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        );
        headers.insert(http::header::TE, HeaderValue::from_static("trailers"));
        headers.insert(CLUSTER, own.cluster.load(Ordering::Acquire).into());
        headers.insert(NODE, own.node.load(Ordering::Acquire).into());
        headers.insert(SET, set.0.into());
        headers.insert(AUTH, self.0.security.token());
        headers
    }

    /// Starts a call and returns the stream of response messages.
    async fn call(
        &self,
        to: &CallTarget,
        kind: ChannelKind,
        method: &'static str,
        set: SetId,
        body: Body,
    ) -> Result<Messages, TransportError> {
        if let Some(node) = to.node {
            self.0.fences.check_not_excluded(node)?;
            if ![super::CALL_BACK, super::CONTROL].contains(&method) {
                self.0.own.standing.check_may_call()?;
            }
        }
        let mut request = http::Request::new(body);
        *request.method_mut() = http::Method::POST;
        *request.version_mut() = http::Version::HTTP_2;
        *request.uri_mut() = http::Uri::from_static(method);
        *request.headers_mut() = self.headers(set, to);
        if matches!(kind, ChannelKind::Entries | ChannelKind::Pipe) {
            request.headers_mut().insert(super::REPORTS, 1.into());
        }
        let next_hop = to.relay.as_ref().map_or((to.node, &*to.address), |route| {
            route.wrap(&mut request, method, kind);
            (None, &route.relay_address)
        });
        let (head, body) = self.send(next_hop, kind, request).await?.into_parts();
        frame::check_grpc_status(&head.headers).map_err(|status| error_of(&status))?;
        Ok(Messages::new(match to.relay.clone() {
            Some(route) => route.guard(body),
            None => body,
        }))
    }

    async fn send(
        &self,
        (node, address): (Option<NodeId>, &str),
        kind: ChannelKind,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, TransportError> {
        let rank = self.rank_of(kind, request.headers());
        let mut channel = self.channel(node, address, (kind, rank))?;
        let failed = |error: tonic::transport::Error| {
            self.0.failed.lock().insert(address.to_owned());
            connection_error(&error)
        };
        let ready = std::future::poll_fn(|cx| channel.poll_ready(cx));
        ready.await.map_err(failed)?;
        let response = channel.call(request).await.map_err(failed)?;
        if response.headers().contains_key(super::MIXED) {
            self.0.security.allow_plaintext();
        }
        // An address or a DNS record may be outdated. Open streams keep their connection.
        if frame::check_grpc_status(response.headers())
            .is_err_and(|status| super::is_from_wrong_node(&status))
        {
            let open = &mut self.0.channels.lock();
            open.retain(|(expected, at, _), _| (*expected, &**at) != (node, address));
        }
        Ok(response)
    }

    async fn call_unary(
        &self,
        to: &CallTarget,
        kind: ChannelKind,
        method: &'static str,
        set: SetId,
        frame: PeerFrame,
    ) -> Result<Bytes, TransportError> {
        first_message(
            &mut self
                .call(to, kind, method, set, single_message(frame))
                .await?,
        )
        .await
    }

    /// Returns the addresses at which a connection has failed since the last call of this method.
    pub fn take_failed_addresses(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.failed.lock())
    }

    /// Tells `node` that a member has stopped responding, so that it probes all members.
    pub async fn report_suspected_node(&self, node: NodeId) -> Result<(), TransportError> {
        let (to, set) = (self.node_target(node)?, SetId::TOPOLOGY);
        let call = self.call_unary(
            &to,
            ChannelKind::Urgent,
            super::NODE_SUSPECTED,
            set,
            Vec::new(),
        );
        call.await.map(drop)
    }

    /// Returns a payload for each of the first runs of `request`, from the replica of `set` on `node`.
    ///
    /// # Errors
    /// The node cannot be reached, or cannot read the first run either.
    pub async fn entry(
        &self,
        node: NodeId,
        set: SetId,
        request: &EntryRequest,
        progress: &TransitProgress,
    ) -> Result<Vec<Bytes>, TransportError> {
        let (to, body) = (
            self.node_target(node)?,
            single_message(vec![request.encode()]),
        );
        let mut response = self
            .call(&to, ChannelKind::Snapshot, super::ENTRY, set, body)
            .await?
            .recording(progress);
        let mut payloads = vec![first_message(&mut response).await?];
        // Reading to the end spares both nodes a reset of the stream.
        while let Some(further) = response.next().await.map_err(|status| error_of(&status))? {
            payloads.extend(RunBodies(further.into()));
        }
        Ok(payloads)
    }

    /// Sends the steps of a backup of `set` to `node`, which should lead it, and returns the answers.
    ///
    /// # Errors
    /// The node cannot be reached, has no replica of the set, or runs a release without this method.
    pub async fn backup_steps(
        &self,
        node: NodeId,
        set: SetId,
        steps: BoxStream<Bytes>,
    ) -> Result<Messages, TransportError> {
        let to = self.node_target(node)?;
        let body = frame::body(steps.map(|step| Ok::<_, tonic::Status>(vec![step])));
        self.call(&to, ChannelKind::Snapshot, super::BACKUP_STEPS, set, body)
            .await
    }

    /// Sends batches to `node`, which leads `set`; completes with the reason when the pipe ends. Records the leader's reports.
    pub async fn pipe(
        &self,
        node: NodeId,
        set: SetId,
        batches: impl Stream<Item = Bytes> + Send + 'static,
        progress: &TransitProgress,
    ) -> TransportError {
        let to = match self.node_target(node) {
            Ok(to) => to,
            Err(error) => return error,
        };
        let body = frame::body(batches.map(|batch| Ok::<_, tonic::Status>(vec![batch])));
        match self
            .call(&to, ChannelKind::Pipe, super::PIPE, set, body)
            .await
        {
            Ok(mut reports) => loop {
                match reports.next().await {
                    Ok(Some(_)) => progress.record(),
                    Ok(None) => break TransportError::other("the leader closed the pipe"),
                    Err(error) => break error_of(&error),
                }
            },
            Err(error) => error,
        }
    }

    /// Opens a watch of `set` on `node` and returns its stream of messages.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the call.
    pub async fn watch(
        &self,
        node: NodeId,
        set: SetId,
        request: Bytes,
    ) -> Result<Messages, TransportError> {
        let to = self.node_target(node)?;
        let body = single_message(vec![request]);
        self.call(&to, ChannelKind::Pipe, super::WATCH, set, body)
            .await
    }
}
