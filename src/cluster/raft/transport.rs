//! The transport between the members of a broker set.
//!
//! A transport moves opaque [`PeerFrame`]s and owns the connections. The Raft layer encodes and decodes them ([`super::wire`]), and handles
//! them on the receiving node with [`super::Group::handle_request`], [`super::Group::handle_appends`] and
//! [`super::Group::handle_snapshot`].
//!
//! A stream's frames and responses arrive in order. A lost connection ends the stream, with or without an error, and never skips a frame.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::Stream;

use super::{NodeHeartbeats, TransitProgress};
use leveret_base::{NodeId, SetId};

/// One message between members: parts that are written one after the other. Entry payloads are parts of their own,
/// so they are never copied to be sent.
pub type PeerFrame = Vec<Bytes>;

/// A boxed future, as `Transport` must be usable behind a pointer.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A boxed stream.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// The member could not be reached, or the connection ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct TransportError {
    /// The detail that callers act on.
    pub cause: TransportCause,
    /// The explanation for the log.
    pub text: String,
}

impl TransportError {
    /// Creates an error.
    pub fn new(cause: TransportCause, text: impl ToString) -> Self {
        Self {
            cause,
            text: text.to_string(),
        }
    }

    /// Creates an error whose cause matters to no caller.
    pub fn other(text: impl ToString) -> Self {
        Self::new(TransportCause::Other, text)
    }
}

/// The cause of a [`TransportError`]. A peer sends it beside the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransportCause {
    /// Anything else.
    Other,
    /// The host runs, but no process listens on it.
    ConnectionRefused,
    /// The host name does not resolve.
    UnknownHost,
    /// The two nodes have different secrets.
    WrongSecret,
    /// Only one of them has certificates.
    OtherKindOfTls,
    /// The peer does not use TLS.
    WithoutTls,
    /// One of them refuses the other's certificate.
    Certificate,
    /// The peer belongs to another cluster.
    OtherCluster,
    /// Another member has taken over the address.
    OtherNode,
    /// The peer is starting, and handles no control requests yet.
    NodeStarting,
    /// The disk of one of them has stalled.
    DiskStalled,
    /// The peer's replica no longer knows a message.
    MessageGone,
    /// Its log does not have the entry.
    EntryMissing,
    /// An operator has given up the message.
    MessageDiscarded,
    /// The message is only in the bucket.
    MessageTiered,
    /// The peer's replica has not reached the message yet.
    ReplicaBehind,
    /// The peer has failed to read the message.
    MessageUnreadable,
    /// A backup has waited for the bucket in vain. Starting it again would not help.
    BucketUnreadable,
}

leveret_base::variants!(TransportCause {
    0 => Other, 1 => ConnectionRefused, 2 => UnknownHost, 3 => WrongSecret, 4 => OtherKindOfTls, 5 => WithoutTls, 6 => Certificate,
    7 => OtherCluster, 8 => OtherNode, 9 => NodeStarting, 10 => DiskStalled, 11 => MessageGone, 12 => EntryMissing,
    13 => MessageDiscarded, 14 => MessageTiered, 15 => ReplicaBehind, 16 => MessageUnreadable, 17 => BucketUnreadable,
});

/// The class of a request. A transport may use one connection per lane, so that a snapshot never delays a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Small, urgent requests: votes, pre-votes, heartbeats and leadership transfers.
    Urgent,
    /// Entries.
    Appends,
    /// Large requests that can wait: snapshots and records for repairs.
    Snapshot,
}

/// The destination of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The broker set of the target replica.
    pub set: SetId,
    /// The node that holds it.
    pub node: NodeId,
    /// The node's address in the Raft membership.
    pub address: String,
}

/// Moves frames to other members of a set.
pub trait Transport: Send + Sync + 'static {
    /// Sends one frame and waits for the answer of the peer's [`super::Group::handle_request`].
    fn request(
        &self,
        to: &Peer,
        lane: Lane,
        frame: PeerFrame,
    ) -> BoxFuture<Result<Bytes, TransportError>>;

    /// Like [`Self::request`], for a response that may be large. Its arrival is recorded in `progress`.
    fn fetch(
        &self,
        to: &Peer,
        frame: PeerFrame,
        _progress: &TransitProgress,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.request(to, Lane::Snapshot, frame)
    }

    /// Sends a stream of frames, and returns the answers of the peer's [`super::Group::handle_appends`] in order. An empty item is no
    /// answer, but a *progress report*: more bytes of a frame have reached the peer.
    fn appends(
        &self,
        to: &Peer,
        lane: Lane,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<BoxStream<Result<Bytes, TransportError>>, TransportError>>;

    /// Sends a snapshot as a stream of frames, and returns the single response of the peer's [`super::Group::handle_snapshot`]. A frame is
    /// at most slightly over 1 MiB, and the next one is polled only when there is room for it. If the response arrives before the last
    /// frame, the rest need not be sent.
    fn snapshot(
        &self,
        to: &Peer,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<Bytes, TransportError>>;

    /// Returns the heartbeats that all replicas on this node share. If there are none, the replicas never go quiet.
    fn node_heartbeats(&self) -> Option<Arc<NodeHeartbeats>> {
        None
    }

    /// Sends a node heartbeat, and waits for the answer of the peer's [`NodeHeartbeats::handle`].
    fn node_heartbeat(
        &self,
        _to: &Peer,
        _request: Bytes,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        Box::pin(std::future::pending())
    }
}

/// The transport of a single node, which reaches no peers.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoPeersTransport;

impl Transport for NoPeersTransport {
    fn request(
        &self,
        to: &Peer,
        _lane: Lane,
        _frame: PeerFrame,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let error = TransportError::other(format!("no route to node {}", to.node));
        Box::pin(async move { Err(error) })
    }

    fn appends(
        &self,
        to: &Peer,
        _lane: Lane,
        _frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<BoxStream<Result<Bytes, TransportError>>, TransportError>> {
        let error = TransportError::other(format!("no route to node {}", to.node));
        Box::pin(async move { Err(error) })
    }

    fn snapshot(
        &self,
        to: &Peer,
        _frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let error = TransportError::other(format!("no route to node {}", to.node));
        Box::pin(async move { Err(error) })
    }
}
