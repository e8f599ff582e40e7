//! Who has signed requests lately, so that a secret is not opened and its key of the day derived anew for each.
//!
//! Invariants: an entry counts for one version of the topology, so a key that is ended or changed is so at once. Only a good signature
//! makes one. Limits: [`KNOWN_MAX`] credentials of [`CREDENTIAL_BYTES_MAX`]; then all are forgotten.

use std::collections::HashMap;

use parking_lot::RwLock;
use ring::hmac::Key;

const KNOWN_MAX: usize = 1024;
const CREDENTIAL_BYTES_MAX: usize = 256;

/// Whose a credential is, and what it signs with.
#[derive(Clone)]
pub struct KeyHolder {
    pub user: String,
    pub vhost: String,
    pub key: Key,
}

/// See the module's head.
#[derive(Default)]
pub struct Signers(RwLock<HashMap<String, (u64, KeyHolder)>>);

impl Signers {
    pub fn get(&self, credential: &str, version: u64) -> Option<KeyHolder> {
        let known = self.0.read();
        let (of, holder) = known.get(credential)?;
        (*of == version).then(|| holder.clone())
    }

    /// `version` was read before the key was looked up.
    pub fn keep(&self, credential: &str, version: u64, holder: KeyHolder) {
        let mut known = self.0.write();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        if credential.len() <= CREDENTIAL_BYTES_MAX {
            known.insert(credential.to_owned(), (version, holder));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn few_are_known_and_each_for_one_version() {
        let signers = Signers::default();
        for number in 0..3 * KNOWN_MAX {
            let (name, key) = (number.to_string(), Key::new(ring::hmac::HMAC_SHA256, b""));
            signers.keep(
                &name,
                7,
                KeyHolder {
                    user: name.clone(),
                    vhost: String::new(),
                    key,
                },
            );
            assert_eq!(signers.get(&name, 7).unwrap().user, name);
            assert!(signers.get(&name, 8).is_none());
            assert!(signers.0.read().len() <= KNOWN_MAX);
        }
    }
}
