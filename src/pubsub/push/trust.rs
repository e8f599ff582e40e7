//! Which certificates an endpoint may have: one from an authority that this machine trusts, or that the configuration names.
//!
//! Limits: the files are read when the node starts. Not here: AMQP's and the brokers' own TLS ([`leveret_net::tls`]).

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use leveret_net::tls::{TlsError, certificates};

/// See the module's head.
pub struct Trust(RootCertStore);

impl Trust {
    /// The machine's authorities, and those of a file.
    ///
    /// # Errors
    /// The file holds none.
    pub fn read(more: Option<&Path>) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        let found = rustls_native_certs::load_native_certs();
        for error in &found.errors {
            tracing::warn!(%error, "authorities that this machine trusts cannot be read");
        }
        roots.add_parsable_certificates(found.certs);
        if let Some(path) = more {
            for one in certificates(path)? {
                roots.add(one)?;
            }
        }
        Ok(Self(roots))
    }
}

/// Talks TLS to endpoints.
#[derive(Clone)]
pub struct Secure(TlsConnector);

impl Secure {
    pub fn new(trust: Trust) -> Self {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = match builder {
            Ok(builder) => builder
                .with_root_certificates(trust.0)
                .with_no_client_auth(),
            Err(error) => unreachable!("the provider has the versions that are safe: {error}"),
        };
        Self(TlsConnector::from(Arc::new(config)))
    }

    /// Nothing is sent to a host whose certificate is not good.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| io::Error::other("no name TLS can ask for"))?;
        let connected = self.0.connect(name, stream).await;
        connected.map_err(|error| explained(host, error))
    }
}

/// An error as those read it who can do something about it.
fn explained(host: &str, error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let why = match inner {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "is from an authority that is not trusted here; leveret.http.push.cacertfile can name it"
                .to_owned()
        }
        Some(Error::InvalidCertificate(why)) => format!("is not good: {why}"),
        _ => return error,
    };
    io::Error::new(error.kind(), format!("the certificate of {host} {why}"))
}
