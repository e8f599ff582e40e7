//! Seals the secrets of access keys, which the topology keeps and nobody is to read there.
//!
//! Shape: ChaCha20-Poly1305 under a key that HKDF makes of the cluster's secret, with the access key's id bound in, so that no
//! record can take another's secret. What was sealed with the secret before this one, or without any, is still opened.
//! Limits: without a secret the key is the same everywhere: who reads the data folder reads the secrets.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

/// First byte of what is sealed.
const VERSION: u8 = 1;
const PURPOSE: &[&[u8]] = &[b"seal"];

/// See the module's head.
#[derive(Clone, Debug)]
pub(crate) struct Vault {
    /// The first seals.
    keys: Vec<LessSafeKey>,
}

/// A secret that was opened.
pub(crate) struct Opened {
    pub secret: String,
    /// It is sealed as it would be now.
    pub current: bool,
}

fn key(secret: &str) -> Option<LessSafeKey> {
    let salt = Salt::new(HKDF_SHA256, b"leveret access keys");
    let made = salt.extract(secret.as_bytes());
    let made = made.expand(PURPOSE, &CHACHA20_POLY1305).ok()?;
    Some(LessSafeKey::new(UnboundKey::from(made)))
}

impl Vault {
    /// Of what all nodes share, which may be empty.
    pub fn new(secret: &str) -> Self {
        let mut vault = Self {
            keys: key(secret).into_iter().collect(),
        };
        // A node that was alone without a secret may be given one.
        if !secret.is_empty() {
            vault.know("");
        }
        vault
    }

    /// Opens what was sealed with this secret too.
    pub fn know(&mut self, former: &str) {
        self.keys.extend(key(former));
    }

    /// The secret of the access key `id`, sealed; twice is never the same. `None` if there is no way to.
    pub fn seal(&self, id: &str, secret: &str) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = secret.as_bytes().to_vec();
        let about = Aad::from(id.as_bytes());
        let key = self.keys.first()?;
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), about, &mut sealed)
            .ok()?;
        let mut out = Vec::with_capacity(1 + NONCE_LEN + sealed.len());
        out.push(VERSION);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(&sealed);
        Some(out)
    }

    /// What [`Self::seal`] made of the secret of `id`; `None` if it was sealed elsewhere, or is damaged.
    pub fn open(&self, id: &str, sealed: &[u8]) -> Option<Opened> {
        let (version, rest) = sealed.split_first()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_LEN>()?;
        if *version != VERSION || sealed.len() < MAX_TAG_LEN {
            return None;
        }
        self.keys.iter().enumerate().find_map(|(at, key)| {
            let mut bytes = sealed.to_vec();
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let opened = key.open_in_place(nonce, Aad::from(id.as_bytes()), &mut bytes);
            let secret = String::from_utf8(opened.ok()?.to_vec()).ok()?;
            let current = at == 0;
            Some(Opened { secret, current })
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn opened(vault: &Vault, id: &str, sealed: &[u8]) -> Option<(String, bool)> {
        let opened = vault.open(id, sealed)?;
        Some((opened.secret, opened.current))
    }

    #[test]
    fn a_secret_opens_for_its_id_and_the_cluster_it_was_sealed_in() {
        let vault = Vault::new("hares");
        let sealed = vault.seal("AKID1", "sécret").unwrap();
        assert!(!sealed.windows(3).any(|part| part == b"cre"));
        assert_ne!(vault.seal("AKID1", "sécret").unwrap(), sealed);
        let good = Some(("sécret".to_owned(), true));
        assert_eq!(opened(&vault, "AKID1", &sealed), good);
        assert_eq!(opened(&vault, "AKID2", &sealed), None);
        assert_eq!(opened(&Vault::new("rabbits"), "AKID1", &sealed), None);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(opened(&vault, "AKID1", &changed), None, "{at}");
            assert_eq!(opened(&vault, "AKID1", &sealed[..at]), None, "{at}");
        }
    }

    #[test]
    fn what_was_sealed_before_the_secret_changed_is_opened_and_known_as_such() {
        let without = Vault::new("").seal("a", "s").unwrap();
        let with = Vault::new("old").seal("a", "s").unwrap();
        let mut now = Vault::new("new");
        assert_eq!(opened(&now, "a", &with), None);
        now.know("old");
        for sealed in [&without, &with] {
            assert_eq!(opened(&now, "a", sealed), Some(("s".to_owned(), false)));
        }
    }
}
