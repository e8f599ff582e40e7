//! Verifies the certificates of clients and servers with webpki, and applies RabbitMQ's `depth` limit.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, VerifierBuilderError};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use webpki::KeyUsage;

use super::chain::{ChainLink, verify_chain};
use super::handshake::{check_or_defer, record_peer_certificate};
use super::revocation::RevocationChecker;
use super::trust_store::TrustStore;
use super::version1::{Version1Certificate, with_readable_key};
use super::{TlsError, TlsOptions};

/// Builds the client certificate verifier for these options.
pub(super) fn verifier(
    options: &TlsOptions,
    authorities: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let trusted: BTreeSet<Vec<u8>> = authorities.iter().map(|one| one.to_vec()).collect();
    let revocation = RevocationChecker::open(&options.revocation, &authorities)?;
    let trust_store = TrustStore::open(&options.trust_store)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    if roots.is_empty() && trust_store.is_none() {
        return Err(VerifierBuilderError::NoRootAnchors.into());
    }
    Ok(Arc::new(ClientVerifier {
        is_mandatory: options.require,
        // Some clients present a certificate only if the server names its CA, or none at all.
        hints: if trust_store.is_some() {
            Vec::new()
        } else {
            roots.subjects()
        },
        revocation,
        trust_store,
        roots,
        algorithms: provider.signature_verification_algorithms,
        depth: options.depth.unwrap_or(usize::MAX),
        trusted,
    }))
}

fn check_revocation(
    checker: Option<&Arc<RevocationChecker>>,
    chain: &[ChainLink],
    now: UnixTime,
) -> Result<(), Error> {
    checker.map_or(Ok(()), |checker| {
        check_or_defer(|| Arc::clone(checker).check(chain.to_vec(), now))
    })
}

/// The error for a chain that is longer than `depth` allows.
pub(super) const CHAIN_TOO_LONG: CertificateError =
    CertificateError::ApplicationVerificationFailure;

/// The methods that the verifiers of servers and of clients have in common.
macro_rules! verify_signatures {
    () => {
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
    };
}

/// Verifies a client's certificate. Rejects chains with more than `depth` intermediates between it and a trusted one.
#[derive(Debug)]
struct ClientVerifier {
    is_mandatory: bool,
    hints: Vec<DistinguishedName>,
    revocation: Option<Arc<RevocationChecker>>,
    trust_store: Option<TrustStore>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
    depth: usize,
    trusted: BTreeSet<Vec<u8>>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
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
        let version1 = Version1Certificate::parse(end_entity);
        let chain = verify_chain(
            end_entity,
            version1.as_ref(),
            intermediates,
            &self.roots,
            KeyUsage::client_auth(),
            now,
        );
        match (chain, &self.trust_store) {
            (Err(refusal), Some(store)) => {
                let issuers = store.check(end_entity, now, refusal)?;
                if let Some(checker) = &self.revocation {
                    check_or_defer(|| {
                        let (checker, certificate, issuers) =
                            (Arc::clone(checker), end_entity.to_vec(), issuers.clone());
                        async move { checker.check_listed(&certificate, issuers, now).await }
                    })?;
                }
            }
            (chain, _) => check_revocation(self.revocation.as_ref(), &chain?, now)?,
        }
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

/// Verifies a server's certificate and name.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// The trusted CAs. `None` accepts any certificate, but the server must still hold its private key.
    pub roots: Option<RootCertStore>,
    pub accepts_any_name: bool,
    /// The name that the certificate must have, if it is not the host's.
    pub name: Option<ServerName<'static>>,
    pub revocation: Option<Arc<RevocationChecker>>,
    pub depth: Option<u16>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    pub fn new(roots: Option<RootCertStore>) -> Self {
        Self {
            roots,
            accepts_any_name: false,
            name: None,
            revocation: None,
            depth: None,
            algorithms: super::default_provider().signature_verification_algorithms,
        }
    }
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
        let version1 = Version1Certificate::parse_for_server(end_entity);
        let chain = verify_chain(
            end_entity,
            version1.as_ref(),
            intermediates,
            roots,
            KeyUsage::server_auth(),
            now,
        )?;
        if self
            .depth
            .is_some_and(|depth| chain.len() > usize::from(depth) + 1)
        {
            return Err(CHAIN_TOO_LONG.into());
        }
        if !self.accepts_any_name {
            let parsed = ParsedCertificate::try_from(
                version1
                    .as_ref()
                    .map_or(end_entity, |certificate| &certificate.copy),
            )?;
            verify_server_name(&parsed, self.name.as_ref().unwrap_or(server_name))?;
        }
        check_revocation(self.revocation.as_ref(), &chain, now)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
