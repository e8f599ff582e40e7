//! Access keys with their decrypted secrets, for verifying request signatures and for creating keys.
//!
//! Each call decrypts the topology's record with the `vault`. A caller that caches a secret must watch the topology's version. At startup,
//! a node re-encrypts the secrets that were encrypted with a previous cluster secret.

use std::sync::Arc;

use crate::sets::Cluster;
use crate::sets::services::ClusterSecrets;
use leveret_replication::peer::PeerSecurity;
use leveret_topology::{AccessKey, KeyCommand, TopologyCommand};

/// An access key with its secret in plain text. It must not be displayed or logged.
#[derive(Clone, PartialEq, Eq)]
pub struct DecryptedAccessKey {
    /// The user whose permissions it has.
    pub user: String,
    /// The vhost that it gives access to.
    pub vhost: String,
    /// The secret with which requests are signed.
    pub secret: String,
}

impl<'a> ClusterSecrets<'a> {
    /// Returns the access key `id`, or `None` if it does not exist or this node cannot decrypt its secret.
    #[must_use]
    pub fn access_key(self, id: &str) -> Option<DecryptedAccessKey> {
        let key = self
            .topology
            .read(|topology| topology.user_table().key(id).cloned())?;
        let secret = self.options.links.vault().open(id, &key.sealed)?.secret;
        Some(DecryptedAccessKey {
            user: key.user,
            vhost: key.vhost,
            secret,
        })
    }

    /// Returns the credentials with which this node authenticates itself and its peers.
    #[must_use]
    pub fn peer_security(self) -> &'a PeerSecurity {
        self.options.links.security()
    }

    /// Returns the number of access keys that are not encrypted with this node's present secret.
    #[must_use]
    pub fn keys_with_another_secret(self) -> usize {
        let vault = self.options.links.vault();
        let is_current = |key: &AccessKey| {
            vault
                .open(&key.id, &key.sealed)
                .is_some_and(|opened| opened.current)
        };
        self.topology.read(|topology| {
            topology
                .user_table()
                .keys()
                .filter(|key| !is_current(key))
                .count()
        })
    }

    /// Returns a message authentication code for `bytes` that only members of this cluster can compute.
    #[must_use]
    pub fn seal(self, bytes: &[u8]) -> [u8; 16] {
        self.options.links.seal(bytes)
    }

    /// Returns whether a member of this cluster has computed this [`Self::seal`].
    #[must_use]
    pub fn is_valid_seal(self, bytes: &[u8], seal: &[u8]) -> bool {
        self.options.links.is_valid_seal(bytes, seal)
    }

    /// Encrypts a secret for the record of the access key `id`. Returns `None` if encryption fails.
    #[must_use]
    pub fn seal_secret(self, id: &str, secret: &str) -> Option<Vec<u8>> {
        self.options.links.vault().seal(id, secret)
    }

    /// Decrypts the output of [`Self::seal_secret`] for `id`. Returns `None` if it was encrypted with a cluster secret that this node does
    /// not have.
    #[must_use]
    pub fn open_secret(self, id: &str, sealed: &[u8]) -> Option<String> {
        let opened = self.options.links.vault().open(id, sealed);
        opened.map(|opened| opened.secret)
    }
}

/// Re-encrypts access keys with the current cluster secret, and logs those that cannot be decrypted.
pub(crate) async fn reseal(cluster: Arc<Cluster>) {
    let keys: Vec<AccessKey> = cluster
        .topology
        .read(|topology| topology.user_table().keys().cloned().collect());
    let vault = cluster.options.links.vault();
    let (mut renewed, mut unusable) = (0_usize, Vec::new());
    for key in keys {
        let to = match vault.open(&key.id, &key.sealed) {
            Some(opened) if opened.current => continue,
            Some(opened) => vault.seal(&key.id, &opened.secret),
            None => None,
        };
        let Some(to) = to else {
            unusable.push(key.id);
            continue;
        };
        let command = TopologyCommand::Keys(KeyCommand::Reseal {
            id: key.id,
            from: key.sealed,
            to,
        });
        if cluster.submit_topology_command(&command).await.is_err() {
            return;
        }
        renewed += 1;
    }
    if renewed > 0 {
        tracing::info!(
            keys = renewed,
            "access keys were encrypted again with the current leveret.cluster.secret"
        );
    }
    if let Some(first) = unusable.first() {
        tracing::warn!(
            keys = unusable.len(),
            first,
            "access keys cannot be used: they were encrypted with another leveret.cluster.secret. Start a node with that one as \
             leveret.cluster.former_secret, or import them again"
        );
    }
}
