//! Encrypts the secrets of access keys, so that they cannot be read from the topology.
//!
//! The cipher is ChaCha20-Poly1305, with a key that HKDF derives from the cluster's secret. The access key's ID is the associated data, so
//! a secret cannot be moved to another record. Secrets encrypted under the previous cluster secret, or under none, can still be decrypted.
//!
//! Without a cluster secret the key is the same everywhere, so anyone who can read the data directory can read the secrets.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

/// The first byte of an encrypted secret.
const VERSION: u8 = 1;
const PURPOSE: &[&[u8]] = &[b"seal"];

/// The keys that encrypt and decrypt the secrets of access keys.
#[derive(Clone, Debug)]
pub struct Vault {
    /// The first key encrypts. All are tried for decryption.
    keys: Vec<LessSafeKey>,
}

/// A decrypted secret.
pub struct DecryptedSecret {
    pub secret: String,
    /// Whether it was encrypted with the current key.
    pub current: bool,
}

fn derive_key(secret: &str) -> Option<LessSafeKey> {
    let salt = Salt::new(HKDF_SHA256, b"leveret access keys");
    let key_material = salt.extract(secret.as_bytes());
    let key_material = key_material.expand(PURPOSE, &CHACHA20_POLY1305).ok()?;
    Some(LessSafeKey::new(UnboundKey::from(key_material)))
}

impl Vault {
    /// Creates a vault from the cluster's shared secret, which may be empty.
    pub fn new(secret: &str) -> Self {
        let mut vault = Self {
            keys: derive_key(secret).into_iter().collect(),
        };
        // A single node that ran without a secret may be given one later.
        if !secret.is_empty() {
            vault.add_previous_secret("");
        }
        vault
    }

    /// Creates a vault for data that clients hold. Without a secret, only this process can open it.
    pub fn for_clients(secret: &str) -> Self {
        let random = format!("{:x}", rand::random::<u128>());
        Self {
            keys: derive_key(if secret.is_empty() { &random } else { secret })
                .into_iter()
                .collect(),
        }
    }

    /// Adds a previous cluster secret for decryption.
    pub fn add_previous_secret(&mut self, previous: &str) {
        self.keys.extend(derive_key(previous));
    }

    /// Encrypts with this secret from now on.
    pub fn encrypt_with(&mut self, secret: &str) {
        self.keys.splice(..0, derive_key(secret));
    }

    /// Encrypts the secret of the access key `id` with a random nonce. Returns `None` if encryption fails.
    pub fn seal(&self, id: &str, secret: &str) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = secret.as_bytes().to_vec();
        let associated_data = Aad::from(id.as_bytes());
        let key = self.keys.first()?;
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            associated_data,
            &mut sealed,
        )
        .ok()?;
        let mut out = Vec::with_capacity(1 + NONCE_LEN + sealed.len());
        out.push(VERSION);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(&sealed);
        Some(out)
    }

    /// Decrypts the output of [`Self::seal`] for `id`. Returns `None` if it was encrypted with an unknown key, or is corrupt.
    pub fn open(&self, id: &str, sealed: &[u8]) -> Option<DecryptedSecret> {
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
            Some(DecryptedSecret { secret, current })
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
    fn secret_decrypts_only_with_its_id_and_cluster_secret() {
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
    fn secret_encrypted_with_a_previous_key_decrypts_as_not_current() {
        let without = Vault::new("").seal("a", "s").unwrap();
        let with = Vault::new("old").seal("a", "s").unwrap();
        let mut now = Vault::new("new");
        assert_eq!(opened(&now, "a", &with), None);
        now.add_previous_secret("old");
        for sealed in [&without, &with] {
            assert_eq!(opened(&now, "a", sealed), Some(("s".to_owned(), false)));
        }
    }
}
