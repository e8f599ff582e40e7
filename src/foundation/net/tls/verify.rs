//! Verifies the certificates of clients and servers with webpki, and applies RabbitMQ's `depth` limit to clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use webpki::KeyUsage;

use super::handshake::record_peer_certificate;
use super::version1::{Version1Certificate, with_readable_key};
use super::{TlsError, TlsOptions};

/// Builds the client certificate verifier for these options.
pub(super) fn verifier(
    options: &TlsOptions,
    authorities: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let trusted: BTreeSet<Vec<u8>> = authorities.iter().map(|one| one.to_vec()).collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    let (roots, algorithms) = (Arc::new(roots), provider.signature_verification_algorithms);
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider);
    if !options.require {
        builder = builder.allow_unauthenticated();
    }
    Ok(Arc::new(ClientVerifier {
        inner: builder.build()?,
        roots,
        algorithms,
        depth: options.depth.unwrap_or(usize::MAX),
        trusted,
    }))
}

/// The error for a chain that is longer than `depth` allows.
pub(super) const CHAIN_TOO_LONG: CertificateError =
    CertificateError::ApplicationVerificationFailure;

/// Verifies a client's certificate. Rejects chains with more than `depth` intermediates between it and a trusted one.
#[derive(Debug)]
struct ClientVerifier {
    /// Verifies version 3 certificates.
    inner: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    depth: usize,
    trusted: BTreeSet<Vec<u8>>,
}

impl ClientCertVerifier for ClientVerifier {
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
        record_peer_certificate(end_entity);
        let between = intermediates.iter();
        let between = between.filter(|one| !self.trusted.contains(one.as_ref()));
        if between.count() > self.depth {
            return Err(CHAIN_TOO_LONG.into());
        }
        let Some(certificate) = Version1Certificate::parse(end_entity) else {
            return self
                .inner
                .verify_client_cert(end_entity, intermediates, now);
        };
        let (algorithms, usage) = (self.algorithms.all, KeyUsage::client_auth());
        certificate.verify_chain(intermediates, &self.roots, algorithms, usage, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &with_readable_key(cert), dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &with_readable_key(cert), dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies a server's certificate and name.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// The trusted CAs. `None` accepts any certificate, but the server must still hold its private key.
    pub roots: Option<RootCertStore>,
    pub accepts_any_name: bool,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        record_peer_certificate(end_entity);
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let all = self.algorithms.all;
        let verify_name = |parsed: &ParsedCertificate<'_>| {
            if self.accepts_any_name {
                return Ok(());
            }
            verify_server_name(parsed, server_name)
        };
        match Version1Certificate::parse_for_server(end_entity) {
            Some(certificate) => {
                certificate.verify_chain(
                    intermediates,
                    roots,
                    all,
                    KeyUsage::server_auth(),
                    now,
                )?;
                let parsed = ParsedCertificate::try_from(&certificate.copy)?;
                verify_name(&parsed)?;
            }
            None => {
                let parsed = ParsedCertificate::try_from(end_entity)?;
                verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)?;
                verify_name(&parsed)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &with_readable_key(cert), dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &with_readable_key(cert), dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
