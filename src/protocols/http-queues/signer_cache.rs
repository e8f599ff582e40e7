//! Caches recent signers, so that a request need not decrypt the secret and derive the day's signing key again.
//!
//! An entry is valid for one topology version, so deleting or changing a key takes effect at once. Only a valid signature creates an entry.
//! The cache holds [`ENTRIES_MAX`] credentials of up to [`CREDENTIAL_BYTES_MAX`] bytes, and is cleared when full.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use ring::hmac::Key;

use leveret_core::Principal;

const ENTRIES_MAX: usize = 1024;
const CREDENTIAL_BYTES_MAX: usize = 256;

/// A credential's user, virtual host and derived signing key.
#[derive(Clone, Debug)]
pub struct KeyHolder {
    pub user: Principal,
    pub vhost: String,
    /// The region that the request was signed for.
    pub region: Arc<str>,
    pub key: Key,
}

/// Signers by credential, each with the topology version for which it is valid.
#[derive(Default)]
pub struct SignerCache(RwLock<HashMap<String, (u64, KeyHolder)>>);

impl SignerCache {
    pub fn get(&self, credential: &str, version: u64) -> Option<KeyHolder> {
        let entries = self.0.read();
        let (cached_version, holder) = entries.get(credential)?;
        (*cached_version == version).then(|| holder.clone())
    }

    /// Caches a signer. `version` must have been read before the key was looked up.
    pub fn insert(&self, credential: &str, version: u64, holder: KeyHolder) {
        let mut entries = self.0.write();
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        if credential.len() <= CREDENTIAL_BYTES_MAX {
            entries.insert(credential.to_owned(), (version, holder));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn cache_is_bounded_and_entries_are_valid_for_one_version() {
        let signers = SignerCache::default();
        for number in 0..3 * ENTRIES_MAX {
            let (name, key) = (number.to_string(), Key::new(ring::hmac::HMAC_SHA256, b""));
            signers.insert(
                &name,
                7,
                KeyHolder {
                    region: "us-east-1".into(),
                    user: Principal::internal(&name, Vec::new()),
                    vhost: String::new(),
                    key,
                },
            );
            assert_eq!(signers.get(&name, 7).unwrap().user.name(), name);
            assert!(signers.get(&name, 8).is_none());
            assert!(signers.0.read().len() <= ENTRIES_MAX);
        }
    }
}
