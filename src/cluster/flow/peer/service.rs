//! The listener for peers, and what each method does.
//!
//! Invariants: nothing is read of a request before its secret is proved; a node of another cluster is refused with a
//! text that says so; a pipe's batches are proposed in their order, and the first that cannot be ends the pipe. What is
//! meant for the node that was at this address before is not answered: an empty replica would vote in its place, and what
//! that one had confirmed could be lost.
//! Not here: what the replicas do with what arrives.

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
use futures_util::{Stream, StreamExt};
use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};

use super::control;
use super::ending::Ending;
use super::events::WatchRequest;
use super::frame::{self, Messages};
use super::hub::{Hosted, Hub};
use super::links::{CONNECTION_WINDOW, HTTP_FRAME_BYTES, Own, STREAM_WINDOW};
use super::unauthenticated::Unauthenticated;
use super::watch::watch;
use super::{AUTH, CLUSTER, NODE, PeerSecurity, PeerTls, SET, TO};
use crate::flow::clock::Stamp;
use crate::flow::local_set::LocalSet;
use crate::flow::set_handle::SetHandle;
use leveret_base::SetId;
use leveret_queue::batch::restamp;
use leveret_raft::{BoxStream, Group, PeerFrame, ProposalReceipt, ProposeError};
use leveret_runtime::Supervisor;

const PING_EVERY: Duration = Duration::from_secs(5);
const PONG_LIMIT: Duration = Duration::from_secs(5);
/// Calls that peers have given up before this node saw them, as they do while it stands still: many, and no attack.
const GIVEN_UP_MAX: usize = 10_000;
/// The answer of a node that is there, and answers no questions yet.
pub const STARTS: &str = "the node starts";
/// Time between two lines about peers that are refused for the same reason.
const SELDOM: Duration = Duration::from_secs(10);

type Answers = Pin<Box<dyn Stream<Item = Result<PeerFrame, Status>> + Send>>;

/// What every request needs.
#[derive(Clone)]
struct Peers {
    hub: Arc<Hub>,
    own: Arc<Own>,
    security: PeerSecurity,
    strangers: Arc<Seldom>,
    foreigners: Arc<Seldom>,
    unauthenticated: Arc<Unauthenticated>,
}

/// Where a request came from, as far as that is known.
struct Caller(Option<TcpConnectInfo>);

impl Caller {
    fn address(&self) -> Option<SocketAddr> {
        self.0.as_ref()?.remote_addr()
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address() {
            Some(address) => write!(f, "{address}"),
            None => f.write_str("a peer"),
        }
    }
}

/// A line about somebody who knocks many times a second.
#[derive(Default)]
struct Seldom(Mutex<Option<Instant>>);

impl Seldom {
    fn speaks(&self) -> bool {
        let mut last = self.0.lock();
        let due = last.is_none_or(|last| last.elapsed() >= SELDOM);
        if due {
            *last = Some(Instant::now());
        }
        due
    }
}

/// Serves peers on `listener` until the node stops.
///
/// # Errors
/// TLS cannot be set up, or the listener failed.
pub async fn serve(
    listener: TcpListener,
    hub: Arc<Hub>,
    own: Arc<Own>,
    security: PeerSecurity,
    supervisor: Supervisor,
) -> io::Result<()> {
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    serve_incoming(incoming, hub, own, security, supervisor).await
}

/// As [`serve`], for connections that are already accepted.
///
/// # Errors
/// TLS cannot be set up, or no more connections come.
pub async fn serve_incoming<IO>(
    incoming: impl Stream<Item = io::Result<IO>>,
    hub: Arc<Hub>,
    own: Arc<Own>,
    security: PeerSecurity,
    supervisor: Supervisor,
) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let mut tls = security.tls.subscribe();
    let peers = Peers {
        hub,
        own,
        security,
        strangers: Arc::default(),
        foreigners: Arc::default(),
        unauthenticated: Arc::default(),
    };
    // Streams of peers last as long as they do, so nobody waits for their end; their connections are cut.
    let ends = supervisor.clone();
    let unauthenticated = Arc::clone(&peers.unauthenticated);
    let incoming = incoming.map(move |io| {
        let io = io?;
        let tcp = (&io.connect_info() as &dyn Any).downcast_ref().cloned();
        let closed = Caller(tcp)
            .address()
            .map(|from| unauthenticated.accepted(from));
        Ok::<_, io::Error>(Ending::new(io, &ends, closed))
    });
    let mut incoming = std::pin::pin!(incoming);
    loop {
        let now = tls.borrow_and_update().clone();
        let mut server = server(now.as_deref()).map_err(io::Error::other)?;
        let server = server.add_service(peers.clone());
        tokio::select! {
            served = server.serve_with_incoming(incoming.as_mut()) => {
                return served.map_err(io::Error::other);
            }
            // What is open goes on by itself.
            Ok(()) = tls.changed() => {}
            () = supervisor.stopping() => return Ok(()),
        }
    }
}

fn server(tls: Option<&PeerTls>) -> Result<Server, tonic::transport::Error> {
    let server = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(HTTP_FRAME_BYTES)
        .http2_max_pending_accept_reset_streams(Some(GIVEN_UP_MAX))
        .http2_keepalive_interval(Some(PING_EVERY))
        .http2_keepalive_timeout(Some(PONG_LIMIT));
    let Some(tls) = tls else {
        return Ok(server);
    };
    let config = ServerTlsConfig::new()
        .identity(Identity::from_pem(&tls.certificate, &tls.key))
        .client_ca_root(Certificate::from_pem(&tls.ca));
    server.tls_config(config)
}

impl NamedService for Peers {
    const NAME: &'static str = "leveret.Peer";
}

impl tower_service::Service<http::Request<Body>> for Peers {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let peers = self.clone();
        Box::pin(async move {
            Ok(match peers.dispatch(request).await {
                Ok(answers) => answered(answers),
                Err(status) => status.into_http(),
            })
        })
    }
}

/// Says at the end how it went, as gRPC wants it.
fn answered(answers: Answers) -> http::Response<Body> {
    let mut response = http::Response::new(frame::body(answers));
    let kind = http::HeaderValue::from_static("application/grpc");
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, kind);
    response
}

fn number(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn one(frame: Bytes) -> Answers {
    Box::pin(futures_util::stream::once(async { Ok(vec![frame]) }))
}

impl Peers {
    fn admit(&self, headers: &HeaderMap, from: &Caller) -> Result<(), Status> {
        if !self.security.proves(headers.get(AUTH)) {
            if self.strangers.speaks() {
                tracing::warn!(
                    %from,
                    "a peer without the shared secret was refused: if it is one of ours, give it the same leveret.cluster.secret"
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
        let theirs = number(headers, &CLUSTER).unwrap_or(0);
        if own != 0 && theirs != 0 && own != theirs {
            let node = number(headers, &NODE).unwrap_or(0);
            if self.foreigners.speaks() {
                let (theirs, own) = (format_args!("{theirs:016x}"), format_args!("{own:016x}"));
                tracing::warn!(node, %theirs, %own, %from, "a node of another cluster was refused");
            }
            let text = format!("this node belongs to cluster {own:016x}, not {theirs:016x}");
            return Err(Status::failed_precondition(text));
        }
        Ok(())
    }

    fn hosted(&self, headers: &HeaderMap) -> Result<Hosted, Status> {
        let set = number(headers, &SET).and_then(|set| u32::try_from(set).ok());
        let set = SetId(set.ok_or_else(|| Status::invalid_argument("which set?"))?);
        if number(headers, &CLUSTER).unwrap_or(0) == 0 {
            return Err(Status::failed_precondition("not a member of a cluster"));
        }
        let own = self.own.node.load(Ordering::Acquire);
        // Nodes of release 6b25ac8 do not say whom they mean.
        let to = number(headers, &TO).unwrap_or(own);
        if to != own {
            let text = format!("this is node {own}, and no longer node {to}");
            return Err(Status::failed_precondition(text));
        }
        let hosted = self.hub.hosted(set);
        hosted.ok_or_else(|| Status::unavailable(format!("no replica of set {set} here")))
    }

    async fn dispatch(self, request: http::Request<Body>) -> Result<Answers, Status> {
        let (head, body) = request.into_parts();
        let from = Caller(head.extensions.get::<TcpConnectInfo>().cloned());
        self.admit(&head.headers, &from)?;
        let mut messages = Messages::new(body);
        match head.uri.path() {
            super::REQUEST => {
                let hosted = self.hosted(&head.headers)?;
                let frame = wanted(messages.next().await?)?;
                Ok(one(group(&hosted)?.answer(frame).await))
            }
            super::APPENDS => {
                let hosted = self.hosted(&head.headers)?;
                let frames: BoxStream<Bytes> = Box::pin(unbroken(messages));
                let answers = group(&hosted)?.answer_appends(frames);
                Ok(Box::pin(answers.map(|answer| Ok(vec![answer]))))
            }
            super::SNAPSHOT => {
                let hosted = self.hosted(&head.headers)?;
                let frames: BoxStream<Bytes> = Box::pin(unbroken(messages));
                let answer = group(&hosted)?.answer_snapshot(frames);
                Ok(one(answer.await))
            }
            super::ENTRY => {
                let hosted = self.hosted(&head.headers)?;
                let frame = wanted(messages.next().await?)?;
                Ok(one(entry(&hosted, &frame).await?))
            }
            super::PIPE => {
                let hosted = self.hosted(&head.headers)?;
                let end = async move { Err(take_batches(hosted, messages).await) };
                Ok(Box::pin(futures_util::stream::once(end)))
            }
            super::WATCH => {
                let hosted = self.hosted(&head.headers)?;
                let request = wanted(messages.next().await?)?;
                let request = WatchRequest::decode(&request)
                    .map_err(|_| Status::invalid_argument("no watch request"))?;
                let own = self.own.pipe();
                let events = watch(hosted, own.node, own.incarnation, request)?;
                Ok(Box::pin(events))
            }
            super::BACKUP => {
                let hosted = self.hosted(&head.headers)?;
                let frames = group(&hosted)?.backup().await;
                let frames = frames.map_err(Status::unavailable)?;
                Ok(Box::pin(
                    frames.map(|frame| frame.map_err(Status::data_loss)),
                ))
            }
            super::BACKUP_STEPS => {
                let hosted = self.hosted(&head.headers)?;
                let answers = group(&hosted)?.answer_backup(Box::pin(unbroken(messages)));
                Ok(Box::pin(
                    answers.map(|answer| answer.map_err(Status::data_loss)),
                ))
            }
            super::CONTROL => {
                let frame = wanted(messages.next().await?)?;
                let answer = self.hub.control();
                let answer = answer.ok_or_else(|| Status::unavailable(STARTS))?;
                let told = answer(frame.clone()).await;
                control::audit(&frame, &told, &from);
                Ok(one(told))
            }
            _ => Err(Status::unimplemented(super::NO_SUCH_METHOD)),
        }
    }
}

fn wanted(message: Option<Vec<u8>>) -> Result<Bytes, Status> {
    let message = message.ok_or_else(|| Status::invalid_argument("no message"))?;
    Ok(Bytes::from(message))
}

/// The messages until the stream breaks: what follows a break never arrives.
fn unbroken(messages: Messages) -> impl Stream<Item = Bytes> + Send {
    messages
        .into_stream()
        .take_while(|message| std::future::ready(message.is_ok()))
        .filter_map(|message| std::future::ready(message.ok()))
}

async fn entry(hosted: &Hosted, index: &[u8]) -> Result<Bytes, Status> {
    let index = index
        .try_into()
        .map(u64::from_le_bytes)
        .map_err(|_| Status::invalid_argument("no index"))?;
    let handle = hosted.handle.as_ref();
    let handle = handle.ok_or_else(|| Status::invalid_argument("the topology has no messages"))?;
    let payload = handle.load_here(index).await;
    payload.map_err(|error| Status::data_loss(error.to_string()))
}

fn group(hosted: &Hosted) -> Result<&Group, Status> {
    let group = hosted.group.as_ref();
    group.ok_or_else(|| Status::invalid_argument("the set is not replicated"))
}

/// Takes a peer's batches until one cannot be; why.
async fn take_batches(hosted: Hosted, messages: Messages) -> Status {
    match (&hosted.group, &hosted.handle) {
        (Some(group), _) => propose_batches(group, &hosted.stamp, messages).await,
        (None, Some(SetHandle::Local { set, .. })) => apply_batches(set, messages).await,
        (None, _) => Status::invalid_argument("the set takes no batches"),
    }
}

async fn apply_batches(set: &LocalSet, mut messages: Messages) -> Status {
    loop {
        match messages.next().await {
            Ok(Some(message)) => set.take_batch(message),
            Ok(None) => return Status::cancelled("the peer closed the pipe"),
            Err(error) => return error,
        }
    }
}

pub(super) async fn propose_batches(
    group: &Group,
    stamp: &Stamp,
    mut messages: Messages,
) -> Status {
    let mut last: Option<ProposalReceipt> = None;
    // Batches that were proposed in a tenure that has ended may be gone: the peer must send them again before it goes on,
    // and if it waits for them, nothing more will come.
    let mut leadership = group.leadership();
    let tenure = leadership.borrow_and_update().tenure();
    let term = tenure.term;
    let mut ended = std::pin::pin!(leadership.wait_for(|now| now.tenure() != tenure));
    loop {
        let message = tokio::select! {
            message = messages.next() => message,
            _ = &mut ended => return Status::unavailable("the lead was interrupted"),
        };
        let mut message = match message {
            Ok(Some(message)) => message,
            Ok(None) => return Status::cancelled("the peer closed the pipe"),
            Err(error) => return error,
        };
        let Some(now) = stamp.now() else {
            return Status::unavailable("not the leader");
        };
        if !restamp(&mut message, now) {
            return Status::invalid_argument("no batch");
        }
        let payload = Bytes::from(message);
        loop {
            match group.propose_in(term, payload.clone()) {
                Ok(receipt) => {
                    last = Some(receipt);
                    break;
                }
                Err(ProposeError::Busy) => match last.take() {
                    // Room comes with the end of what was proposed before.
                    Some(receipt) => drop(receipt.await),
                    None => tokio::task::yield_now().await,
                },
                Err(error) => return Status::unavailable(error.to_string()),
            }
        }
    }
}
