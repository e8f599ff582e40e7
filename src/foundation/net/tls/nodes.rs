//! Mutual TLS between nodes. Each node uses one certificate, both as a server and as a client.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::{TlsError, TlsOptions, client, files, verify};

/// The ALPN name of HTTP/2, which gRPC requires.
const HTTP2: &[u8] = b"h2";

/// The TLS configurations for connections from and to other nodes.
#[derive(Debug)]
pub struct InterNodeTls {
    /// For connections from other nodes.
    pub server: Arc<ServerConfig>,
    /// For connections to other nodes.
    pub client: Arc<ClientConfig>,
}

impl InterNodeTls {
    /// Builds both configurations from the contents of the three PEM files.
    ///
    /// # Errors
    /// [`TlsError`], which names the configuration key of the unusable file.
    pub fn from_pem(authorities: &[u8], certificate: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let source = Path::new("leveret.cluster.tls.cacertfile");
        let authorities = files::parse_certificates(source, authorities)?;
        let key = files::parse_key(Path::new("leveret.cluster.tls.keyfile"), key, None)?;
        let source = Path::new("leveret.cluster.tls.certfile");
        let chain = files::parse_certificates(source, certificate)?;
        let identity = files::identity(source, chain, key)?;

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
