//! Performs TLS handshakes. The error for a refused certificate names the certificate and the cause in plain words.

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::refusal::explain;

tokio::task_local! {
    /// The certificate that the peer presented in the current handshake. rustls's errors do not include it.
    static PEER_CERTIFICATE: Cell<Option<CertificateDer<'static>>>;
}

/// Records the peer's certificate for the error message of the current handshake, if [`accept`] or [`connect`] performs it.
pub(super) fn record_peer_certificate(certificate: &CertificateDer<'_>) {
    let recorded =
        PEER_CERTIFICATE.try_with(|slot| slot.set(Some(certificate.clone().into_owned())));
    recorded.unwrap_or_default();
}

async fn with_explained_error<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let explained = async {
        let result = handshake.await;
        result.map_err(|error| explain(error, PEER_CERTIFICATE.with(Cell::take).as_ref()))
    };
    PEER_CERTIFICATE.scope(Cell::new(None), explained).await
}

/// Performs the server's side of a handshake. The caller sets the deadline.
///
/// # Errors
/// The handshake failed. [`super::CertificateRefused::find`] tells whether the client's certificate was the cause.
pub async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ServerConfig>,
    stream: IO,
) -> io::Result<server::TlsStream<IO>> {
    with_explained_error(TlsAcceptor::from(config).accept(stream)).await
}

/// Performs the client's side of a handshake with `host`, which is a name or an IP address. The caller sets the deadline.
///
/// # Errors
/// The handshake failed. [`super::CertificateRefused::find`] tells whether the server's certificate was the cause.
pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ClientConfig>,
    host: &str,
    stream: IO,
) -> io::Result<client::TlsStream<IO>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned());
    let name = name.map_err(|_| io::Error::other("the host is not a valid TLS server name"))?;
    with_explained_error(TlsConnector::from(config).connect(name, stream)).await
}
