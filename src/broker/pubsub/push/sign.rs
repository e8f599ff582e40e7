//! Signs SNS notifications, and provides the certificate with which subscribers verify them.
//!
//! Every node must sign with the same key. The first node that needs one generates an RSA key and a certificate, and stores them in a
//! global parameter. The key is encrypted in the same way as the secrets of access keys. A node whose cluster secret cannot decrypt it
//! generates a new one. Signature version 1 uses SHA-1, and version 2 uses SHA-256.
//!
//! `ring` makes the SHA-256 signatures, because it is faster. It cannot sign with SHA-1 or generate keys, so `rsa` does.
//!
//! Up to [`CACHE_MAX`] signatures are cached, because all subscriptions of a topic get the same one.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_RSA_SHA256};
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use rsa::PrivateKey;
use rsa::pkcs1v15::SigningKey;
use rsa::pkcs8::{DecodePrivateKey, EncodePrivateKey};
use rsa::signature::{RandomizedSigner, SignatureEncoding};
use sha1::Sha1;
use sha2::{Digest, Sha256};

use leveret_amqp::AMQPValue;
use leveret_amqp::value::{long_string, table};
use leveret_base::HashMap;
use leveret_core::{Broker, DirectClient};
use leveret_topology::{SettingsCommand, TopologyCommand};

const PARAMETER: &str = "topic_signing_key";
const KEY_BITS: usize = 2048;
const CACHE_MAX: usize = 4096;

/// The reason why a notification cannot be signed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SigningError {
    /// The stored key cannot be decrypted or parsed.
    #[error("the signing key cannot be decrypted")]
    Open,
    /// A new key cannot be encrypted.
    #[error("the signing key cannot be encrypted")]
    Seal,
    /// The cluster did not store a new key.
    #[error("{0}")]
    Store(String),
    /// Generating a key or a signature failed.
    #[error("{0}")]
    Crypto(String),
}

impl SigningError {
    fn crypto(error: impl ToString) -> Self {
        Self::Crypto(error.to_string())
    }
}

/// A decrypted signing key and its certificate.
pub struct TopicSigningKey {
    /// The parameter value that it was loaded from.
    value: AMQPValue,
    sha1: SigningKey<Sha1>,
    sha256: RsaKeyPair,
    /// The certificate, in PEM.
    pub certificate: String,
}

/// Signs notifications with the cluster's key.
pub struct Signer {
    node: Arc<Broker>,
    key: tokio::sync::Mutex<Option<Arc<TopicSigningKey>>>,
    /// Cached signatures, by the digest of the version and the signed text.
    cache: Mutex<HashMap<[u8; 32], String>>,
}

fn string_field(value: &AMQPValue, name: &str) -> Option<String> {
    leveret_amqp::attributes::string_header(value.as_field_table()?, name)
}

impl TopicSigningKey {
    fn new(value: AMQPValue, pkcs8: &[u8], certificate: String) -> Result<Self, SigningError> {
        let key = PrivateKey::from_pkcs8_der(pkcs8).map_err(SigningError::crypto)?;
        Ok(Self {
            value,
            sha1: SigningKey::new(key),
            sha256: RsaKeyPair::from_pkcs8(pkcs8).map_err(SigningError::crypto)?,
            certificate,
        })
    }

    /// Returns the certificate's file name in URLs.
    #[must_use]
    pub fn certificate_file_name(&self) -> String {
        let digest = Sha256::digest(&self.certificate);
        let digest = HEXLOWER.encode(&digest[..16]);
        format!("SimpleNotificationService-{digest}.pem")
    }

    /// Signs a text with signature version 1 or 2.
    fn sign(&self, version: u8, text: &str) -> Result<String, SigningError> {
        if version == 2 {
            let mut signature = vec![0; self.sha256.public().modulus_len()];
            let signed = self.sha256.sign(
                &RSA_PKCS1_SHA256,
                &SystemRandom::new(),
                text.as_bytes(),
                &mut signature,
            );
            signed.map_err(SigningError::crypto)?;
            return Ok(STANDARD.encode(signature));
        }
        // The random numbers blind the private key operation. They do not change the signature.
        let signature = self
            .sha1
            .try_sign_with_rng(&mut rand::rng(), text.as_bytes());
        Ok(STANDARD.encode(signature.map_err(SigningError::crypto)?.to_vec()))
    }
}

/// Generates a key in PKCS #8 format, and a self-signed certificate for it.
fn generate_key() -> Result<(Vec<u8>, String), SigningError> {
    let key = PrivateKey::new(&mut rand::rng(), KEY_BITS).map_err(SigningError::crypto)?;
    let der = key.to_pkcs8_der().map_err(SigningError::crypto)?;
    let der = der.as_bytes().to_vec();
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der.clone().into(), &PKCS_RSA_SHA256);
    let signed = pair.and_then(|pair| {
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name = DistinguishedName::new();
        let name = "Leveret topics";
        params.distinguished_name.push(DnType::CommonName, name);
        params.self_signed(&pair)
    });
    let certificate = signed.map_err(SigningError::crypto)?;
    Ok((der, certificate.pem()))
}

impl Signer {
    /// Creates a signer that uses the key of the node's cluster.
    #[must_use]
    pub fn new(node: Arc<Broker>) -> Self {
        Self {
            node,
            key: tokio::sync::Mutex::default(),
            cache: Mutex::default(),
        }
    }

    fn stored(&self) -> Option<AMQPValue> {
        let topology = self.node.topology();
        topology.read(|topology| topology.parameter_table().global(PARAMETER).cloned())
    }

    fn open(&self, value: AMQPValue) -> Option<TopicSigningKey> {
        let sealed = STANDARD.decode(string_field(&value, "key")?).ok()?;
        let secret = self.node.open_secret(PARAMETER, &sealed)?;
        let certificate = string_field(&value, "certificate")?;
        TopicSigningKey::new(value, &STANDARD.decode(secret).ok()?, certificate).ok()
    }

    /// Returns the cluster's key, generating one if necessary.
    ///
    /// # Errors
    /// The key could not be generated, stored or decrypted.
    pub async fn key(&self) -> Result<Arc<TopicSigningKey>, SigningError> {
        // Concurrent callers wait on this lock while a key is generated.
        let mut current = self.key.lock().await;
        let stored = self.stored();
        if let Some(key) = current
            .as_ref()
            .filter(|key| Some(&key.value) == stored.as_ref())
        {
            return Ok(Arc::clone(key));
        }
        let key = match stored.and_then(|value| self.open(value)) {
            Some(key) => key,
            None => {
                self.generate_and_store().await?;
                // Read the key back, because another node may have stored its own at the same time.
                let key = self.stored().and_then(|value| self.open(value));
                key.ok_or(SigningError::Open)?
            }
        };
        let key = Arc::new(key);
        *current = Some(Arc::clone(&key));
        self.cache.lock().clear();
        Ok(key)
    }

    async fn generate_and_store(&self) -> Result<(), SigningError> {
        let generated = tokio::task::spawn_blocking(generate_key).await;
        let (key, certificate) = generated.map_err(SigningError::crypto)??;
        let sealed = self.node.seal_secret(PARAMETER, &STANDARD.encode(key));
        let sealed = sealed.ok_or(SigningError::Seal)?;
        let value = table([
            ("key", long_string(&STANDARD.encode(sealed))),
            ("certificate", long_string(&certificate)),
        ]);
        let put = SettingsCommand::PutGlobal {
            name: PARAMETER.to_owned(),
            value: AMQPValue::FieldTable(value),
        };
        // Global parameters belong to no vhost, so any vhost will do.
        let direct = DirectClient::operator(&self.node, "/");
        let done = direct.change_topology(TopologyCommand::Settings(put)).await;
        done.map_err(|error| SigningError::Store(error.text))?;
        tracing::info!("generated a key for signing SNS notifications");
        Ok(())
    }

    /// Signs a text with signature version 1 or 2.
    ///
    /// # Errors
    /// No key is available.
    pub async fn sign(&self, version: u8, text: String) -> Result<String, SigningError> {
        let key = self.key().await?;
        let mut digest = Sha256::new_with_prefix([version]);
        digest.update(&text);
        let digest: [u8; 32] = digest.finalize().into();
        if let Some(cache) = self.cache.lock().get(&digest) {
            return Ok(cache.clone());
        }
        // RSA signing takes milliseconds, so it must not block the async runtime.
        let signed = tokio::task::spawn_blocking(move || key.sign(version, &text)).await;
        let signed = signed.map_err(SigningError::crypto)??;
        let mut cache = self.cache.lock();
        if cache.len() >= CACHE_MAX {
            cache.clear();
        }
        cache.insert(digest, signed.clone());
        Ok(signed)
    }
}

#[cfg(test)]
mod test {
    use rsa::pkcs1v15::{Signature, VerifyingKey};
    use rsa::signature::Verifier;

    use super::*;

    #[test]
    fn both_signature_versions_verify_against_the_certificate() {
        let (der, certificate) = generate_key().unwrap();
        let key = TopicSigningKey::new(AMQPValue::Void, &der, certificate).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(key.certificate.as_bytes()).unwrap();
        let spki = pem
            .parse_x509()
            .unwrap()
            .tbs_certificate
            .subject_pki
            .raw
            .to_vec();
        let public =
            <rsa::PublicKey as rsa::pkcs8::DecodePublicKey>::from_public_key_der(&spki).unwrap();
        let signature = |version| {
            let bytes = STANDARD
                .decode(key.sign(version, "Message\nä\n").unwrap())
                .unwrap();
            Signature::try_from(bytes.as_slice()).unwrap()
        };
        let (text, other) = ("Message\nä\n".as_bytes(), b"Message\nb\n");
        let sha1 = VerifyingKey::<Sha1>::new(public.clone());
        assert!(sha1.verify(text, &signature(1)).is_ok());
        assert!(sha1.verify(other, &signature(1)).is_err());
        let sha256 = VerifyingKey::<Sha256>::new(public);
        assert!(sha256.verify(text, &signature(2)).is_ok());
        assert!(sha256.verify(other, &signature(2)).is_err());
        assert!(
            key.certificate_file_name()
                .starts_with("SimpleNotificationService-")
                && key.certificate_file_name().len() == 62
        );
    }
}
