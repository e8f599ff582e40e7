//! Access keys with their secrets: for who checks the signatures of requests, and for who makes keys.
//!
//! Shape: the topology's record, opened by the `vault` at each call: who keeps a secret watches the topology's version.
//! When a node starts, it seals anew what was sealed with another secret than the present.

use std::sync::Arc;

use super::start::Cluster;
use leveret_topology::{AccessKey, KeyCommand, TopologyCommand};

/// An access key whose secret is known: not to be shown or logged.
#[derive(Clone, PartialEq, Eq)]
pub struct OpenKey {
    /// Whose rights it has.
    pub user: String,
    /// Where.
    pub vhost: String,
    /// What requests are signed with.
    pub secret: String,
}

impl Cluster {
    /// The access key of this id. `None` if there is none, or its secret cannot be opened here.
    #[must_use]
    pub fn access_key(&self, id: &str) -> Option<OpenKey> {
        let key = self.topology.read(|topology| topology.key(id).cloned())?;
        let secret = self.options.links.vault().open(id, &key.sealed)?.secret;
        Some(OpenKey {
            user: key.user,
            vhost: key.vhost,
            secret,
        })
    }

    /// What the record of the access key `id` is to keep of its secret; `None` if it cannot be sealed.
    #[must_use]
    pub fn seal_secret(&self, id: &str, secret: &str) -> Option<Vec<u8>> {
        self.options.links.vault().seal(id, secret)
    }

    /// What [`Self::seal_secret`] sealed under this id; `None` if that was done elsewhere, or with a secret nobody knows here.
    #[must_use]
    pub fn open_secret(&self, id: &str, sealed: &[u8]) -> Option<String> {
        let opened = self.options.links.vault().open(id, sealed);
        opened.map(|opened| opened.secret)
    }
}

/// Seals with the present secret what was sealed with the one before; says which keys nobody can use.
pub(super) async fn reseal(cluster: Arc<Cluster>) {
    let keys: Vec<AccessKey> = cluster
        .topology
        .read(|topology| topology.keys().cloned().collect());
    let vault = cluster.options.links.vault();
    let (mut renewed, mut lost) = (0_usize, Vec::new());
    for key in keys {
        let to = match vault.open(&key.id, &key.sealed) {
            Some(opened) if opened.current => continue,
            Some(opened) => vault.seal(&key.id, &opened.secret),
            None => None,
        };
        let Some(to) = to else {
            lost.push(key.id);
            continue;
        };
        let command = TopologyCommand::Keys(KeyCommand::Reseal {
            id: key.id,
            from: key.sealed,
            to,
        });
        if cluster.ask_topology(&command).await.is_err() {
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
    if let Some(first) = lost.first() {
        tracing::warn!(
            keys = lost.len(),
            first,
            "access keys cannot be used: they were encrypted with another leveret.cluster.secret. Start a node with that one as \
             leveret.cluster.former_secret, or import them again"
        );
    }
}
