//! How nodes talk: gRPC over HTTP/2 by tonic, on one listener, with a shared secret and, if wanted, mutual TLS.
//!
//! | method | request | answer |
//! | --- | --- | --- |
//! | `Request` | one Raft message | one |
//! | `Appends` | a stream of entries | a stream, in order |
//! | `Snapshot` | a snapshot, the pages it names and the entries it leans on, as a stream | one |
//! | `Entry` | an index | the entry's payload, for a replica whose own is damaged |
//! | `Pipe` | sealed batches of one node for a set this node leads | nothing; the stream ends when it no longer leads |
//! | `Watch` | which pipe, and what it has seen | what the set did for that pipe |
//! | `Backup` | nothing | all that the set led here holds, as frames of a snapshot; release 0.2.0 asks this |
//! | `BackupSteps` | the steps of a backup of the set led here | one answer per step, then the frames of a snapshot |
//! | `Control` | one question about the cluster | one answer |
//!
//! Not here: what a batch does, what Raft decides.

pub mod control;
mod ending;
mod events;
mod frame;
mod hub;
mod links;
#[cfg(test)]
mod refusal_test;
mod replies;
mod service;
mod unauthenticated;
mod watch;
#[cfg(feature = "sim")]
pub mod wire;

pub use events::{Bodies, Head, PipeEvents, WatchRequest};
pub use frame::Messages;
pub use hub::{Hosted, Hub};
pub use links::{Links, Own};
pub(crate) use service::STARTS;
pub use service::{serve, serve_incoming};

use std::sync::{Arc, OnceLock};

use data_encoding::HEXLOWER;
use http::{HeaderName, HeaderValue};
use ring::{digest, hmac};
use tokio::sync::watch::Sender;

use crate::flow::vault::Vault;

const REQUEST: &str = "/leveret.Peer/Request";
const APPENDS: &str = "/leveret.Peer/Appends";
const SNAPSHOT: &str = "/leveret.Peer/Snapshot";
const ENTRY: &str = "/leveret.Peer/Entry";
const PIPE: &str = "/leveret.Peer/Pipe";
const WATCH: &str = "/leveret.Peer/Watch";
const BACKUP: &str = "/leveret.Peer/Backup";
const BACKUP_STEPS: &str = "/leveret.Peer/BackupSteps";
const CONTROL: &str = "/leveret.Peer/Control";

/// The answer of every release to a method that it does not have.
pub(crate) const NO_SUCH_METHOD: &str = "no such method";

const CLUSTER: HeaderName = HeaderName::from_static("x-leveret-cluster");
const NODE: HeaderName = HeaderName::from_static("x-leveret-node");
/// The node that is meant: at an address there may be another one than before.
const TO: HeaderName = HeaderName::from_static("x-leveret-to");
const SET: HeaderName = HeaderName::from_static("x-leveret-set");
const AUTH: HeaderName = HeaderName::from_static("x-leveret-auth");

/// Certificates for talk between nodes, PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTls {
    /// Who may have signed a peer's certificate.
    pub ca: Vec<u8>,
    /// This node's certificate, and those between it and the authority.
    pub certificate: Vec<u8>,
    /// Its key.
    pub key: Vec<u8>,
}

/// What a peer must prove.
#[derive(Clone, Debug)]
pub struct PeerSecurity {
    /// Sent with every request: made of the shared secret, not the secret itself.
    token: HeaderValue,
    tls: Arc<Sender<Option<Arc<PeerTls>>>>,
    vault: Vault,
    /// The cluster that was sealed for first, and its key.
    sealing: OnceLock<(u64, hmac::Key)>,
}

impl PeerSecurity {
    /// From the secret all nodes share. Without TLS whoever can read the wire can learn the token.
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
            tls: Arc::new(Sender::new(tls.map(Arc::new))),
            vault: Vault::new(secret),
            sealing: OnceLock::new(),
        }
    }

    /// With what the nodes shared before: access keys that were sealed with it are still opened. It may be empty.
    #[must_use]
    pub fn knowing(mut self, former: &str) -> Self {
        self.vault.know(former);
        self
    }

    /// New certificates for connections from now on; those that are open keep what they began with. There is TLS or none for
    /// as long as the node runs.
    pub fn renew(&self, tls: PeerTls) {
        self.tls.send_if_modified(|now| {
            let renewed = now.as_ref().is_some_and(|now| **now != tls);
            if renewed {
                *now = Some(Arc::new(tls));
            }
            renewed
        });
    }

    /// What only a member of the cluster can have made of these bytes.
    fn seal(&self, cluster: u64, bytes: &[u8]) -> [u8; 16] {
        let whole = match self
            .sealing
            .get_or_init(|| (cluster, self.sealing_key(cluster)))
        {
            (of, key) if *of == cluster => hmac::sign(key, bytes),
            _ => hmac::sign(&self.sealing_key(cluster), bytes),
        };
        std::array::from_fn(|at| whole.as_ref()[at])
    }

    fn sealing_key(&self, cluster: u64) -> hmac::Key {
        let mut key = digest::Context::new(&digest::SHA256);
        key.update(b"leveret seal\0");
        key.update(&cluster.to_le_bytes());
        key.update(self.token.as_bytes());
        hmac::Key::new(hmac::HMAC_SHA256, key.finish().as_ref())
    }

    /// Compares in a time that does not depend on where they differ.
    fn proves(&self, token: Option<&HeaderValue>) -> bool {
        let Some(token) = token.filter(|token| token.len() == self.token.len()) else {
            return false;
        };
        let pairs = token.as_bytes().iter().zip(self.token.as_bytes());
        pairs.fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
    }
}
