//! TLS for the broker's outgoing connections.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};

use super::verify::ServerVerifier;
use super::{TlsError, files};

/// The TLS settings of a client, such as the query parameters of an `amqps` URI.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TlsClientOptions {
    /// The CA certificates that verify the server.
    pub authorities: Option<PathBuf>,
    /// The client certificate.
    pub certificate: Option<PathBuf>,
    /// The client certificate's private key.
    pub key: Option<PathBuf>,
    /// The password of an encrypted key. Never logged.
    pub password: Option<String>,
    /// Whether the server's certificate must be issued by one of the CAs, for the requested name. Otherwise any certificate is accepted, as
    /// in RabbitMQ's client.
    pub verify: bool,
    /// The server name to request, if it differs from the host.
    pub server_name: Option<String>,
}

impl std::fmt::Debug for TlsClientOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsClientOptions")
            .field("verify", &self.verify)
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// Reads the files and builds the client configuration.
///
/// # Errors
/// [`TlsError`].
pub fn build(options: &TlsClientOptions) -> Result<ClientConfig, TlsError> {
    let roots = match (options.verify, &options.authorities) {
        (false, _) => None,
        (true, None) => return Err(TlsError::Missing("cacertfile")),
        (true, Some(path)) => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(files::certificates(path)?);
            Some(roots)
        }
    };
    config(roots, identity(options)?)
}

/// Like [`build`], but the server must have a certificate from one of `roots`, whatever `options` say about verification.
///
/// # Errors
/// [`TlsError`].
pub fn build_with_roots(
    options: &TlsClientOptions,
    roots: RootCertStore,
) -> Result<ClientConfig, TlsError> {
    config(Some(roots), identity(options)?)
}

/// Builds a configuration that verifies the server with the CA certificates in `options`, or else with those that the host trusts.
///
/// # Errors
/// [`TlsError`].
pub fn build_verifying(options: &TlsClientOptions) -> Result<ClientConfig, TlsError> {
    match options.authorities {
        Some(_) => build(&TlsClientOptions {
            verify: true,
            ..options.clone()
        }),
        None => build_with_roots(options, system_roots()),
    }
}

/// Loads the CA certificates that the host trusts.
#[must_use]
pub fn system_roots() -> RootCertStore {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "failed to load some of the system's CA certificates");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    roots
}

fn identity(options: &TlsClientOptions) -> Result<Option<Arc<SingleCertAndKey>>, TlsError> {
    match (&options.certificate, &options.key) {
        (Some(certificate), Some(key)) => {
            let chain = files::certificates(certificate)?;
            let key = files::key(key, options.password.as_deref())?;
            files::identity(certificate, chain, key).map(Some)
        }
        (None, None) => Ok(None),
        (None, Some(_)) => Err(TlsError::Missing("certfile")),
        (Some(_), None) => Err(TlsError::Missing("keyfile")),
    }
}

/// Builds a client configuration. Without `roots`, it accepts any server certificate.
pub(super) fn config(
    roots: Option<RootCertStore>,
    identity: Option<Arc<SingleCertAndKey>>,
) -> Result<ClientConfig, TlsError> {
    let provider = Arc::new(ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier { roots, algorithms }));
    Ok(match identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    })
}
