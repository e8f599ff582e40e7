//! TLS for listeners: builds the rustls configuration from the configured files, and reloads it when they change.
//!
//! The keys and their meanings follow RabbitMQ's `ssl_options.*`. [`TlsOptions`] holds the settings, [`build`] reads and validates the
//! files together, and [`TlsServer`] holds the current result, which follows the [`watched`] files. Open connections keep the
//! configuration that they started with.
//!
//! A failed reload changes nothing, a key that does not match its certificate is refused, and errors never contain secrets. TLS 1.2 and 1.3
//! are supported, with ring's cipher suites. Keys are in PEM, optionally encrypted as PKCS #8. [`name`] maps certificates to users.
//! Certificates may be of X.509 version 3 or [version 1](version1). [`accept`] and [`connect`] perform handshakes.

mod chain;
mod client;
mod files;
mod handshake;
mod name;
mod nodes;
mod refusal;
mod revocation;
mod secret;
mod trust_store;
mod verify;
mod version1;
mod watched;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::ServerConfig;
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

pub use client::{TlsClient, TlsClientOptions, build as build_client};
pub use files::{certificates, configured_certificates};
pub use handshake::{accept, checked, connect};
pub use name::{AlternativeName, CertificateInfo, NameFrom, PeerCertificate};
pub use nodes::{InterNodeTls, TlsMismatch, mismatch_of_nodes};
pub use refusal::{CertificateRefused, describe_error, is_about_certificate};
pub use revocation::{RevocationCheck, RevocationOptions, RevocationSource};
pub use rustls::ClientConfig;
pub use tokio_rustls::client::TlsStream as ClientStream;
pub use tokio_rustls::server::TlsStream as ServerStream;
pub use trust_store::TrustStoreOptions;
pub use watched::{Watched, file_problems};

/// The TLS settings of a listener.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The CA certificates that verify clients and complete the server's chain.
    pub authorities: Option<PathBuf>,
    /// The server certificate, optionally followed by its chain.
    pub certificate: Option<PathBuf>,
    /// The server certificate's private key.
    pub key: Option<PathBuf>,
    /// The password of an encrypted key. Never logged.
    pub password: Option<String>,
    /// Whether to request a certificate from clients.
    pub verify: bool,
    /// Whether clients must present a certificate. Applies only with `verify`.
    pub require: bool,
    /// The maximum number of intermediate certificates between a client's and its CA.
    pub depth: Option<usize>,
    /// The enabled TLS versions. Empty enables both.
    pub versions: Vec<TlsVersion>,
    /// The enabled cipher suites in order, by OpenSSL name (as in RabbitMQ) or IANA name. Empty enables all.
    pub ciphers: Vec<String>,
    /// Whether the server's order of cipher suites takes precedence over the client's.
    pub server_order: bool,
    /// The revocation lists that apply to client certificates.
    pub revocation: RevocationOptions,
    /// The client certificates that need no trusted CA. Applies only with `verify`.
    pub trust_store: TrustStoreOptions,
}

impl TlsOptions {
    /// Returns whether client certificates must be verified, but there is nothing to verify them with.
    #[must_use]
    pub fn lacks_authorities(&self) -> bool {
        self.verify && self.authorities.is_none() && self.trust_store.directory.is_none()
    }
}

impl std::fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsOptions")
            .field("certificate", &self.certificate)
            .field("verify", &self.verify)
            .finish_non_exhaustive()
    }
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    /// 1.2.
    V12,
    /// 1.3.
    V13,
}

/// An error in the TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A required configuration key is missing.
    #[error("TLS needs `{0}`")]
    Missing(&'static str),
    /// A file cannot be read.
    #[error("{path}: {error}", path = path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// A file's content is invalid.
    #[error("{path}: {why}", path = path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        why: &'static str,
    },
    /// None of the cipher suites supports the enabled versions.
    #[error("none of the configured ciphers is supported by the configured TLS versions")]
    Ciphers,
    /// The configured server name is malformed.
    #[error("the TLS server name is not a host name or an IP address")]
    ServerName,
    /// The CA certificates cannot be used for verification.
    #[error("client certificates cannot be verified: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    /// rustls cannot use a certificate or a setting.
    #[error("{0}")]
    Rustls(#[from] rustls::Error),
}

/// Returns whether a cipher suite with this name is supported.
#[must_use]
pub fn is_cipher(name: &str) -> bool {
    suite(name).is_some()
}

/// Finds a cipher suite by its IANA name, or for TLS 1.2 by its OpenSSL name, such as `ECDHE-RSA-AES128-GCM-SHA256`.
fn suite(name: &str) -> Option<SupportedCipherSuite> {
    let named = |suite: &SupportedCipherSuite| {
        let iana = format!("{:?}", suite.suite()).replace("TLS13_", "TLS_");
        let openssl = iana
            .trim_start_matches("TLS_")
            .replace("_WITH_", "_")
            .replace("AES_", "AES")
            .replace("CHACHA20_POLY1305_SHA256", "CHACHA20_POLY1305")
            .replace('_', "-");
        name.eq_ignore_ascii_case(&iana) || name.eq_ignore_ascii_case(&openssl)
    };
    ring::ALL_CIPHER_SUITES
        .iter()
        .find(|suite| named(suite))
        .copied()
}

/// The cryptography of all TLS connections.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it builds in seconds and the broker needs it for other purposes"
)]
pub fn default_provider() -> CryptoProvider {
    ring::default_provider()
}

fn provider(options: &TlsOptions) -> Result<CryptoProvider, TlsError> {
    let mut provider = default_provider();
    if !options.ciphers.is_empty() {
        provider.cipher_suites = options
            .ciphers
            .iter()
            .filter_map(|name| suite(name))
            .collect();
    }
    match provider.cipher_suites.is_empty() {
        true => Err(TlsError::Ciphers),
        false => Ok(provider),
    }
}

fn versions(options: &TlsOptions) -> Vec<&'static SupportedProtocolVersion> {
    let all = [
        (TlsVersion::V13, &rustls::version::TLS13),
        (TlsVersion::V12, &rustls::version::TLS12),
    ];
    let enabled = |version| options.versions.is_empty() || options.versions.contains(version);
    let chosen = all.iter().filter(|(version, _)| enabled(version));
    chosen.map(|(_, config)| *config).collect()
}

/// A listener's certificates, with their expiry times.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerCertificates {
    /// The listener's own certificate file, and the certificates in it.
    pub own: (PathBuf, Vec<CertificateInfo>),
    /// The same for the CA file, if one is configured.
    pub authorities: Option<(PathBuf, Vec<CertificateInfo>)>,
}

impl ListenerCertificates {
    fn read(options: &TlsOptions) -> Result<Self, TlsError> {
        let read_info = |path: &PathBuf| -> Result<_, TlsError> {
            let found = files::certificates(path)?;
            let found = found.iter().filter_map(CertificateInfo::from_der);
            Ok((path.clone(), found.collect()))
        };
        let own = options.certificate.as_ref();
        Ok(Self {
            own: own.map(read_info).transpose()?.unwrap_or_default(),
            authorities: options.authorities.as_ref().map(read_info).transpose()?,
        })
    }
}

/// Reads all files and checks that they are consistent.
///
/// # Errors
/// [`TlsError`].
pub fn build(options: &TlsOptions) -> Result<ServerConfig, TlsError> {
    let provider = Arc::new(provider(options)?);
    let authorities = match &options.authorities {
        Some(path) => files::certificates(path)?,
        None => Vec::new(),
    };
    let certificate = options.certificate.as_ref();
    let certificate = certificate.ok_or(TlsError::Missing("certfile"))?;
    let key = options.key.as_ref().ok_or(TlsError::Missing("keyfile"))?;
    let own = files::certificates(certificate)?;
    let chain = files::complete_chain(own, &authorities);
    let key = files::key(key, options.password.as_deref())?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder
        .with_protocol_versions(&versions(options))
        .map_err(|_| TlsError::Ciphers)?;
    let builder = match options.verify {
        false => builder.with_no_client_auth(),
        true if options.lacks_authorities() => return Err(TlsError::Missing("cacertfile")),
        true => {
            builder.with_client_cert_verifier(verify::verifier(options, authorities, provider)?)
        }
    };
    let mut config = builder.with_cert_resolver(files::identity(certificate, chain, key)?);
    config.ignore_client_order = options.server_order;
    if options.revocation.check.is_some() || options.trust_store.directory.is_some() {
        // A client that resumes a session presents no certificate, so it would outlast its revocation.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(config)
}

/// The current TLS configuration of a listener, from the last successful read of its files.
#[derive(Debug)]
pub struct TlsServer(ArcSwap<Watched<(Arc<ServerConfig>, Arc<ListenerCertificates>)>>);

impl TlsServer {
    /// Reads the files, and starts to watch them.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn new(options: &TlsOptions) -> Result<Self, TlsError> {
        let paths = [&options.authorities, &options.certificate, &options.key];
        let options = options.clone();
        let load = move || {
            Ok((
                Arc::new(build(&options)?),
                Arc::new(ListenerCertificates::read(&options)?),
            ))
        };
        Ok(Self(ArcSwap::from_pointee(Watched::files(
            paths.into_iter().flatten(),
            load,
        )?)))
    }

    /// Applies new settings to new connections.
    ///
    /// # Errors
    /// [`TlsError`]. The previous settings then stay in use.
    pub fn reload(&self, options: &TlsOptions) -> Result<(), TlsError> {
        self.0.store(Self::new(options)?.0.into_inner());
        Ok(())
    }

    /// Returns the configuration for a new connection.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.load().current().0)
    }

    /// Returns the certificates currently in use.
    #[must_use]
    pub fn certificates(&self) -> Arc<ListenerCertificates> {
        Arc::clone(&self.0.load().current().1)
    }
}

#[cfg(test)]
mod test;
