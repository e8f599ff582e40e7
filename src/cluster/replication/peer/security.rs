//! The credentials with which nodes authenticate each other: the shared secret, and optionally certificates.
//!
//! Both can change while the nodes restart in turn. Each node first accepts the new form, and finally refuses the old one.
//!
//! Releases before 0.6.0 have no TLS without certificates. A node does without it only on proof that it is in such a cluster: its data
//! directory says so, or a peer that has passed the handshake does. That ends permanently with [`Feature::EncryptedPeers`].

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};

use data_encoding::HEXLOWER;
use http::HeaderValue;
use ring::{digest, hmac};

use crate::vault::Vault;
use leveret_base::{ClusterLevel, Feature};
use leveret_net::tls::InterNodeTls;

/// The states of [`PeerSecurity::plaintext`] after the first, 0, in which the node knows nothing of its cluster.
const PLAINTEXT_ALLOWED: u8 = 1;
const PLAINTEXT_ENDED: u8 = 2;

/// The keys that are derived from one shared secret.
#[derive(Clone, Debug)]
struct SecretKeys {
    /// A hash of the secret, sent with every request, so that a peer needs the secret as well as a certificate.
    token: HeaderValue,
    /// The cached signing key of the first cluster ID that was used.
    sealing: OnceLock<(u64, hmac::Key)>,
}

impl SecretKeys {
    fn new(secret: &str) -> Self {
        let mut token = digest::Context::new(&digest::SHA256);
        token.update(b"leveret peer\0");
        token.update(secret.as_bytes());
        let text = HEXLOWER.encode(token.finish().as_ref());
        let mut token = HeaderValue::from_bytes(text.as_bytes())
            .unwrap_or_else(|_| HeaderValue::from_static(""));
        token.set_sensitive(true);
        Self {
            token,
            sealing: OnceLock::new(),
        }
    }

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
}

/// Compares two values in constant time.
fn is_same(first: &[u8], second: &[u8]) -> bool {
    let pairs = first.iter().zip(second);
    first.len() == second.len() && pairs.fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
}

/// This node's credentials, and those that it accepts.
#[derive(Clone, Debug)]
pub struct PeerSecurity {
    own: SecretKeys,
    /// A second secret, which this node accepts but does not use.
    accepted: Option<SecretKeys>,
    pub(super) tls: InterNodeTls,
    /// It only rises, and clones share it.
    plaintext: Arc<AtomicU8>,
    pub(super) vault: Vault,
    /// Encrypts the sessions of the web UI.
    pub sessions: Vault,
}

impl PeerSecurity {
    /// Derives the credentials from the shared secret.
    #[must_use]
    pub fn new(secret: &str, tls: InterNodeTls) -> Self {
        Self {
            own: SecretKeys::new(secret),
            accepted: None,
            tls,
            plaintext: Arc::default(),
            vault: Vault::new(secret),
            sessions: Vault::for_clients(secret),
        }
    }

    /// Adds a secret, which may be empty, that only decrypts the access keys that were encrypted with it.
    #[must_use]
    pub fn with_previous_secret(mut self, previous: &str) -> Self {
        self.vault.add_previous_secret(previous);
        self
    }

    /// Also accepts the requests, seals and access keys of nodes that use this secret, unless it is empty.
    #[must_use]
    pub fn with_accepted_secret(mut self, secret: &str) -> Self {
        self.accepted = (!secret.is_empty()).then(|| SecretKeys::new(secret));
        if !secret.is_empty() {
            self.sessions.add_previous_secret(secret);
        }
        self.with_previous_secret(secret)
    }

    /// Encrypts access keys with this secret, which may be empty, and not with the shared one.
    #[must_use]
    pub fn encrypting_with(mut self, secret: &str) -> Self {
        self.vault.encrypt_with(secret);
        self
    }

    /// Returns whether the node accepts a second secret.
    #[must_use]
    pub const fn accepts_second_secret(&self) -> bool {
        self.accepted.is_some()
    }

    /// Returns whether the node has certificates, but still admits peers without one.
    #[must_use]
    pub const fn has_optional_certificates(&self) -> bool {
        matches!(self.tls.kinds(), (true, true))
    }

    /// Notes that the cluster may have members of a release before 0.6.0.
    pub fn allow_plaintext(&self) {
        self.plaintext
            .fetch_max(PLAINTEXT_ALLOWED, Ordering::Relaxed);
    }

    /// Refuses connections without TLS from now on, if this level proves that no member needs them.
    pub fn note_level(&self, level: ClusterLevel) {
        if level.has(Feature::EncryptedPeers) {
            self.plaintext.store(PLAINTEXT_ENDED, Ordering::Relaxed);
        }
    }

    pub(super) fn allows_plaintext(&self) -> bool {
        self.plaintext.load(Ordering::Relaxed) == PLAINTEXT_ALLOWED
            && !matches!(self.tls.kinds(), (true, false))
    }

    pub(super) fn token(&self) -> HeaderValue {
        self.own.token.clone()
    }

    fn accepted_keys(&self) -> impl Iterator<Item = &SecretKeys> {
        std::iter::once(&self.own).chain(&self.accepted)
    }

    pub(super) fn is_valid_token(&self, token: Option<&HeaderValue>) -> bool {
        token.is_some_and(|token| {
            self.accepted_keys()
                .any(|keys| is_same(keys.token.as_bytes(), token.as_bytes()))
        })
    }

    /// Returns a message authentication code for `bytes` that only members of the cluster can compute.
    pub(super) fn seal(&self, cluster: u64, bytes: &[u8]) -> [u8; 16] {
        self.own.seal(cluster, bytes)
    }

    pub(super) fn is_valid_seal(&self, cluster: u64, bytes: &[u8], seal: &[u8]) -> bool {
        self.accepted_keys()
            .any(|keys| is_same(&keys.seal(cluster, bytes), seal))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns whether `reader` accepts the requests, the seals and the access keys of `writer`.
    fn accepts(reader: &PeerSecurity, writer: &PeerSecurity) -> [bool; 3] {
        [
            reader.is_valid_token(Some(&writer.token())),
            reader.is_valid_seal(7, b"receipt", &writer.seal(7, b"receipt")),
            reader
                .vault
                .open("id", &writer.vault.seal("id", "secret").unwrap())
                .is_some(),
        ]
    }

    #[test]
    fn nodes_in_neighbouring_steps_of_a_change_of_the_secret_accept_each_other() {
        let steps = [("old", ""), ("old", "new"), ("new", "old"), ("new", "")];
        let steps = steps.map(|(own, accepted)| {
            PeerSecurity::new(own, InterNodeTls::default()).with_accepted_secret(accepted)
        });
        for pair in steps.windows(2) {
            assert_eq!(
                [accepts(&pair[0], &pair[1]), accepts(&pair[1], &pair[0])],
                [[true; 3]; 2]
            );
        }
        assert_eq!(accepts(&steps[3], &steps[1]), [false; 3]);
    }

    #[test]
    fn former_or_empty_secret_admits_no_node() {
        let reader = PeerSecurity::new("new", InterNodeTls::default())
            .with_accepted_secret("")
            .with_previous_secret("old");
        for secret in ["old", ""] {
            assert_eq!(
                accepts(&reader, &PeerSecurity::new(secret, InterNodeTls::default())),
                [false, false, true]
            );
        }
    }
}
