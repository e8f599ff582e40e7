//! Mutual TLS between nodes. Each node uses one certificate, both as a server and as a client.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::{TlsError, TlsOptions, Watched, client, files, verify};

/// The ALPN name of HTTP/2, which gRPC requires.
const HTTP2: &[u8] = b"h2";

/// How far a node with certificates uses TLS between nodes. Nodes in neighbouring modes understand each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum InterNodeTlsMode {
    /// It accepts connections with and without TLS, and opens them without.
    Accept,
    /// It accepts both, and opens them with TLS.
    Connect,
    /// It uses TLS only.
    #[default]
    Require,
}

impl InterNodeTlsMode {
    /// All modes, in the order in which a cluster passes through them.
    pub const ALL: [Self; 3] = [Self::Accept, Self::Connect, Self::Require];

    /// Returns the value of `leveret.cluster.tls.mode`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Connect => "connect",
            Self::Require => "require",
        }
    }
}

/// The TLS configurations for connections from and to other nodes.
#[derive(Debug)]
pub struct InterNodeTls {
    /// For connections from other nodes.
    pub server: Arc<ServerConfig>,
    /// For connections to other nodes.
    pub client: Arc<ClientConfig>,
}

impl InterNodeTls {
    /// Reads the CA certificates, the node's certificate and its key, and starts to watch the files.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn watch(paths: [PathBuf; 3]) -> Result<Watched<Self>, TlsError> {
        Watched::files(&paths.clone(), move || Self::read(&paths))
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
        let mut client = client::config(
            verify::ServerVerifier::new(Some(roots)),
            Some(Arc::clone(&identity)),
        )?;
        client.alpn_protocols = vec![HTTP2.to_vec()];

        let options = TlsOptions {
            require: true,
            ..TlsOptions::default()
        };
        let verifier = verify::verifier(&options, authorities, Arc::clone(&provider))?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(identity);
        server.alpn_protocols = vec![HTTP2.to_vec()];
        Ok(Self {
            server: Arc::new(server),
            client: Arc::new(client),
        })
    }
}
