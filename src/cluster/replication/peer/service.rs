//! The listener for inter-node RPC, and the handlers of its methods.
//!
//! Invariants:
//! - A request's body is not read before its secret has been verified.
//! - A node of another cluster is rejected with an error that explains why.
//! - A pipe's batches are proposed in order, and the first failure ends the pipe.
//! - A request for the node that previously had this address is rejected. Otherwise an empty replica could vote in that node's place, and
//!   entries that it had acknowledged could be lost. [`super::fencing`] has the rules for copies of a node.

use std::any::Any;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderName};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tonic::{Code, Status};

use super::events::WatchRequest;
use super::executor::InlineExecutor;
use super::fencing::{check_incarnation, excluded_error};
use super::forwarded::PipeMessage;
use super::frame::{self, Messages};
use super::hub::{HostedSet, PeerHub};
use super::links::{CONNECTION_WINDOW, HTTP_FRAME_BYTES, OwnIdentity, STREAM_WINDOW};
use super::status::status_of;
use super::stoppable_io::StoppableIo;
use super::tls_io::{self, AcceptedIo};
use super::unauthenticated::Unauthenticated;
use super::watch::watch;
use super::{AUTH, CLUSTER, INCARNATION, NODE, NOT_TO, PeerSecurity, SET, TO, TO_INCARNATION};
use super::{control, entry, tcp};
use crate::local_set::LocalSet;
use crate::set_handle::SetHandle;
use leveret_base::coding::Stored;
use leveret_base::{NodeId, SetId};
use leveret_net::tls::{CertificateRefused, TlsMismatch, mismatch_of_nodes};
use leveret_raft::{
    BoxStream, Group, NodeHeartbeats, PeerFrame, TransitProgress, TransportCause, TransportError,
};
use leveret_runtime::{LogLimit, Supervisor};

const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on calls that peers cancelled before this node accepted them. It is high, because many accumulate while the node is stalled,
/// and that is not an attack.
const PENDING_RESET_STREAMS_MAX: usize = 10_000;
/// The error text with which a node rejects a request without TLS.
const TLS_REQUIRED: &str = "the peer requires TLS between nodes";
/// The pause after a failure to accept a connection, for example because the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

type Responses = Pin<Box<dyn Stream<Item = Result<PeerFrame, Status>> + Send>>;

/// The gRPC service, with the state that all requests share.
struct PeerService {
    hub: Arc<PeerHub>,
    own: Arc<OwnIdentity>,
    security: PeerSecurity,
    wrong_secret_log: LogLimit,
    wrong_cluster_log: LogLimit,
    refused_certificate_log: LogLimit,
    unauthenticated: Arc<Unauthenticated>,
}

/// The address that a request came from, if it is known.
#[derive(Clone, Copy)]
struct RemoteAddress(Option<SocketAddr>);

impl fmt::Display for RemoteAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(address) => write!(f, "{address}"),
            None => f.write_str("a peer"),
        }
    }
}

/// Serves peers on `listener` until the node stops.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
pub fn serve(
    listener: TcpListener,
    hub: Arc<PeerHub>,
    own: Arc<OwnIdentity>,
    security: PeerSecurity,
    supervisor: Supervisor,
) -> BoxFuture<'static, ()> {
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let incoming = incoming.map(|stream| stream.inspect(tcp::limit_unsent_bytes));
    Box::pin(serve_incoming(incoming, hub, own, security, supervisor))
}

/// As [`serve`], for connections that are already accepted.
pub async fn serve_incoming<IO>(
    incoming: impl Stream<Item = io::Result<IO>>,
    hub: Arc<PeerHub>,
    own: Arc<OwnIdentity>,
    security: PeerSecurity,
    supervisor: Supervisor,
) where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let service = Arc::new(PeerService {
        hub,
        own,
        security,
        wrong_secret_log: LogLimit::default(),
        wrong_cluster_log: LogLimit::default(),
        refused_certificate_log: LogLimit::default(),
        unauthenticated: Arc::default(),
    });
    let mut incoming = std::pin::pin!(incoming.take_until(supervisor.stopping()));
    let failure_log = LogLimit::default();
    while let Some(io) = incoming.next().await {
        if let Err(error) = io.map(|io| start_connection(Arc::clone(&service), io, &supervisor)) {
            if failure_log.count(Instant::now()).is_some() {
                tracing::warn!(%error, "could not accept a connection from a peer");
            }
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }
}

fn start_connection<IO>(service: Arc<PeerService>, io: IO, supervisor: &Supervisor)
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let from = RemoteAddress(
        (&io.connect_info() as &dyn Any)
            .downcast_ref()
            .and_then(TcpConnectInfo::remote_addr),
    );
    let closed = from.0.map(|from| service.unauthenticated.accepted(from));
    // Peers keep their streams open indefinitely, so shutdown closes their connections instead of waiting for them.
    let io = StoppableIo::new(io, supervisor, closed);
    InlineExecutor.execute(async move {
        match tls_io::accept(io, &service.security.tls).await {
            Ok(io) => serve_connection(service, from, io).await,
            Err(error) if mismatch_of_nodes(&error) == Some(TlsMismatch::WrongSecret) => {
                service.log_wrong_secret(from)
            }
            Err(error)
                if CertificateRefused::find(&error).is_some()
                    && service
                        .refused_certificate_log
                        .count(Instant::now())
                        .is_some() =>
            {
                tracing::warn!(%from, %error, "TLS handshake of a peer failed");
            }
            Err(error) => tracing::debug!(%from, %error, "TLS handshake of a peer failed"),
        }
    });
}

async fn serve_connection<IO>(service: Arc<PeerService>, from: RemoteAddress, io: AcceptedIo<IO>)
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let lacks_tls = matches!(io, AcceptedIo::Left(_));
    let handle = move |request| {
        let is_mixed = service.security.allows_plaintext();
        let responding =
            (is_mixed || !lacks_tls).then(|| respond(Arc::clone(&service), from, request));
        async move {
            // Such a peer gets responses, so that it can name the cause. Its connection closes, because it never authenticates.
            let Some(responding) = responding else {
                return Ok(Status::unauthenticated(TLS_REQUIRED).into_http());
            };
            responding.await.map(|mut response| {
                response
                    .headers_mut()
                    .extend(is_mixed.then_some((super::MIXED, 1.into())));
                response
            })
        }
    };
    let connection = http2::Builder::new(InlineExecutor)
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(HTTP_FRAME_BYTES)
        // Each broker set has streams of its own.
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(PENDING_RESET_STREAMS_MAX)
        .max_local_error_reset_streams(None)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(TokioIo::new(io), service_fn(handle));
    if let Err(error) = connection.await {
        tracing::debug!(%from, %error, "the connection of a peer failed");
    }
}

fn respond(
    service: Arc<PeerService>,
    from: RemoteAddress,
    request: http::Request<Incoming>,
) -> BoxFuture<'static, Result<http::Response<Body>, !>> {
    if request.uri().path() == super::RELAY {
        return Box::pin(async move {
            Ok(service
                .relay(from, request.map(Body::new))
                .await
                .unwrap_or_else(Status::into_http))
        });
    }
    let is_brief = matches!(
        request.uri().path(),
        super::APPENDS | super::PIPE | super::WATCH | super::HEARTBEAT
    );
    let responses: BoxFuture<'static, _> = Box::pin(service.dispatch(from, request.map(Body::new)));
    Box::pin(async move {
        let responses = match is_brief {
            true => responses.await,
            // An inline task can run on a log's thread, which the other methods could keep from writing.
            false => AbortOnDropHandle::new(tokio::spawn(responses))
                .await
                .unwrap_or_else(|error| Err(Status::internal(error.to_string()))),
        };
        Ok(responses.map_or_else(Status::into_http, grpc_response))
    })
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

pub(super) fn numeric_header(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn set_header(headers: &HeaderMap) -> Result<SetId, Status> {
    let set = numeric_header(headers, &SET).and_then(|set| u32::try_from(set).ok());
    set.map(SetId)
        .ok_or_else(|| Status::invalid_argument("missing or invalid set header"))
}

fn single_response(frame: Bytes) -> Responses {
    Box::pin(stream::once(async { Ok(vec![frame]) }))
}

/// Adds progress reports to `responses` if the caller has asked for them.
fn reporting(
    headers: &HeaderMap,
    responses: impl Stream<Item = Result<PeerFrame, Status>> + Send + 'static,
    progress: impl Stream<Item = ()> + Send + 'static,
) -> Responses {
    match headers.contains_key(super::REPORTS) {
        true => Box::pin(frame::with_reports(responses, progress)),
        false => Box::pin(responses),
    }
}

impl PeerService {
    fn log_wrong_secret(&self, from: RemoteAddress) {
        if self.wrong_secret_log.count(Instant::now()).is_some() {
            tracing::warn!(
                %from,
                "a peer without the shared secret was refused: if it belongs to this cluster, give it the same leveret.cluster.secret"
            );
        }
    }

    fn admit(&self, headers: &HeaderMap, from: &RemoteAddress) -> Result<(), Status> {
        if !self.security.is_valid_token(headers.get(AUTH)) {
            self.log_wrong_secret(*from);
            return Err(status_of(
                Code::Unauthenticated,
                TransportError::new(TransportCause::WrongSecret, TlsMismatch::WrongSecret),
            ));
        }
        if let Some(address) = from.0 {
            self.unauthenticated.authenticated(address);
        }
        let own = self.own.cluster.load(Ordering::Acquire);
        let theirs = numeric_header(headers, &CLUSTER).unwrap_or(0);
        if own != 0 && theirs != 0 && own != theirs {
            let node = numeric_header(headers, &NODE).unwrap_or(0);
            if self.wrong_cluster_log.count(Instant::now()).is_some() {
                let (theirs, own) = (format_args!("{theirs:016x}"), format_args!("{own:016x}"));
                tracing::warn!(node, %theirs, %own, %from, "a node of another cluster was refused");
            }
            let text = format!("this node belongs to cluster {own:016x}, not {theirs:016x}");
            return Err(status_of(
                Code::FailedPrecondition,
                TransportError::new(TransportCause::OtherCluster, text),
            ));
        }
        Ok(())
    }

    async fn relay(
        &self,
        from: RemoteAddress,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Status> {
        self.admit(request.headers(), &from)?;
        let links = self
            .hub
            .links
            .get()
            .ok_or_else(|| Status::unavailable("this node does not relay calls yet"))?;
        links
            .relay(request)
            .await
            .map_err(|error| status_of(Code::Unavailable, TransportError::other(error)))
    }

    fn hosted(&self, headers: &HeaderMap) -> Result<HostedSet, Status> {
        let set = set_header(headers)?;
        self.check_recipient(headers)?;
        let hosted = self.hub.hosted(set);
        hosted.ok_or_else(|| Status::unavailable(format!("no replica of set {set} here")))
    }

    /// Fails if a request names another member.
    fn check_addressee(&self, headers: &HeaderMap) -> Result<(), Status> {
        let own = self.own.pipe().node;
        match numeric_header(headers, &TO).filter(|to| *to != own.0) {
            Some(to) => Err(status_of(
                Code::FailedPrecondition,
                TransportError::new(
                    TransportCause::OtherNode,
                    format!("this is node {own}, and no longer node {to}"),
                ),
            )),
            None => Ok(()),
        }
    }

    /// Checks that a request comes from a member of a cluster, and is meant for this process. Returns the sender.
    fn check_recipient(&self, headers: &HeaderMap) -> Result<NodeId, Status> {
        let number = |name| numeric_header(headers, &name);
        let refused = |error: TransportError| status_of(Code::FailedPrecondition, error);
        if number(CLUSTER).unwrap_or(0) == 0 {
            return Err(Status::failed_precondition("not a member of a cluster"));
        }
        let own = self.own.pipe();
        self.check_addressee(headers)?;
        let (sender, recorded) = (
            number(NODE).unwrap_or(0),
            number(TO_INCARNATION).unwrap_or(0),
        );
        let sender = NodeId(sender);
        // Until the node has loaded its exclusions, it cannot tell whom to believe. It hosts no set yet.
        let Some(fences) = self.hub.links.get().map(|links| links.fences()) else {
            return Ok(sender);
        };
        fences.check_not_excluded(sender).map_err(refused)?;
        let standing = &self.own.standing;
        standing.is_reached.store(true, Ordering::Release);
        standing.recorded.fetch_max(recorded, Ordering::AcqRel);
        let presented = self.own.presented_incarnation();
        check_incarnation(own.node, Some(presented), recorded).map_err(refused)?;
        check_incarnation(sender, number(INCARNATION), fences.incarnation_of(sender))
            .map_err(refused)?;
        standing.check_not_stalled().map_err(refused)?;
        Ok(sender)
    }

    async fn dispatch(
        self: Arc<Self>,
        from: RemoteAddress,
        request: http::Request<Body>,
    ) -> Result<Responses, Status> {
        let (head, body) = request.into_parts();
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
                let group = group(&hosted)?;
                let frames = until_first_error(messages.recording(group.transit()));
                let responses = group.handle_appends(Box::pin(frames));
                let responses = responses.map(|response| Ok(vec![response]));
                Ok(reporting(
                    &head.headers,
                    responses,
                    group.transit().changes(),
                ))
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
                let responses = entry::serve(&hosted, &frame, self.own.pipe().incarnation).await?;
                Ok(Box::pin(
                    stream::iter(responses).map(|response| Ok(vec![response])),
                ))
            }
            super::PIPE => {
                let hosted = self.hosted(&head.headers)?;
                // A batch travels to this node, and then behind earlier entries to the voters.
                let arrival = TransitProgress::default();
                let onward = hosted.group.as_ref().map(|group| group.transit().changes());
                let progress = stream::select(arrival.changes(), stream::iter(onward).flatten());
                let messages = messages.recording(&arrival);
                let end = async move { Err(serve_pipe(hosted, messages).await) };
                Ok(reporting(&head.headers, stream::once(end), progress))
            }
            super::WATCH => {
                let hosted = self.hosted(&head.headers)?;
                let request = require_message(messages.next().await?)?;
                let request = WatchRequest::from_bytes(&request)
                    .map_err(|_| Status::invalid_argument("no watch request"))?;
                let own = self.own.pipe();
                let events = watch(hosted, own.node, own.incarnation, request)?;
                Ok(Box::pin(events))
            }
            super::BACKUP_STEPS => {
                let hosted = self.hosted(&head.headers)?;
                let responses =
                    group(&hosted)?.handle_backup(Box::pin(until_first_error(messages)));
                Ok(Box::pin(responses.map(|response| {
                    response.map_err(|error| status_of(Code::DataLoss, error))
                })))
            }
            super::CONTROL => {
                self.check_addressee(&head.headers)?;
                let own = self.own.pipe().node;
                let own_header = http::HeaderValue::from(own.0);
                if head
                    .headers
                    .get_all(NOT_TO)
                    .iter()
                    .any(|node| *node == own_header)
                {
                    return Err(Status::failed_precondition(excluded_error(own).text));
                }
                let frame = require_message(messages.next().await?)?;
                let response = self.hub.handle_control(frame.clone());
                let encoded_response = response
                    .ok_or_else(|| {
                        status_of(
                            Code::Unavailable,
                            TransportError::new(TransportCause::NodeStarting, "the node starts"),
                        )
                    })?
                    .await;
                control::audit(&frame, &encoded_response, &from);
                Ok(single_response(encoded_response))
            }
            super::HEARTBEAT => {
                self.check_recipient(&head.headers)?;
                let request = require_message(messages.next().await?)?;
                let response = NodeHeartbeats::handle(&request, |set| self.hub.group(set));
                Ok(single_response(
                    response.map_err(|error| Status::invalid_argument(error.text))?,
                ))
            }
            super::NODE_SUSPECTED => {
                self.check_recipient(&head.headers)?;
                require_message(messages.next().await?)?;
                self.hub.node_suspected.notify_one();
                Ok(single_response(Bytes::new()))
            }
            super::CALL_BACK => {
                let sender = self.check_recipient(&head.headers)?;
                let address = require_message(messages.next().await?)?;
                if let Some(links) = self.hub.links.get().filter(|_| !address.is_empty()) {
                    let called = links.call_back(sender, String::from_utf8_lossy(&address).into());
                    called.await.map_err(|error| {
                        status_of(Code::Unavailable, TransportError::other(error))
                    })?;
                }
                Ok(single_response(Bytes::new()))
            }
            _ => Err(Status::unimplemented("no such method")),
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

fn group(hosted: &HostedSet) -> Result<&Group, Status> {
    let group = hosted.group.as_ref();
    group.ok_or_else(|| Status::invalid_argument("the set is not replicated"))
}

/// Proposes or applies a peer's batches until one fails, and returns the reason.
async fn serve_pipe(hosted: HostedSet, messages: Messages) -> Status {
    match (&hosted.group, &hosted.handle) {
        (Some(_), _) => hosted.forwarded.serve(messages).await,
        (None, Some(SetHandle::Local { set, .. })) => apply_batches(set, messages).await,
        (None, _) => Status::invalid_argument("the set does not accept batches"),
    }
}

async fn apply_batches(set: &LocalSet, mut messages: Messages) -> Status {
    loop {
        set.wait_for_room().await;
        match PipeMessage::read(&mut messages).await {
            Ok(PipeMessage::Batch(batch)) => set.apply_peer_batch(batch),
            // The owner configures its local queues itself.
            Ok(PipeMessage::PoliciesEpoch(_)) => {}
            Err(error) => return error,
        }
    }
}
