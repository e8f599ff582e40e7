//! Performs TLS handshakes. The error for a refused certificate names the certificate and the cause in plain words.

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, Error, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::refusal::explain;

tokio::task_local! {
    /// The certificate that the peer presented in the current handshake. rustls's errors do not include it.
    static PEER_CERTIFICATE: Cell<Option<CertificateDer<'static>>>;
    /// A check of that certificate that must wait for a download. A verifier of rustls cannot wait.
    static DEFERRED_CHECK: Cell<Option<BoxFuture<'static, Result<(), Error>>>>;
}

/// Returns the result of `check` if it needs no waiting. Otherwise [`checked`] runs it again when the handshake has ended.
pub(super) fn check_or_defer<F: Future<Output = Result<(), Error>> + Send + 'static>(
    check: impl Fn() -> F,
) -> Result<(), Error> {
    check().now_or_never().unwrap_or_else(|| {
        let deferred = DEFERRED_CHECK.try_with(|slot| slot.set(Some(check().boxed())));
        deferred.map_err(|_| CertificateError::UnknownRevocationStatus.into())
    })
}

/// Records the peer's certificate for the error message of the current handshake, if [`accept`] or [`connect`] performs it.
pub(super) fn record_peer_certificate(certificate: &CertificateDer<'_>) {
    let recorded =
        PEER_CERTIFICATE.try_with(|slot| slot.set(Some(certificate.clone().into_owned())));
    recorded.unwrap_or_default();
}

/// Runs a future that performs one handshake, and completes the checks of the peer's certificate before the connection can be used.
///
/// # Errors
/// The handshake or a check failed.
pub async fn checked<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let complete = async {
        let connection = handshake.await?;
        if let Some(check) = DEFERRED_CHECK.with(Cell::take) {
            check
                .await
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
        Ok(connection)
    };
    let explained = async {
        let result = Box::pin(DEFERRED_CHECK.scope(Cell::new(None), complete)).await;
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
    checked(TlsAcceptor::from(config).accept(stream)).await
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
    checked(TlsConnector::from(config).connect(name, stream)).await
}
