//! Connections to other nodes.
//!
//! Shape: one HTTP/2 connection per node and lane, made at first use and made again by tonic when it broke. A peer that
//! fell silent is noticed by pings, so that a healed partition does not wait for TCP's patience.
//! Invariants: every request says which cluster and node it comes from and which node it is meant for, and proves the
//! shared secret.
//! Not here: the answering side ([`super::service`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::{HeaderMap, HeaderValue};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tower_service::Service;

use super::frame::{self, Messages};
use super::{AUTH, CLUSTER, NODE, PeerSecurity, PeerTls, SET, TO};
use crate::flow::vault::Vault;
use crate::run::formation::Membership;
use leveret_base::{HashMap, NodeId, PipeId, SetId};
use leveret_raft::{BoxFuture, BoxStream, Lane, Peer, PeerFrame, Transport, TransportError};

/// Flow-control windows: a stream's, and a connection's. Several batches of the largest size fit.
pub(super) const STREAM_WINDOW: u32 = 16 << 20;
/// See [`STREAM_WINDOW`].
pub(super) const CONNECTION_WINDOW: u32 = 32 << 20;
/// Bytes of one HTTP/2 frame. Each costs a write, a read and a hand-over between tasks: most batches fit into one.
pub(super) const HTTP_FRAME_BYTES: u32 = 1 << 20;
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const PING_EVERY: Duration = Duration::from_secs(2);
const PONG_LIMIT: Duration = Duration::from_secs(2);

/// Which connection to a node a call takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Way {
    Urgent,
    Entries,
    Snapshot,
    Pipe,
}

/// Whom a call is for.
struct To {
    /// `None`: whoever is there.
    node: Option<NodeId>,
    address: String,
}

/// Who this node is to its peers.
#[derive(Debug, Default)]
pub struct Own {
    /// This node; 0 until it is a member.
    pub(super) node: AtomicU64,
    /// The cluster's id; 0 until it is known.
    pub(super) cluster: AtomicU64,
    incarnation: AtomicU64,
}

impl Own {
    /// This node, in this incarnation.
    #[must_use]
    pub fn pipe(&self) -> PipeId {
        PipeId {
            node: NodeId(self.node.load(Ordering::Acquire)),
            incarnation: self.incarnation.load(Ordering::Acquire),
        }
    }

    /// This node is a member from now on.
    pub fn set(&self, membership: &Membership, incarnation: u64) {
        self.node.store(membership.node.0, Ordering::Release);
        self.incarnation.store(incarnation, Ordering::Release);
        let cluster = membership.formation.cluster;
        self.cluster.store(cluster, Ordering::Release);
    }
}

/// See the module's head. Clones share the connections.
#[derive(Clone)]
pub struct Links(Arc<Inner>);

/// Connections, and the certificates they are made with.
struct Channels {
    made: HashMap<(String, Way), Channel>,
    tls: watch::Receiver<Option<Arc<PeerTls>>>,
}

struct Inner {
    own: Arc<Own>,
    security: PeerSecurity,
    channels: Mutex<Channels>,
    /// Where nodes are, as the topology says; a member's own record may be older.
    addresses: RwLock<HashMap<NodeId, String>>,
}

fn failed(error: impl std::fmt::Display) -> TransportError {
    TransportError(error.to_string())
}

/// What the peer says, without gRPC's words for it.
fn refused(status: &tonic::Status) -> TransportError {
    match status.message() {
        "" => failed(status),
        message => failed(message),
    }
}

/// With what it comes from: the outermost says only that there is an error.
fn unreached(error: &dyn std::error::Error) -> TransportError {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut causes: Vec<String> = causes.map(ToString::to_string).collect();
    causes.dedup();
    TransportError(causes.join(": "))
}

impl Links {
    /// No connection yet.
    #[must_use]
    pub fn new(own: Arc<Own>, security: PeerSecurity) -> Self {
        let channels = Channels {
            made: HashMap::default(),
            tls: security.tls.subscribe(),
        };
        Self(Arc::new(Inner {
            own,
            security,
            channels: Mutex::new(channels),
            addresses: RwLock::default(),
        }))
    }

    /// The same secret and certificates, but of no cluster: for a first word to another cluster's member.
    #[must_use]
    pub fn stranger(&self) -> Self {
        Self::new(Arc::default(), self.0.security.clone())
    }

    /// What only a member of this cluster can have made of these bytes.
    #[must_use]
    pub fn seal(&self, bytes: &[u8]) -> [u8; 16] {
        let cluster = self.0.own.cluster.load(Ordering::Acquire);
        self.0.security.seal(cluster, bytes)
    }

    /// What seals the secrets of access keys.
    pub(crate) fn vault(&self) -> &Vault {
        &self.0.security.vault
    }

    /// Where a node is from now on.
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

    /// Where a node is, if known.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.0.addresses.read().get(&node).cloned()
    }

    fn to(&self, node: NodeId) -> Result<To, TransportError> {
        let address = self.address(node);
        let address = address.ok_or_else(|| failed(format!("node {node} has no address")))?;
        Ok(To {
            node: Some(node),
            address,
        })
    }

    /// The members' own record of an address may be older.
    fn member(&self, peer: &Peer) -> To {
        self.to(peer.node).unwrap_or_else(|_| To {
            node: Some(peer.node),
            address: peer.address.clone(),
        })
    }

    fn channel(&self, address: &str, way: Way) -> Result<Channel, TransportError> {
        let mut channels = self.0.channels.lock();
        if channels.tls.has_changed().unwrap_or(false) {
            channels.made.clear();
        }
        let tls = channels.tls.borrow_and_update().clone();
        if let Some(channel) = channels.made.get(&(address.to_owned(), way)) {
            return Ok(channel.clone());
        }
        let scheme = if tls.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))
            .map_err(failed)?
            .tcp_nodelay(true)
            .connect_timeout(CONNECT_LIMIT)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(HTTP_FRAME_BYTES)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PONG_LIMIT)
            .keep_alive_while_idle(true);
        if let Some(tls) = tls {
            let config = ClientTlsConfig::new()
                .ca_certificate(Certificate::from_pem(&tls.ca))
                .identity(Identity::from_pem(&tls.certificate, &tls.key));
            endpoint = endpoint.tls_config(config).map_err(failed)?;
        }
        #[cfg(feature = "sim")]
        let channel = super::wire::connect(&endpoint);
        #[cfg(not(feature = "sim"))]
        let channel = endpoint.connect_lazy();
        channels
            .made
            .insert((address.to_owned(), way), channel.clone());
        Ok(channel)
    }

    fn headers(&self, set: SetId, to: Option<NodeId>) -> HeaderMap {
        let own = &self.0.own;
        let mut headers = HeaderMap::with_capacity(7);
        if let Some(to) = to {
            headers.insert(TO, to.0.into());
        }
        headers.insert(
            http::header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        );
        headers.insert(http::header::TE, HeaderValue::from_static("trailers"));
        headers.insert(CLUSTER, own.cluster.load(Ordering::Acquire).into());
        headers.insert(NODE, own.node.load(Ordering::Acquire).into());
        headers.insert(SET, set.0.into());
        headers.insert(AUTH, self.0.security.token.clone());
        headers
    }

    /// Starts a call; the answer's messages follow as they come.
    async fn call(
        &self,
        to: &To,
        way: Way,
        method: &'static str,
        set: SetId,
        body: Body,
    ) -> Result<Messages, TransportError> {
        let mut channel = self.channel(&to.address, way)?;
        let mut request = http::Request::new(body);
        *request.method_mut() = http::Method::POST;
        *request.version_mut() = http::Version::HTTP_2;
        *request.uri_mut() = http::Uri::from_static(method);
        *request.headers_mut() = self.headers(set, to.node);
        std::future::poll_fn(|cx| channel.poll_ready(cx))
            .await
            .map_err(|error| unreached(&error))?;
        let response = channel.call(request).await;
        let response = response.map_err(|error| unreached(&error))?;
        frame::ended(response.headers()).map_err(|status| refused(&status))?;
        Ok(Messages::new(response.into_body()))
    }

    async fn ask(
        &self,
        to: &To,
        way: Way,
        method: &'static str,
        set: SetId,
        frame: PeerFrame,
    ) -> Result<Bytes, TransportError> {
        let once = futures_util::stream::once(async { Ok::<_, tonic::Status>(frame) });
        let mut answer = self.call(to, way, method, set, frame::body(once)).await?;
        match answer.next().await.map_err(failed)? {
            Some(message) => Ok(Bytes::from(message)),
            None => Err(failed("the peer gave no answer")),
        }
    }

    /// Asks the node at `address` what `frame` says, of the cluster itself: see [`super::control`].
    ///
    /// # Errors
    /// It cannot be reached, or refuses.
    pub async fn control(&self, address: &str, frame: Bytes) -> Result<Bytes, TransportError> {
        self.question(address, Way::Urgent, frame).await
    }

    /// As [`Self::control`], for long answers: they take a connection on which no vote waits behind them.
    ///
    /// # Errors
    /// It cannot be reached, or refuses.
    pub async fn figures(&self, address: &str, frame: Bytes) -> Result<Bytes, TransportError> {
        self.question(address, Way::Snapshot, frame).await
    }

    async fn question(
        &self,
        address: &str,
        way: Way,
        frame: Bytes,
    ) -> Result<Bytes, TransportError> {
        let to = To {
            node: None,
            address: address.to_owned(),
        };
        let set = SetId::TOPOLOGY;
        self.ask(&to, way, super::CONTROL, set, vec![frame]).await
    }

    /// The payload of an entry of `set`, from the replica on `node`.
    ///
    /// # Errors
    /// The node cannot be reached, or cannot read it either.
    pub async fn entry(
        &self,
        node: NodeId,
        set: SetId,
        index: u64,
    ) -> Result<Bytes, TransportError> {
        let to = self.to(node)?;
        let frame = vec![Bytes::copy_from_slice(&index.to_le_bytes())];
        self.ask(&to, Way::Snapshot, super::ENTRY, set, frame).await
    }

    /// All that `set`, which `node` leads, holds: frames of a snapshot.
    ///
    /// # Errors
    /// The node cannot be reached, or does not lead the set.
    pub async fn backup(&self, node: NodeId, set: SetId) -> Result<Messages, TransportError> {
        let to = self.to(node)?;
        let nothing = futures_util::stream::empty::<Result<PeerFrame, tonic::Status>>();
        self.call(&to, Way::Snapshot, super::BACKUP, set, frame::body(nothing))
            .await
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
        let to = self.to(node)?;
        let body = frame::body(steps.map(|step| Ok::<_, tonic::Status>(vec![step])));
        self.call(&to, Way::Snapshot, super::BACKUP_STEPS, set, body)
            .await
    }

    /// Sends batches to `node`, which leads `set`; completes with the reason when the pipe ends.
    pub async fn pipe(
        &self,
        node: NodeId,
        set: SetId,
        batches: impl Stream<Item = Bytes> + Send + 'static,
    ) -> TransportError {
        let to = match self.to(node) {
            Ok(to) => to,
            Err(error) => return error,
        };
        let body = frame::body(batches.map(|batch| Ok::<_, tonic::Status>(vec![batch])));
        match self.call(&to, Way::Pipe, super::PIPE, set, body).await {
            Ok(mut answers) => match answers.next().await {
                Ok(_) => failed("the leader closed the pipe"),
                Err(error) => failed(error),
            },
            Err(error) => error,
        }
    }

    /// Opens a watch of `set` at `node`: the request goes out, what it says comes back.
    ///
    /// # Errors
    /// The node cannot be reached, or refuses.
    pub async fn watch(
        &self,
        node: NodeId,
        set: SetId,
        request: Bytes,
    ) -> Result<Messages, TransportError> {
        let to = self.to(node)?;
        let once = futures_util::stream::once(async { Ok::<_, tonic::Status>(vec![request]) });
        let body = frame::body(once);
        self.call(&to, Way::Pipe, super::WATCH, set, body).await
    }
}

impl Transport for Links {
    fn request(
        &self,
        to: &Peer,
        lane: Lane,
        frame: PeerFrame,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (links, set, to) = (self.clone(), to.set, self.member(to));
        let way = way(lane);
        Box::pin(async move { links.ask(&to, way, super::REQUEST, set, frame).await })
    }

    fn appends(
        &self,
        to: &Peer,
        lane: Lane,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<BoxStream<Result<Bytes, TransportError>>, TransportError>> {
        let (links, set, to) = (self.clone(), to.set, self.member(to));
        let way = way(lane);
        Box::pin(async move {
            let body = frame::body(frames.map(Ok::<_, tonic::Status>));
            let answers = links.call(&to, way, super::APPENDS, set, body).await?;
            let answers = answers.into_stream().map(|answer| answer.map_err(failed));
            let boxed: BoxStream<Result<Bytes, TransportError>> = Box::pin(answers);
            Ok(boxed)
        })
    }

    fn snapshot(
        &self,
        to: &Peer,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (links, set, to) = (self.clone(), to.set, self.member(to));
        Box::pin(async move {
            let body = frame::body(frames.map(Ok::<_, tonic::Status>));
            let call = links.call(&to, Way::Snapshot, super::SNAPSHOT, set, body);
            match call.await?.next().await.map_err(failed)? {
                Some(message) => Ok(Bytes::from(message)),
                None => Err(failed("the peer gave no answer")),
            }
        })
    }
}

fn way(lane: Lane) -> Way {
    match lane {
        Lane::Urgent => Way::Urgent,
        Lane::Appends => Way::Entries,
        Lane::Snapshot => Way::Snapshot,
    }
}
