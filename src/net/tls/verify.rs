//! Verifies client certificates with webpki, and applies RabbitMQ's `depth` limit.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use super::{TlsError, TlsOptions, files};

/// Builds the client certificate verifier for these options.
pub(super) fn verifier(
    options: &TlsOptions,
    authorities: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let trusted: BTreeSet<Vec<u8>> = authorities.iter().map(|one| one.to_vec()).collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
    if !options.require {
        builder = builder.allow_unauthenticated();
    }
    let inner = builder.build()?;
    Ok(Arc::new(DepthLimitedVerifier {
        inner,
        depth: options.depth.unwrap_or(usize::MAX),
        trusted,
    }))
}

/// Rejects chains with more than `depth` intermediates between the client's certificate and a trusted one. Also logs why an unsupported
/// certificate was rejected, because the TLS alert gives the client almost no detail.
#[derive(Debug)]
struct DepthLimitedVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    depth: usize,
    trusted: BTreeSet<Vec<u8>>,
}

impl ClientCertVerifier for DepthLimitedVerifier {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let between = intermediates.iter();
        let between = between.filter(|one| !self.trusted.contains(one.as_ref()));
        if between.count() > self.depth {
            return Err(Error::InvalidCertificate(
                CertificateError::ApplicationVerificationFailure,
            ));
        }
        let verified = self
            .inner
            .verify_client_cert(end_entity, intermediates, now);
        verified.inspect_err(|_| {
            if let Some(why) = files::rejection_reason(end_entity) {
                tracing::warn!(why, "a client's certificate is refused");
            }
        })
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
