//! Inter-node RPC: gRPC over HTTP/2 with tonic and hyper, on one listener, with a shared secret and optional mutual TLS.
//!
//! | Method | Request | Response |
//! | --- | --- | --- |
//! | `Request` | one Raft message | one Raft message |
//! | `Appends` | a stream of entries | a stream of responses, in order |
//! | `Snapshot` | a stream of a snapshot and the pages and entries that it refers to | one response |
//! | `Entry` | runs of messages | those messages, for a node that has no readable copy; see [`entry`] |
//! | `Pipe` | one node's sealed batches for a set that this node leads | none; the stream ends when this node stops leading |
//! | `Watch` | a pipe and the last entry seen | a stream of the set's results for that pipe |
//! | `Backup` | empty; used by release 0.2.0 | snapshot frames of a set that this node leads |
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
mod links;
#[cfg(test)]
mod rejection_test;
mod relay;
mod service;
mod stoppable_io;
mod tls_io;
mod unauthenticated;
mod watch;
#[cfg(feature = "sim")]
pub mod wire;

pub use entry::EntryRequest;
pub use events::{PipeEvents, RunBodies, WatchHeader, WatchRequest};
pub use forwarded::{ForwardedBatches, PolicyWait};
pub use frame::{Messages, messages_sent};
pub use hub::{HostedSet, PeerHub};
pub use identity::{Membership, NodeCondition, NodeIdentity, StartupStage};
pub use links::{Addressee, CONNECTION_REFUSED, OwnIdentity, PeerLinks};
pub use relay::RelayRoute;
pub use service::NODE_STARTING;
pub use service::{serve, serve_incoming};

use std::sync::{Arc, OnceLock};

use data_encoding::HEXLOWER;
use http::{HeaderName, HeaderValue};
use ring::{digest, hmac};
use tokio::sync::watch::Sender;

use crate::vault::Vault;
use leveret_net::tls::{InterNodeTls, TlsError};

const REQUEST: &str = "/leveret.Peer/Request";
const APPENDS: &str = "/leveret.Peer/Appends";
const SNAPSHOT: &str = "/leveret.Peer/Snapshot";
const ENTRY: &str = "/leveret.Peer/Entry";
const PIPE: &str = "/leveret.Peer/Pipe";
const WATCH: &str = "/leveret.Peer/Watch";
const BACKUP: &str = "/leveret.Peer/Backup";
const BACKUP_STEPS: &str = "/leveret.Peer/BackupSteps";
const CONTROL: &str = "/leveret.Peer/Control";
const HEARTBEAT: &str = "/leveret.Peer/Heartbeat";
const RELAY: &str = "/leveret.Peer/Relay";
const NODE_SUSPECTED: &str = "/leveret.Peer/NodeSuspected";
const CALL_BACK: &str = "/leveret.Peer/CallBack";

/// The error text with which every release rejects an unknown method.
pub const NO_SUCH_METHOD: &str = "no such method";

/// The start of the error text with which a node reports that it cannot read an entry.
pub(crate) const UNREADABLE: &str = "cannot read the entry: ";

/// The beginnings of the error texts with which a node rejects a request that is meant for another.
const OTHER_NODE: &str = "this is node";
const OTHER_CLUSTER: &str = "this node belongs to cluster";

/// Returns whether another node than the expected one may have rejected a request.
fn is_from_wrong_node(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unauthenticated
        || [OTHER_NODE, OTHER_CLUSTER]
            .iter()
            .any(|text| status.message().starts_with(text))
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
const SET: HeaderName = HeaderName::from_static("x-leveret-set");
const AUTH: HeaderName = HeaderName::from_static("x-leveret-auth");

/// PEM certificates for inter-node TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTls {
    /// The certificate authorities that are trusted to sign a peer's certificate.
    pub ca: Vec<u8>,
    /// This node's certificate, followed by any intermediate certificates.
    pub certificate: Vec<u8>,
    /// Its key.
    pub key: Vec<u8>,
}

/// Inter-node certificates, and the TLS configurations that were built from them.
#[derive(Debug)]
struct LoadedTls {
    files: PeerTls,
    configs: Result<Arc<InterNodeTls>, Arc<TlsError>>,
}

impl LoadedTls {
    fn new(files: PeerTls) -> Arc<Self> {
        let configs = InterNodeTls::from_pem(&files.ca, &files.certificate, &files.key);
        let configs = configs.map(Arc::new).map_err(Arc::new);
        Arc::new(Self { files, configs })
    }
}

/// The credentials with which nodes authenticate each other.
#[derive(Clone, Debug)]
pub struct PeerSecurity {
    /// A hash of the shared secret, sent with every request.
    token: HeaderValue,
    tls: Arc<Sender<Option<Arc<LoadedTls>>>>,
    vault: Vault,
    /// The cached signing key of the first cluster ID that was used.
    sealing: OnceLock<(u64, hmac::Key)>,
}

impl PeerSecurity {
    /// Derives the credentials from the shared secret. Without TLS, anyone who can read the network traffic can learn the token.
    #[must_use]
    pub fn new(secret: &str, tls: Option<PeerTls>) -> Self {
        let mut token = digest::Context::new(&digest::SHA256);
        token.update(b"leveret peer\0");
        token.update(secret.as_bytes());
        let text = HEXLOWER.encode(token.finish().as_ref());
        let mut token =
            HeaderValue::from_str(&text).unwrap_or_else(|_| HeaderValue::from_static(""));
        token.set_sensitive(true);
        Self {
            token,
            tls: Arc::new(Sender::new(tls.map(LoadedTls::new))),
            vault: Vault::new(secret),
            sealing: OnceLock::new(),
        }
    }

    /// Adds the previous shared secret, which may be empty, so that access keys encrypted with it can still be decrypted.
    #[must_use]
    pub fn with_previous_secret(mut self, previous: &str) -> Self {
        self.vault.add_previous_secret(previous);
        self
    }

    /// Replaces the certificates for new connections. Open connections keep theirs. TLS cannot be enabled or disabled while the node runs.
    /// Unusable certificates are logged, and the previous ones stay in use.
    pub fn reload_tls(&self, tls: PeerTls) {
        let tls = LoadedTls::new(tls);
        if let Err(error) = &tls.configs {
            tracing::error!(%error, "could not reload the inter-node certificates; keeping the previous ones");
            return;
        }
        self.tls.send_if_modified(|current| {
            let renewed = current
                .as_ref()
                .is_some_and(|current| current.files != tls.files);
            if renewed {
                *current = Some(tls);
            }
            renewed
        });
    }

    /// Returns the TLS configurations for a new connection, or `None` if nodes use plain TCP.
    fn current_tls(&self) -> Result<Option<Arc<InterNodeTls>>, Arc<TlsError>> {
        let loaded = self.tls.borrow();
        loaded.as_ref().map(|tls| tls.configs.clone()).transpose()
    }

    /// Returns a message authentication code for `bytes` that only members of the cluster can compute.
    fn seal(&self, cluster: u64, bytes: &[u8]) -> [u8; 16] {
        let tag = match self
            .sealing
            .get_or_init(|| (cluster, self.sealing_key(cluster)))
        {
            (cached_cluster, key) if *cached_cluster == cluster => hmac::sign(key, bytes),
            _ => hmac::sign(&self.sealing_key(cluster), bytes),
        };
        std::array::from_fn(|at| tag.as_ref()[at])
    }

    fn sealing_key(&self, cluster: u64) -> hmac::Key {
        let mut key = digest::Context::new(&digest::SHA256);
        key.update(b"leveret seal\0");
        key.update(&cluster.to_le_bytes());
        key.update(self.token.as_bytes());
        hmac::Key::new(hmac::HMAC_SHA256, key.finish().as_ref())
    }

    /// Compares `token` with this node's token in constant time.
    fn is_valid_token(&self, token: Option<&HeaderValue>) -> bool {
        let Some(token) = token.filter(|token| token.len() == self.token.len()) else {
            return false;
        };
        let pairs = token.as_bytes().iter().zip(self.token.as_bytes());
        pairs.fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
    }
}
