//! Verifies the chain from a peer's certificate to a trusted CA.

use std::sync::Arc;

use pkcs8::der::Decode;
use pkcs8::der::asn1::BitStringRef;
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity};
use x509_parser::prelude::{X509Certificate, parse_x509_certificate};

use super::files::CHAIN_MAX;
use super::name::comparable_name;
use super::version1::{SEQUENCE, Version1Certificate, encode, sequence_elements};

/// A certificate of a verified chain.
#[derive(Clone, Debug)]
pub(super) struct ChainLink {
    pub certificate: Vec<u8>,
    /// The `SubjectPublicKeyInfo` of the CA that has signed it, if the node knows that CA.
    pub issuer_key: Option<Vec<u8>>,
}

impl ChainLink {
    /// Links a certificate to its issuer, if that is among `authorities`.
    pub fn among(
        der: &[u8],
        certificate: &X509Certificate<'_>,
        authorities: &[CertificateDer<'_>],
    ) -> Self {
        let name = comparable_name(certificate.issuer());
        let issuer_key = parse_all(authorities)
            .filter(|(_, issuer)| comparable_name(issuer.subject()) == name)
            .map(|(_, issuer)| issuer.public_key().raw.to_vec())
            .find(|key| is_signed_by(der, key) != Some(false));
        Self {
            certificate: der.to_vec(),
            issuer_key,
        }
    }
}

/// Skips malformed certificates.
pub(super) fn parse_all<'a>(
    all: &'a [CertificateDer<'_>],
) -> impl Iterator<Item = (&'a [u8], X509Certificate<'a>)> {
    all.iter()
        .filter_map(|der| Some((&der[..], parse_x509_certificate(der).ok()?.1)))
}

fn algorithms() -> &'static [&'static dyn SignatureVerificationAlgorithm] {
    super::default_provider()
        .signature_verification_algorithms
        .all
}

/// Returns the chain, from the peer's certificate up to the last one below `roots`. `version1` is set if `end_entity` has that version.
pub(super) fn verify_chain(
    end_entity: &CertificateDer<'_>,
    version1: Option<&Version1Certificate<'_>>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    usage: KeyUsage,
    now: UnixTime,
) -> Result<Vec<ChainLink>, Error> {
    let adapted: Vec<_> = algorithms()
        .iter()
        .filter_map(|algorithm| Some(version1?.adapt(*algorithm)))
        .collect();
    let adapted: Vec<&dyn SignatureVerificationAlgorithm> =
        adapted.iter().map(|one| one as _).collect();
    let (readable, algorithms) = match version1 {
        Some(certificate) => (&certificate.copy, &adapted[..]),
        None => (end_entity, algorithms()),
    };
    let certificate = EndEntityCert::try_from(readable).map_err(rustls_error)?;
    let path = certificate
        .verify_for_usage(
            algorithms,
            &roots.roots,
            intermediates,
            now,
            usage,
            None,
            None,
        )
        .map_err(rustls_error)?;
    let root_key = encode(SEQUENCE, &[&path.anchor().subject_public_key_info])
        .ok_or(CertificateError::BadEncoding)?;
    let keys = path
        .intermediate_certificates()
        .map(|issuer| issuer.subject_public_key_info().to_vec())
        .chain([root_key]);
    let certificates = [end_entity.to_vec()].into_iter().chain(
        path.intermediate_certificates()
            .map(|issuer| issuer.der().to_vec()),
    );
    Ok(certificates
        .zip(keys.map(Some))
        .map(|(certificate, issuer_key)| ChainLink {
            certificate,
            issuer_key,
        })
        .collect())
}

/// Adds the intermediate CAs among `authorities`. A verified chain ends at the first of them, although its own issuer can revoke it.
pub(super) fn extend_to_root(chain: &mut Vec<ChainLink>, authorities: &[CertificateDer<'_>]) {
    let next = |key: &[u8]| {
        // A CA that has been certified again keeps its key.
        let (der, own) = parse_all(authorities)
            .filter(|(_, own)| own.public_key().raw == key && own.subject() != own.issuer())
            .max_by_key(|(_, own)| own.validity().not_before)?;
        Some(ChainLink::among(der, &own, authorities))
    };
    while chain.len() < CHAIN_MAX
        && let Some(link) = chain
            .last()
            .and_then(|last| next(last.issuer_key.as_ref()?))
    {
        chain.push(link);
    }
}

/// Verifies the signature of a certificate or a revocation list. Returns `None` if its algorithm is not supported.
pub(super) fn is_signed_by(der: &[u8], key: &[u8]) -> Option<bool> {
    let [signed, algorithm, signature] = sequence_elements(der)?;
    let (signature, key) = (
        BitStringRef::from_der(signature).ok()?.raw_bytes(),
        SubjectPublicKeyInfoDer::from(key),
    );
    let key = RawPublicKeyEntity::try_from(&key).ok()?;
    let named = algorithms()
        .iter()
        .filter(|known| algorithm.ends_with(&known.signature_alg_id()));
    named
        .map(|known| key.verify_signature(*known, signed, signature).is_ok())
        .max()
}

/// Converts the common errors as rustls does, so that the peer receives the matching TLS alert.
fn rustls_error(error: webpki::Error) -> Error {
    use webpki::Error::*;
    Error::InvalidCertificate(match error {
        BadDer | BadDerTime | TrailingData(_) => CertificateError::BadEncoding,
        CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        InvalidCertValidity => CertificateError::Expired,
        InvalidSignatureForPublicKey => CertificateError::BadSignature,
        RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        UnknownIssuer => CertificateError::UnknownIssuer,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}
