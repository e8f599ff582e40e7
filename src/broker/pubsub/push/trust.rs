//! The CAs that are trusted for push endpoints: the system's, and those in the configured file.

use std::io;
use std::path::Path;

use tokio::net::TcpStream;

use leveret_net::tls::{CertificateRefused, ClientStream, TlsClient, TlsError};

/// Opens TLS connections to push endpoints.
#[derive(Clone)]
pub struct TrustedRoots(TlsClient);

impl TrustedRoots {
    /// Loads the system's CA certificates, and those in `extra_file`.
    ///
    /// # Errors
    /// The file is unreadable or contains no valid certificate.
    pub fn read(extra_file: Option<&Path>) -> Result<Self, TlsError> {
        TlsClient::with_extra_authorities(extra_file.map(Path::to_owned)).map(Self)
    }

    /// Performs the TLS handshake. Fails before any data is sent if the host's certificate is invalid.
    pub(super) async fn connect(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<ClientStream<TcpStream>> {
        let connected = self.0.connect(host, stream).await;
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
