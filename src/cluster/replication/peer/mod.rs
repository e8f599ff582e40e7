//! Inter-node RPC: gRPC over HTTP/2 with tonic and hyper, on one listener, under mutual TLS.
//!
//! | Method | Request | Response |
//! | --- | --- | --- |
//! | `Request` | one Raft message | one Raft message |
//! | `Appends` | a stream of entries | a stream of responses, in order, and progress reports |
//! | `Snapshot` | a stream of a snapshot and the pages and entries that it refers to | one response |
//! | `Entry` | runs of messages | those messages, for a node that has no readable copy; see [`entry`] |
//! | `Pipe` | one node's sealed batches for a set that this node leads | progress reports; the stream ends when this node stops leading |
//! | `Watch` | a pipe and the last entry seen | a stream of the set's results for that pipe |
//! | `BackupSteps` | the steps of a backup of a set that this node leads | one response per step, then snapshot frames |
//! | `Control` | one control request | one response |
//! | `Heartbeat` | the quiet sets that the sender leads | whether this node agrees, for each set |
//! | `NodeSuspected` | empty; asks this node to probe all members | empty |
//! | `CallBack` | the sender's address, or nothing in the call that answers it; see [`fencing`] | empty |
//! | `Relay` | a call of another method, for a node that the sender cannot reach | that node's response |

pub mod control;
mod entry;
mod events;
mod executor;
mod fencing;
mod forwarded;
mod frame;
mod hub;
mod identity;
pub mod legacy;
mod links;
#[cfg(test)]
mod rejection_test;
mod relay;
mod security;
mod service;
mod status;
mod stoppable_io;
mod tcp;
mod tls_io;
#[cfg(test)]
mod tls_test;
mod unauthenticated;
mod watch;
#[cfg(feature = "sim")]
pub mod wire;

pub use entry::EntryRequest;
pub use events::{PipeEvents, RunBodies, WatchHeader, WatchRequest};
pub use forwarded::{ForwardedBatches, PolicyWait};
pub use frame::{Messages, messages_sent};
pub use hub::{HostedSet, PeerHub};
pub use identity::{BucketAccess, Membership, NodeCondition, NodeIdentity, StartupStage};
pub use links::{Addressee, OwnIdentity, PeerLinks};
pub use relay::RelayRoute;
pub use security::PeerSecurity;
pub use service::{serve, serve_incoming};
pub use status::error_of;

use http::HeaderName;

use leveret_raft::TransportCause;

const REQUEST: &str = "/leveret.Peer/Request";
const APPENDS: &str = "/leveret.Peer/Appends";
const SNAPSHOT: &str = "/leveret.Peer/Snapshot";
const ENTRY: &str = "/leveret.Peer/Entry";
const PIPE: &str = "/leveret.Peer/Pipe";
const WATCH: &str = "/leveret.Peer/Watch";
const BACKUP_STEPS: &str = "/leveret.Peer/BackupSteps";
const CONTROL: &str = "/leveret.Peer/Control";
const HEARTBEAT: &str = "/leveret.Peer/Heartbeat";
const RELAY: &str = "/leveret.Peer/Relay";
const NODE_SUSPECTED: &str = "/leveret.Peer/NodeSuspected";
const CALL_BACK: &str = "/leveret.Peer/CallBack";

/// Returns whether another node than the expected one may have rejected a request.
fn is_from_wrong_node(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unauthenticated
        || matches!(
            error_of(status).cause,
            TransportCause::OtherNode | TransportCause::OtherCluster
        )
}

const CLUSTER: HeaderName = HeaderName::from_static("x-leveret-cluster");
const NODE: HeaderName = HeaderName::from_static("x-leveret-node");
/// The intended recipient, because another node may have taken over the address.
const TO: HeaderName = HeaderName::from_static("x-leveret-to");
/// Each excluded node that had the address of a control request. A new node at that address may handle it.
const NOT_TO: HeaderName = HeaderName::from_static("x-leveret-not-to");
/// The sender's incarnation, and the latest one of the recipient that the sender's topology has recorded.
const INCARNATION: HeaderName = HeaderName::from_static("x-leveret-incarnation");
const TO_INCARNATION: HeaderName = HeaderName::from_static("x-leveret-to-incarnation");
/// Present if the caller understands [progress reports](frame::with_reports). Releases before 0.6.0 neither ask for them nor send them.
const REPORTS: HeaderName = HeaderName::from_static("x-leveret-reports");
/// Present in a response if the cluster may have members that need [connections without TLS](security).
const MIXED: HeaderName = HeaderName::from_static("x-leveret-mixed");
const SET: HeaderName = HeaderName::from_static("x-leveret-set");
const AUTH: HeaderName = HeaderName::from_static("x-leveret-auth");
