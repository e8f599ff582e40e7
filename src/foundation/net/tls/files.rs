//! Reads certificates and keys from PEM files, and CA certificates from configuration values.

use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pkcs8::{EncryptedPrivateKeyInfoRef, SecretDocument};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{Error, InconsistentKeys};
use x509_parser::parse_x509_certificate;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Version;

use super::TlsError;
use super::version1::with_readable_key;

pub(super) const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
pub(super) const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";
const ENCRYPTED_BEGIN: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----";
const ENCRYPTED_END: &str = "-----END ENCRYPTED PRIVATE KEY-----";
const RSA_BITS_MIN: usize = 2048;
const EC_BITS_MAX: usize = 384;
/// The maximum length of a completed chain. A longer one indicates a loop.
pub(super) const CHAIN_MAX: usize = 10;

pub(super) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::Read {
        path: path.to_owned(),
        error,
    })
}

pub(super) fn content_error(path: &Path, why: &'static str) -> TlsError {
    TlsError::Content {
        path: path.to_owned(),
        why,
    }
}

/// Reads all certificates in a file, which must contain at least one.
///
/// # Errors
/// [`TlsError`].
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    parse_certificates(path, &read(path)?)
}

/// Like [`certificates`], for the content of a file. `path` names it in errors.
pub(super) fn parse_certificates(
    path: &Path,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let found: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(bytes).collect();
    let found = found.map_err(|_| content_error(path, "malformed PEM"))?;
    for one in &found {
        parse_x509_certificate(one).map_err(|_| content_error(path, "a malformed certificate"))?;
    }
    match found.is_empty() {
        true => Err(content_error(path, "no certificate (PEM is expected)")),
        false => Ok(found),
    }
}

/// Returns the certificates that a value of `cacerts` gives: as PEM, as DER in base64, or as the path of a PEM or DER file.
/// The result is empty if the value is none of these.
#[must_use]
pub fn configured_certificates(value: &str) -> Vec<Vec<u8>> {
    let is_certificate = |der: &Vec<u8>| parse_x509_certificate(der).is_ok();
    // A line of rabbitmq.conf cannot contain line breaks, so PEM may lack them or spell them as `\n`.
    let decode = |text: &str| {
        let text: String = text.replace("\\n", "").split_whitespace().collect();
        STANDARD.decode(text).ok().filter(is_certificate)
    };
    let from_text = |text: &str| {
        let blocks = text.split(CERTIFICATE_BEGIN).skip(1);
        let blocks = blocks.map(|block| decode(block.split_once(CERTIFICATE_END)?.0));
        match text.contains(CERTIFICATE_BEGIN) {
            true => blocks.collect(),
            false => decode(text).map(|der| vec![der]),
        }
    };
    let from_file = || match std::fs::read(value).ok()? {
        der if is_certificate(&der) => Some(vec![der]),
        text => from_text(&String::from_utf8_lossy(&text)),
    };
    from_text(value).or_else(from_file).unwrap_or_default()
}

/// Reads the first private key in a file.
pub(super) fn key(path: &Path, password: Option<&str>) -> Result<PrivateKeyDer<'static>, TlsError> {
    let bytes = &read(path)?;
    let text = String::from_utf8_lossy(bytes);
    if let Some(at) = text.find(ENCRYPTED_BEGIN) {
        let why = "the key is encrypted; its password is expected in `password`";
        let password = password.ok_or_else(|| content_error(path, why))?;
        return decrypt_key(&text[at..], password).ok_or_else(|| {
            content_error(
                path,
                "the key cannot be decrypted: the password is wrong, or the encryption method is unsupported",
            )
        });
    }
    if text.contains("Proc-Type: 4,ENCRYPTED") {
        let why =
            "the key is encrypted in the legacy PEM format; `openssl pkcs8 -topk8` converts it";
        return Err(content_error(path, why));
    }
    PrivateKeyDer::from_pem_slice(bytes)
        .map_err(|_| content_error(path, "no private key (PEM is expected)"))
}

fn decrypt_key(text: &str, password: &str) -> Option<PrivateKeyDer<'static>> {
    let end = text.find(ENCRYPTED_END)? + ENCRYPTED_END.len();
    let (_, document) = SecretDocument::from_pem(&text[..end]).ok()?;
    let info = EncryptedPrivateKeyInfoRef::try_from(document.as_bytes()).ok()?;
    let key = info.decrypt(password).ok()?;
    Some(PrivatePkcs8KeyDer::from(key.as_bytes().to_vec()).into())
}

/// Combines this node's own chain, which was read from `path`, with its private key, and checks that they belong together.
pub(super) fn identity(
    path: &Path,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, TlsError> {
    let own = chain.first();
    let readable = own.map(|own| with_readable_key(own).into_owned());
    let checked = CertifiedKey::from_der(Vec::from_iter(readable), key, &super::default_provider());
    let checked = checked.map_err(|error| {
        let why = match error {
            Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                "the certificate and key do not belong together"
            }
            Error::InvalidCertificate(_) => {
                "the certificate is malformed, or has an unsupported critical extension"
            }
            _ => "the private key is malformed, or is not an RSA, P-256, P-384 or Ed25519 key",
        };
        content_error(path, own.and_then(unsupported_reason).unwrap_or(why))
    })?;
    Ok(Arc::new(CertifiedKey::new(chain, checked.key).into()))
}

/// The OIDs of SHA-1 signatures with RSA and with ECDSA.
const SHA1_SIGNATURES: [&str; 2] = ["1.2.840.113549.1.1.5", "1.2.840.10045.4.1"];

/// Builds the message for an unsupported certificate, with a command that creates a supported one.
macro_rules! not_served {
    ($why:literal) => {
        concat!(
            $why,
            ", which is not supported; `openssl req -x509 -newkey rsa:2048 -nodes -days 365 -subj /CN=HOST ",
            "-addext subjectAltName=DNS:HOST -keyout KEY -out CERTIFICATE` creates a supported one"
        )
    };
}

/// Explains why a certificate cannot be used, for common cases in which rustls's error is unhelpful.
pub(super) fn unsupported_reason(certificate: &CertificateDer<'_>) -> Option<&'static str> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    if parsed.version() == X509Version::V2 {
        return Some(not_served!("it is a certificate of X.509 version 2"));
    }
    match parsed.public_key().parsed().ok()? {
        PublicKey::RSA(key) if key.key_size() < RSA_BITS_MIN => {
            Some(not_served!("it has an RSA key of fewer than 2048 bits"))
        }
        PublicKey::EC(key) if key.key_size() > EC_BITS_MAX => {
            Some(not_served!("it has a key on the curve P-521"))
        }
        _ => None,
    }
}

/// Explains why a peer's certificate is rejected regardless of its issuer, for common cases.
pub(super) fn rejection_reason(certificate: &CertificateDer<'_>) -> Option<&'static str> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let algorithm = parsed.signature_algorithm.oid().to_id_string();
    match SHA1_SIGNATURES.contains(&&*algorithm) {
        true => Some(
            "it is signed with SHA-1; have the CA sign it again with `openssl x509 -req -sha256 -in REQUEST -CA CA -CAkey KEY \
             -out CERTIFICATE`",
        ),
        false => unsupported_reason(certificate),
    }
}

/// Completes a chain with intermediate certificates from the CA file, as RabbitMQ does. Roots are left out, because a peer that trusts them
/// already has them.
pub(super) fn complete_chain(
    mut chain: Vec<CertificateDer<'static>>,
    authorities: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    while chain.len() < CHAIN_MAX {
        let Some(next) = chain.last().and_then(|last| find_issuer(last, authorities)) else {
            break;
        };
        chain.push(next);
    }
    chain
}

fn find_issuer(
    certificate: &CertificateDer<'_>,
    candidates: &[CertificateDer<'static>],
) -> Option<CertificateDer<'static>> {
    let (_, certificate) = parse_x509_certificate(certificate).ok()?;
    let found = candidates.iter().find(|candidate| {
        parse_x509_certificate(candidate).is_ok_and(|(_, candidate)| {
            let root = candidate.subject() == candidate.issuer();
            !root && candidate.subject() == certificate.issuer()
        })
    });
    found.cloned()
}
