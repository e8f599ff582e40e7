//! Signatures of what SNS's topics push, and the certificate by which subscribers check them.
//!
//! Need: whichever node pushes, the signature is one key's. Shape: an RSA key and its certificate, made by the first node that needs
//! them, in a global parameter; the key is sealed as the secrets of access keys are. A node whose cluster secret does not open it
//! makes another. Versions 1 and 2 differ in the digest, SHA-1 and SHA-256.
//! Limits: the last [`KNOWN_MAX`] signatures are remembered, as a thousand subscriptions get the same.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_RSA_SHA256};
use rsa::RsaPrivateKey;
use rsa::pkcs1v15::SigningKey;
use rsa::pkcs8::{DecodePrivateKey, EncodePrivateKey};
use rsa::signature::{SignatureEncoding, Signer as _};
use sha1::Sha1;
use sha2::{Digest, Sha256};

use leveret_amqp::{AMQPValue, FieldTable, LongString};
use leveret_base::HashMap;
use leveret_core::{Direct, Node};
use leveret_topology::{SettingsCommand, TopologyCommand};

const PARAMETER: &str = "topic_signing_key";
const BITS: usize = 2048;
const KNOWN_MAX: usize = 4096;

/// A key that is open.
pub struct Key {
    /// As it is kept.
    value: AMQPValue,
    first: SigningKey<Sha1>,
    second: SigningKey<Sha256>,
    /// PEM.
    pub certificate: String,
}

/// See the module's head.
pub struct Signer {
    node: Arc<Node>,
    key: tokio::sync::Mutex<Option<Arc<Key>>>,
    /// Signatures by what they are of.
    known: Mutex<HashMap<[u8; 32], String>>,
}

fn member(value: &AMQPValue, name: &str) -> Option<String> {
    match value {
        AMQPValue::FieldTable(table) => leveret_amqp::attributes::word(table, name),
        _ => None,
    }
}

impl Key {
    fn new(value: AMQPValue, pkcs8: &[u8], certificate: String) -> Result<Self, String> {
        let key = RsaPrivateKey::from_pkcs8_der(pkcs8).map_err(|error| error.to_string())?;
        Ok(Self {
            value,
            first: SigningKey::new(key.clone()),
            second: SigningKey::new(key),
            certificate,
        })
    }

    /// What its certificate is called in URLs.
    #[must_use]
    pub fn name(&self) -> String {
        let digest = Sha256::digest(&self.certificate);
        let digest = HEXLOWER.encode(&digest[..16]);
        format!("SimpleNotificationService-{digest}.pem")
    }

    /// Of a text, by signature version 1, or 2.
    fn sign(&self, version: u8, text: &str) -> String {
        STANDARD.encode(match version {
            2 => self.second.sign(text.as_bytes()).to_vec(),
            _ => self.first.sign(text.as_bytes()).to_vec(),
        })
    }
}

/// A new key, as PKCS#8, and its certificate.
fn make() -> Result<(Vec<u8>, String), String> {
    let key =
        RsaPrivateKey::new(&mut rsa::rand_core::OsRng, BITS).map_err(|error| error.to_string())?;
    let der = key.to_pkcs8_der().map_err(|error| error.to_string())?;
    let der = der.as_bytes().to_vec();
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der.clone().into(), &PKCS_RSA_SHA256);
    let signed = pair.and_then(|pair| {
        let mut about = CertificateParams::new(Vec::new())?;
        about.distinguished_name = DistinguishedName::new();
        let name = "Leveret topics";
        about.distinguished_name.push(DnType::CommonName, name);
        about.self_signed(&pair)
    });
    let certificate = signed.map_err(|error| error.to_string())?;
    Ok((der, certificate.pem()))
}

impl Signer {
    /// With the key of the node's cluster.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        Self {
            node,
            key: tokio::sync::Mutex::default(),
            known: Mutex::default(),
        }
    }

    fn stored(&self) -> Option<AMQPValue> {
        let topology = &self.node.cluster.topology;
        topology.read(|topology| topology.global(PARAMETER).cloned())
    }

    fn open(&self, value: AMQPValue) -> Option<Key> {
        let sealed = STANDARD.decode(member(&value, "key")?).ok()?;
        let secret = self.node.cluster.open_secret(PARAMETER, &sealed)?;
        let certificate = member(&value, "certificate")?;
        Key::new(value, &STANDARD.decode(secret).ok()?, certificate).ok()
    }

    /// The cluster's key; made if there is none.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn key(&self) -> Result<Arc<Key>, String> {
        // Whoever comes while one is made waits for it.
        let mut known = self.key.lock().await;
        let stored = self.stored();
        if let Some(key) = known
            .as_ref()
            .filter(|key| Some(&key.value) == stored.as_ref())
        {
            return Ok(Arc::clone(key));
        }
        let key = match stored.and_then(|value| self.open(value)) {
            Some(key) => key,
            None => {
                self.store().await?;
                // Another node may have been faster, or later.
                let key = self.stored().and_then(|value| self.open(value));
                key.ok_or_else(|| "the signing key cannot be opened".to_owned())?
            }
        };
        let key = Arc::new(key);
        *known = Some(Arc::clone(&key));
        self.known.lock().clear();
        Ok(key)
    }

    async fn store(&self) -> Result<(), String> {
        let made = tokio::task::spawn_blocking(make).await;
        let (key, certificate) = made.map_err(|error| error.to_string())??;
        let sealed = self
            .node
            .cluster
            .seal_secret(PARAMETER, &STANDARD.encode(key));
        let sealed = sealed.ok_or_else(|| "the signing key cannot be sealed".to_owned())?;
        let mut value = FieldTable::default();
        for (name, text) in [
            ("key", STANDARD.encode(sealed)),
            ("certificate", certificate),
        ] {
            value.insert(name.into(), AMQPValue::LongString(LongString::from(text)));
        }
        let put = SettingsCommand::PutGlobal {
            name: PARAMETER.to_owned(),
            value: AMQPValue::FieldTable(value),
        };
        // A global parameter is in no vhost.
        let direct = Direct::operator(&self.node, "/");
        let done = direct.change(TopologyCommand::Settings(put)).await;
        tracing::info!("a key was made that signs what topics push");
        done.map(drop).map_err(|error| error.text)
    }

    /// The signature of a text, by version 1 or 2.
    ///
    /// # Errors
    /// There is no key.
    pub async fn sign(&self, version: u8, text: String) -> Result<String, String> {
        let key = self.key().await?;
        let mut digest = Sha256::new_with_prefix([version]);
        digest.update(&text);
        let digest: [u8; 32] = digest.finalize().into();
        if let Some(known) = self.known.lock().get(&digest) {
            return Ok(known.clone());
        }
        // Milliseconds that no message should wait for.
        let signed = tokio::task::spawn_blocking(move || key.sign(version, &text)).await;
        let signed = signed.map_err(|error| error.to_string())?;
        let mut known = self.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(digest, signed.clone());
        Ok(signed)
    }
}

#[cfg(test)]
mod test {
    use rsa::pkcs1v15::{Signature, VerifyingKey};
    use rsa::signature::Verifier;

    use super::*;

    #[test]
    fn both_versions_are_checked_by_the_certificate() {
        let (der, certificate) = make().unwrap();
        let key = Key::new(AMQPValue::Void, &der, certificate).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(key.certificate.as_bytes()).unwrap();
        let spki = pem
            .parse_x509()
            .unwrap()
            .tbs_certificate
            .subject_pki
            .raw
            .to_vec();
        let public =
            <rsa::RsaPublicKey as rsa::pkcs8::DecodePublicKey>::from_public_key_der(&spki).unwrap();
        let signature = |version| {
            let bytes = STANDARD.decode(key.sign(version, "Message\nä\n")).unwrap();
            Signature::try_from(bytes.as_slice()).unwrap()
        };
        let (text, other) = ("Message\nä\n".as_bytes(), b"Message\nb\n");
        let first = VerifyingKey::<Sha1>::new(public.clone());
        assert!(first.verify(text, &signature(1)).is_ok());
        assert!(first.verify(other, &signature(1)).is_err());
        let second = VerifyingKey::<Sha256>::new(public);
        assert!(second.verify(text, &signature(2)).is_ok());
        assert!(key.name().starts_with("SimpleNotificationService-") && key.name().len() == 62);
    }
}
