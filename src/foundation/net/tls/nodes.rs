//! Mutual TLS between nodes, with the key of their [shared secret](super::secret) or with the operator's certificates.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::server::Acceptor;
use rustls::{AlertDescription, ClientConfig, Error, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;

use super::{ServerStream, TlsError, TlsOptions, Watched, checked, client, files, secret, verify};

/// The ALPN name of HTTP/2, by which a client asks for certificates.
const HTTP2: &[u8] = b"h2";
/// The reason why two nodes cannot complete a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsMismatch {
    /// Their secrets differ.
    #[error("the shared secret is not this cluster's")]
    WrongSecret,
    /// One has certificates, and the other only the secret.
    #[error("the peer uses another kind of TLS between nodes")]
    OtherKind,
    /// The peer speaks another protocol.
    #[error("the peer does not use TLS")]
    WithoutTls,
}

/// The kinds of TLS that a node uses with other nodes.
#[derive(Clone, Debug, Default)]
pub struct InterNodeTls {
    certificates: Option<Watched<TlsPair>>,
    secret: Option<Arc<TlsPair>>,
}

impl InterNodeTls {
    /// Uses the key of `secret`, unless that is empty. It also accepts the key of `accepted`, unless that is empty.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn from_secret(secret: &str, accepted: &str) -> Result<Self, TlsError> {
        let accepted = Some(accepted).filter(|accepted| !accepted.is_empty());
        let pair = (!secret.is_empty()).then(|| secret::configurations(secret, accepted));
        Ok(Self {
            certificates: None,
            secret: pair.transpose()?.map(Arc::new),
        })
    }

    /// Prefers the CA certificates, the node's certificate and its key in these files, and starts to watch them.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn with_certificates(mut self, paths: [PathBuf; 3]) -> Result<Self, TlsError> {
        self.certificates = Some(Watched::files(&paths.clone(), move || {
            TlsPair::read(&paths)
        })?);
        Ok(self)
    }

    /// Returns whether the node has certificates, and whether it admits a peer without one.
    #[must_use]
    pub const fn kinds(&self) -> (bool, bool) {
        (self.certificates.is_some(), self.secret.is_some())
    }

    fn pairs(&self) -> impl Iterator<Item = Arc<TlsPair>> {
        (self.certificates.iter().map(Watched::current)).chain(self.secret.clone())
    }

    /// Returns the configurations to try for a connection to another node, the preferred one first.
    #[must_use]
    pub fn clients(&self) -> Vec<Arc<ClientConfig>> {
        self.pairs().map(|pair| Arc::clone(&pair.client)).collect()
    }

    /// Performs the server's side of a handshake, of the kind that the client asks for if this node has it. The caller sets the deadline.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: IO,
    ) -> io::Result<ServerStream<IO>> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), io).await?;
        let wants_secret = (start.client_hello().alpn())
            .is_some_and(|mut names| names.any(|name| name == secret::PROTOCOL));
        let pair = self
            .secret
            .clone()
            .filter(|_| wants_secret)
            .or_else(|| self.pairs().next());
        let config = Arc::clone(
            &pair
                .ok_or_else(|| io::Error::other(TlsMismatch::WrongSecret))?
                .server,
        );
        checked(start.into_stream(config)).await
    }
}

/// Returns the mismatch that an error between nodes reports, if any.
#[must_use]
pub fn mismatch_of_nodes(error: &(dyn std::error::Error + 'static)) -> Option<TlsMismatch> {
    let inner = || error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref();
    if let Some(mismatch) = error.downcast_ref().or_else(inner) {
        return Some(*mismatch);
    }
    // The texts are compared, because the HTTP/2 library keeps only the text of an I/O error.
    let text = error.to_string();
    let is_alert = |alert| text == Error::AlertReceived(alert).to_string();
    if is_alert(AlertDescription::AccessDenied) {
        return Some(TlsMismatch::WrongSecret);
    }
    let refusals = [
        AlertDescription::NoApplicationProtocol,
        AlertDescription::HandshakeFailure,
    ];
    refusals
        .into_iter()
        .any(is_alert)
        .then_some(TlsMismatch::OtherKind)
}

/// The configurations of one kind, for connections from and to other nodes.
#[derive(Debug)]
pub(super) struct TlsPair {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl TlsPair {
    pub(super) fn new(mut server: ServerConfig, mut client: ClientConfig, protocol: &[u8]) -> Self {
        (server.alpn_protocols, client.alpn_protocols) =
            (vec![protocol.to_vec()], vec![protocol.to_vec()]);
        Self {
            server: Arc::new(server),
            client: Arc::new(client),
        }
    }

    fn read([authorities, certificate, key]: &[PathBuf; 3]) -> Result<Self, TlsError> {
        let provider = Arc::new(super::default_provider());
        let authorities = files::certificates(authorities)?;
        let identity = files::identity(
            certificate,
            files::certificates(certificate)?,
            files::key(key, None)?,
        )?;

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        let client = client::config(
            verify::ServerVerifier::new(Some(roots)),
            Some(Arc::clone(&identity)),
        )?;

        let options = TlsOptions {
            require: true,
            ..TlsOptions::default()
        };
        let verifier = verify::verifier(&options, authorities, Arc::clone(&provider))?;
        let server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(identity);
        Ok(Self::new(server, client, HTTP2))
    }
}
