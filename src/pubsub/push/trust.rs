//! The CAs that are trusted for push endpoints: the system's, and those in the configured file.
//!
//! The files are read when the node starts. TLS for AMQP and between nodes is in [`leveret_net::tls`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use leveret_net::tls::{TlsError, certificates};

/// The root certificates that verify push endpoints.
pub struct TrustedRoots(RootCertStore);

impl TrustedRoots {
    /// Loads the system's CA certificates, and those in `extra_file`.
    ///
    /// # Errors
    /// The file is unreadable or contains no valid certificate.
    pub fn read(extra_file: Option<&Path>) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        let found = rustls_native_certs::load_native_certs();
        for error in &found.errors {
            tracing::warn!(%error, "failed to load some of the system's CA certificates");
        }
        roots.add_parsable_certificates(found.certs);
        if let Some(path) = extra_file {
            for one in certificates(path)? {
                roots.add(one)?;
            }
        }
        Ok(Self(roots))
    }
}

/// Opens TLS connections to push endpoints.
#[derive(Clone)]
pub struct PushTlsConnector(TlsConnector);

impl PushTlsConnector {
    pub fn new(trust: TrustedRoots) -> Self {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = match builder {
            Ok(builder) => builder
                .with_root_certificates(trust.0)
                .with_no_client_auth(),
            Err(error) => unreachable!("the provider supports the default TLS versions: {error}"),
        };
        Self(TlsConnector::from(Arc::new(config)))
    }

    /// Performs the TLS handshake. Fails before any data is sent if the host's certificate is invalid.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| io::Error::other("the host is not a valid TLS server name"))?;
        let connected = self.0.connect(name, stream).await;
        connected.map_err(|error| explain_error(host, error))
    }
}

/// Rewrites a certificate error so that an operator can act on it.
fn explain_error(host: &str, error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let why = match inner {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "is from a CA that is not trusted; add the CA to leveret.http.push.cacertfile"
                .to_owned()
        }
        Some(Error::InvalidCertificate(why)) => format!("is invalid: {why}"),
        _ => return error,
    };
    io::Error::new(error.kind(), format!("the certificate of {host} {why}"))
}
