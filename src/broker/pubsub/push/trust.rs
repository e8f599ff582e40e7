//! The CAs that are trusted for push endpoints: the system's, and those in the configured file.
//!
//! The files are read when the node starts. TLS for AMQP and between nodes is in [`leveret_net::tls`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use tokio::net::TcpStream;

use leveret_net::tls::{self, CertificateRefused, ClientStream, TlsClientOptions, TlsError};

/// A TLS configuration with the root certificates that verify push endpoints.
pub struct TrustedRoots(ClientConfig);

impl TrustedRoots {
    /// Loads the system's CA certificates, and those in `extra_file`.
    ///
    /// # Errors
    /// The file is unreadable or contains no valid certificate.
    pub fn read(extra_file: Option<&Path>) -> Result<Self, TlsError> {
        let mut roots = tls::system_roots();
        if let Some(path) = extra_file {
            for one in tls::certificates(path)? {
                roots.add(one)?;
            }
        }
        tls::build_client_with_roots(&TlsClientOptions::default(), roots).map(Self)
    }
}

/// Opens TLS connections to push endpoints.
#[derive(Clone)]
pub struct PushTlsConnector(Arc<ClientConfig>);

impl PushTlsConnector {
    pub fn new(trust: TrustedRoots) -> Self {
        Self(Arc::new(trust.0))
    }

    /// Performs the TLS handshake. Fails before any data is sent if the host's certificate is invalid.
    pub async fn connect(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<ClientStream<TcpStream>> {
        let connected = tls::connect(Arc::clone(&self.0), host, stream).await;
        connected.map_err(|error| explain_error(host, error))
    }
}

/// Rewrites a certificate error so that an operator can act on it.
fn explain_error(host: &str, error: io::Error) -> io::Error {
    let why = match CertificateRefused::find(&error) {
        Some(refused) if refused.unknown_issuer => {
            "is from a CA that is not trusted; add the CA to leveret.http.push.cacertfile"
                .to_owned()
        }
        Some(refused) => format!("is refused: {}", refused.cause),
        None => return error,
    };
    io::Error::new(error.kind(), format!("the certificate of {host} {why}"))
}
