//! The listener for inter-node RPC, and the handlers of its methods.
//!
//! Invariants:
//! - A request's body is not read before its secret has been verified.
//! - A node of another cluster is rejected with an error that explains why.
//! - A pipe's batches are proposed in order, and the first failure ends the pipe.
//! - A request for the node that previously had this address is rejected. Otherwise an empty replica could vote in that node's place, and
//!   entries that it had acknowledged could be lost.

use std::any::Any;
use std::convert::Infallible;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::Server;
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};

use super::control;
use super::events::WatchRequest;
use super::forwarded::ForwardedBatches;
use super::frame::{self, Messages};
use super::hub::{HostedSet, PeerHub};
use super::links::{CONNECTION_WINDOW, HTTP_FRAME_BYTES, OwnIdentity, STREAM_WINDOW};
use super::stoppable_io::StoppableIo;
use super::tls_io::AcceptedIo;
use super::unauthenticated::Unauthenticated;
use super::watch::watch;
use super::{AUTH, CLUSTER, NODE, PeerSecurity, SET, TO};
use crate::local_set::LocalSet;
use crate::set_handle::SetHandle;
use leveret_base::SetId;
use leveret_net::tls::CertificateRefused;
use leveret_raft::{BoxStream, Group, NodeHeartbeats, PeerFrame};
use leveret_runtime::Supervisor;

const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on calls that peers cancelled before this node accepted them. It is high, because many accumulate while the node is stalled,
/// and that is not an attack.
const PENDING_RESET_STREAMS_MAX: usize = 10_000;
/// The error text of a node that is still starting and does not handle control requests yet.
pub const NODE_STARTING: &str = "the node starts";
/// The minimum time between two log lines about peers that are rejected for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

type Responses = Pin<Box<dyn Stream<Item = Result<PeerFrame, Status>> + Send>>;

/// The gRPC service, with the state that all requests share.
#[derive(Clone)]
struct PeerService {
    hub: Arc<PeerHub>,
    own: Arc<OwnIdentity>,
    security: PeerSecurity,
    wrong_secret_log: Arc<LogThrottle>,
    wrong_cluster_log: Arc<LogThrottle>,
    unauthenticated: Arc<Unauthenticated>,
    forwarded: Arc<ForwardedBatches>,
}

/// The address that a request came from, if it is known.
struct RemoteAddress(Option<TcpConnectInfo>);

impl RemoteAddress {
    fn address(&self) -> Option<SocketAddr> {
        self.0.as_ref()?.remote_addr()
    }
}

impl fmt::Display for RemoteAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address() {
            Some(address) => write!(f, "{address}"),
            None => f.write_str("a peer"),
        }
    }
}

/// Limits the rate of a log line that a peer can trigger many times a second.
#[derive(Default)]
struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    fn should_log(&self) -> bool {
        let mut last = self.0.lock();
        let due = last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if due {
            *last = Some(Instant::now());
        }
        due
    }
}

/// Serves peers on `listener` until the node stops.
///
/// The future is boxed, so that this crate compiles it with full optimisation. Otherwise the calling crate would compile it.
///
/// # Errors
/// TLS cannot be set up, or the listener failed.
pub fn serve(
    listener: TcpListener,
    hub: Arc<PeerHub>,
    own: Arc<OwnIdentity>,
    security: PeerSecurity,
    supervisor: Supervisor,
) -> BoxFuture<'static, io::Result<()>> {
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    Box::pin(serve_incoming(incoming, hub, own, security, supervisor))
}

/// As [`serve`], for connections that are already accepted.
///
/// # Errors
/// TLS cannot be set up, or no more connections come.
pub async fn serve_incoming<IO>(
    incoming: impl Stream<Item = io::Result<IO>>,
    hub: Arc<PeerHub>,
    own: Arc<OwnIdentity>,
    security: PeerSecurity,
    supervisor: Supervisor,
) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    security.current_tls().map_err(io::Error::other)?;
    let service = PeerService {
        hub,
        own,
        security: security.clone(),
        wrong_secret_log: Arc::default(),
        wrong_cluster_log: Arc::default(),
        unauthenticated: Arc::default(),
        forwarded: Arc::default(),
    };
    // Peers keep their streams open indefinitely, so shutdown closes their connections instead of waiting for them.
    let shutdown = supervisor.clone();
    let unauthenticated = Arc::clone(&service.unauthenticated);
    let refused_certificate_log = Arc::<LogThrottle>::default();
    let incoming = incoming.map(move |io| {
        let io = io?;
        let from = RemoteAddress((&io.connect_info() as &dyn Any).downcast_ref().cloned());
        let closed = from.address().map(|from| unauthenticated.accepted(from));
        let io = StoppableIo::new(io, &shutdown, closed);
        let tls = security.current_tls().map_err(io::Error::other)?;
        let throttle = Arc::clone(&refused_certificate_log);
        Ok::<_, io::Error>(AcceptedIo::new(io, tls.as_deref(), move |error| {
            if CertificateRefused::find(error).is_some() && throttle.should_log() {
                tracing::warn!(%from, %error, "TLS handshake of a peer failed");
            } else {
                tracing::debug!(%from, %error, "TLS handshake of a peer failed");
            }
        }))
    });
    let server = server().add_service(service);
    tokio::select! {
        served = server.serve_with_incoming(incoming) => served.map_err(io::Error::other),
        () = supervisor.stopping() => Ok(()),
    }
}

fn server() -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(HTTP_FRAME_BYTES)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESET_STREAMS_MAX))
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
}

impl NamedService for PeerService {
    const NAME: &'static str = "leveret.Peer";
}

impl tower_service::Service<http::Request<Body>> for PeerService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            Ok(match service.dispatch(request).await {
                Ok(responses) => grpc_response(responses),
                Err(status) => status.into_http(),
            })
        })
    }
}

/// Wraps a stream of messages in a gRPC response.
fn grpc_response(responses: Responses) -> http::Response<Body> {
    let mut response = http::Response::new(frame::body(responses));
    let kind = http::HeaderValue::from_static("application/grpc");
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, kind);
    response
}

fn numeric_header(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn set_header(headers: &HeaderMap) -> Result<SetId, Status> {
    let set = numeric_header(headers, &SET).and_then(|set| u32::try_from(set).ok());
    set.map(SetId)
        .ok_or_else(|| Status::invalid_argument("missing or invalid set header"))
}

fn single_response(frame: Bytes) -> Responses {
    Box::pin(futures_util::stream::once(async { Ok(vec![frame]) }))
}

impl PeerService {
    fn admit(&self, headers: &HeaderMap, from: &RemoteAddress) -> Result<(), Status> {
        if !self.security.is_valid_token(headers.get(AUTH)) {
            if self.wrong_secret_log.should_log() {
                tracing::warn!(
                    %from,
                    "a peer without the shared secret was refused: if it belongs to this cluster, give it the same leveret.cluster.secret"
                );
            }
            return Err(Status::unauthenticated(
                "the shared secret is not this cluster's",
            ));
        }
        if let Some(address) = from.address() {
            self.unauthenticated.authenticated(address);
        }
        let own = self.own.cluster.load(Ordering::Acquire);
        let theirs = numeric_header(headers, &CLUSTER).unwrap_or(0);
        if own != 0 && theirs != 0 && own != theirs {
            let node = numeric_header(headers, &NODE).unwrap_or(0);
            if self.wrong_cluster_log.should_log() {
                let (theirs, own) = (format_args!("{theirs:016x}"), format_args!("{own:016x}"));
                tracing::warn!(node, %theirs, %own, %from, "a node of another cluster was refused");
            }
            let text = format!("this node belongs to cluster {own:016x}, not {theirs:016x}");
            return Err(Status::failed_precondition(text));
        }
        Ok(())
    }

    fn hosted(&self, headers: &HeaderMap) -> Result<HostedSet, Status> {
        let set = set_header(headers)?;
        self.check_recipient(headers)?;
        let hosted = self.hub.hosted(set);
        hosted.ok_or_else(|| Status::unavailable(format!("no replica of set {set} here")))
    }

    /// Checks that a request comes from a member of a cluster, and is meant for this node.
    fn check_recipient(&self, headers: &HeaderMap) -> Result<(), Status> {
        if numeric_header(headers, &CLUSTER).unwrap_or(0) == 0 {
            return Err(Status::failed_precondition("not a member of a cluster"));
        }
        let own = self.own.node.load(Ordering::Acquire);
        // Nodes of release 6b25ac8 do not name the recipient.
        let to = numeric_header(headers, &TO).unwrap_or(own);
        if to != own {
            let text = format!("this is node {own}, and no longer node {to}");
            return Err(Status::failed_precondition(text));
        }
        Ok(())
    }

    async fn dispatch(self, request: http::Request<Body>) -> Result<Responses, Status> {
        let (head, body) = request.into_parts();
        let from = RemoteAddress(head.extensions.get::<TcpConnectInfo>().cloned());
        self.admit(&head.headers, &from)?;
        let mut messages = Messages::new(body);
        match head.uri.path() {
            super::REQUEST => {
                let hosted = self.hosted(&head.headers)?;
                let frame = require_message(messages.next().await?)?;
                Ok(single_response(group(&hosted)?.handle_request(frame).await))
            }
            super::APPENDS => {
                let hosted = self.hosted(&head.headers)?;
                let frames: BoxStream<Bytes> = Box::pin(until_first_error(messages));
                let responses = group(&hosted)?.handle_appends(frames);
                Ok(Box::pin(responses.map(|response| Ok(vec![response]))))
            }
            super::SNAPSHOT => {
                let hosted = self.hosted(&head.headers)?;
                let frames: BoxStream<Bytes> = Box::pin(until_first_error(messages));
                let response = group(&hosted)?.handle_snapshot(frames);
                Ok(single_response(response.await))
            }
            super::ENTRY => {
                let hosted = self.hosted(&head.headers)?;
                let frame = require_message(messages.next().await?)?;
                Ok(single_response(entry(&hosted, &frame).await?))
            }
            super::PIPE => {
                let hosted = self.hosted(&head.headers)?;
                let set = set_header(&head.headers)?;
                let end =
                    async move { Err(serve_pipe(&self.forwarded, set, hosted, messages).await) };
                Ok(Box::pin(futures_util::stream::once(end)))
            }
            super::WATCH => {
                let hosted = self.hosted(&head.headers)?;
                let request = require_message(messages.next().await?)?;
                let request = WatchRequest::decode(&request)
                    .map_err(|_| Status::invalid_argument("no watch request"))?;
                let own = self.own.pipe();
                let events = watch(hosted, own.node, own.incarnation, request)?;
                Ok(Box::pin(events))
            }
            super::BACKUP => {
                let hosted = self.hosted(&head.headers)?;
                let frames = group(&hosted)?.backup().await;
                let frames = frames.map_err(|error| Status::unavailable(error.to_string()))?;
                Ok(Box::pin(
                    frames.map(|frame| frame.map_err(Status::data_loss)),
                ))
            }
            super::BACKUP_STEPS => {
                let hosted = self.hosted(&head.headers)?;
                let responses =
                    group(&hosted)?.handle_backup(Box::pin(until_first_error(messages)));
                Ok(Box::pin(
                    responses.map(|response| response.map_err(Status::data_loss)),
                ))
            }
            super::CONTROL => {
                let frame = require_message(messages.next().await?)?;
                let response = self.hub.control();
                let response = response.ok_or_else(|| Status::unavailable(NODE_STARTING))?;
                let encoded_response = response(frame.clone()).await;
                control::audit(&frame, &encoded_response, &from);
                Ok(single_response(encoded_response))
            }
            super::HEARTBEAT => {
                self.check_recipient(&head.headers)?;
                let request = require_message(messages.next().await?)?;
                let response = NodeHeartbeats::handle(&request, |set| self.hub.group(set));
                Ok(single_response(
                    response.map_err(|error| Status::invalid_argument(error.0))?,
                ))
            }
            super::NODE_SUSPECTED => {
                self.check_recipient(&head.headers)?;
                require_message(messages.next().await?)?;
                self.hub.node_suspected.notify_one();
                Ok(single_response(Bytes::new()))
            }
            _ => Err(Status::unimplemented(super::NO_SUCH_METHOD)),
        }
    }
}

fn require_message(message: Option<Vec<u8>>) -> Result<Bytes, Status> {
    let message = message.ok_or_else(|| Status::invalid_argument("no message"))?;
    Ok(Bytes::from(message))
}

/// Yields the messages up to the first error, and none after it.
fn until_first_error(messages: Messages) -> impl Stream<Item = Bytes> + Send {
    messages
        .into_stream()
        .take_while(|message| std::future::ready(message.is_ok()))
        .filter_map(|message| std::future::ready(message.ok()))
}

async fn entry(hosted: &HostedSet, index: &[u8]) -> Result<Bytes, Status> {
    let index = index
        .try_into()
        .map(u64::from_le_bytes)
        .map_err(|_| Status::invalid_argument("no index"))?;
    let handle = hosted.handle.as_ref();
    let handle = handle.ok_or_else(|| Status::invalid_argument("the topology has no messages"))?;
    let payload = handle.load_from_this_node(index).await;
    payload.map_err(|error| Status::data_loss(error.to_string()))
}

fn group(hosted: &HostedSet) -> Result<&Group, Status> {
    let group = hosted.group.as_ref();
    group.ok_or_else(|| Status::invalid_argument("the set is not replicated"))
}

/// Proposes or applies a peer's batches until one fails, and returns the reason.
async fn serve_pipe(
    forwarded: &ForwardedBatches,
    set: SetId,
    hosted: HostedSet,
    messages: Messages,
) -> Status {
    match (&hosted.group, &hosted.handle) {
        (Some(group), _) => forwarded.propose(set, &hosted, group, messages).await,
        (None, Some(SetHandle::Local { set, .. })) => apply_batches(set, messages).await,
        (None, _) => Status::invalid_argument("the set does not accept batches"),
    }
}

async fn apply_batches(set: &LocalSet, mut messages: Messages) -> Status {
    loop {
        match messages.next().await {
            Ok(Some(message)) => set.apply_peer_batch(message),
            Ok(None) => return Status::cancelled("the peer closed the pipe"),
            Err(error) => return error,
        }
    }
}
