//! TLS for the broker's outgoing connections. The server's certificate and host name are verified unless the options turn that off.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};

use super::files::{CERTIFICATE_BEGIN, CERTIFICATE_END};
use super::revocation::{RevocationChecker, RevocationOptions};
use super::verify::ServerVerifier;
use super::watched::{SharedValues, Watched};
use super::{ClientStream, TlsError, files};

/// The start of a value of [`TlsClientOptions::authorities`] that contains the certificates instead of naming their file.
const PEM_DATA_URL: &str = "data:application/x-pem-file,";

/// The TLS settings of a client, such as the query parameters of an `amqps` URI.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsClientOptions {
    /// The CA certificates that verify the server: their file, or the `data:` URL that [`Self::set_authorities`] stores. Without them,
    /// those that the host trusts apply.
    pub authorities: Option<PathBuf>,
    /// The client certificate.
    pub certificate: Option<PathBuf>,
    /// The client certificate's private key.
    pub key: Option<PathBuf>,
    /// The password of an encrypted key. Never logged.
    pub password: Option<String>,
    /// Whether the server's certificate must be issued by one of the CAs, for the requested name. The default is true.
    pub verify: bool,
    /// The server name to request, if it differs from the host.
    pub server_name: Option<String>,
    /// Requests no server name, and accepts a certificate for any name. It needs `authorities`, because public CAs certify anyone.
    pub accepts_any_name: bool,
    /// The revocation lists that apply to the server's certificate.
    pub revocation: RevocationOptions,
    /// The most intermediate CAs between the server's certificate and a trusted one.
    pub depth: Option<u16>,
}

impl Default for TlsClientOptions {
    fn default() -> Self {
        Self {
            authorities: None,
            certificate: None,
            key: None,
            password: None,
            verify: true,
            server_name: None,
            accepts_any_name: false,
            revocation: RevocationOptions::default(),
            depth: None,
        }
    }
}

impl TlsClientOptions {
    /// Applies a value of RabbitMQ's `server_name_indication`: a host name, or `disable`.
    pub fn set_server_name(&mut self, value: &str) {
        self.accepts_any_name = value == "disable";
        self.server_name = (!self.accepts_any_name).then(|| value.to_owned());
    }

    /// Trusts only these CA certificates, which are in DER. If there are none, [`build`] fails.
    pub fn set_authorities<'a>(&mut self, certificates: impl IntoIterator<Item = &'a Vec<u8>>) {
        let block = |der| {
            format!(
                "{CERTIFICATE_BEGIN}\n{}\n{CERTIFICATE_END}\n",
                STANDARD.encode(der)
            )
        };
        let pem: String = certificates.into_iter().map(block).collect();
        self.authorities = Some(format!("{PEM_DATA_URL}{pem}").into());
    }

    /// Reads the files, and starts to watch them. Blocks.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn open(&self) -> Result<TlsClient, TlsError> {
        let mut paths = Vec::from_iter(
            [&self.certificate, &self.key]
                .into_iter()
                .flatten()
                .cloned(),
        );
        match &self.authorities {
            _ if !self.verify => {}
            Some(source) => paths.extend(inline_pem(source).is_none().then(|| source.clone())),
            None => paths.extend(system_roots_file()),
        }
        let options = self.clone();
        Watched::files(&paths, move || build(&options))
    }

    /// Like [`Self::open`], for callers that do not outlast their connection. If the files have become unusable since an earlier call
    /// with these options, their previous content stays in use.
    ///
    /// # Errors
    /// A file is unusable.
    pub async fn open_shared(&self) -> io::Result<TlsClient> {
        static CLIENTS: SharedValues<TlsClientOptions, ClientConfig> = SharedValues::new();
        let options = self.clone();
        let opened = tokio::task::spawn_blocking(move || CLIENTS.get(&options, || options.open()));
        opened.await?.map_err(io::Error::other)
    }
}

/// The configuration of outgoing connections, which follows its files.
pub type TlsClient = Watched<ClientConfig>;

impl TlsClient {
    /// Trusts the host's CAs, and also those in `extra_file`.
    ///
    /// # Errors
    /// The file is unreadable or contains no valid certificate.
    pub fn with_extra_authorities(extra_file: Option<PathBuf>) -> Result<Self, TlsError> {
        let paths = Vec::from_iter(extra_file.iter().cloned().chain(system_roots_file()));
        Self::files(&paths, move || {
            let mut roots = system_roots();
            for one in extra_file
                .as_deref()
                .map(files::certificates)
                .transpose()?
                .unwrap_or_default()
            {
                roots.add(one)?;
            }
            config(ServerVerifier::new(Some(roots)), None)
        })
    }

    /// Performs the handshake with `host`. The caller sets the deadline.
    ///
    /// # Errors
    /// As for [`super::connect`].
    pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: IO,
    ) -> io::Result<ClientStream<IO>> {
        super::connect(self.current(), host, stream).await
    }
}

impl std::fmt::Debug for TlsClientOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsClientOptions")
            .field("verify", &self.verify)
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// Reads the files and builds the client configuration.
///
/// # Errors
/// [`TlsError`].
pub fn build(options: &TlsClientOptions) -> Result<ClientConfig, TlsError> {
    let mut verifier = ServerVerifier::new(None);
    if options.verify {
        let authorities = options
            .authorities
            .as_deref()
            .map(read_authorities)
            .transpose()?
            .unwrap_or_default();
        let mut roots = if authorities.is_empty() {
            system_roots()
        } else {
            RootCertStore::empty()
        };
        verifier.revocation = RevocationChecker::open(&options.revocation, &authorities)?;
        roots.add_parsable_certificates(authorities);
        (verifier.roots, verifier.depth) = (Some(roots), options.depth);
    }
    verifier.accepts_any_name =
        options.accepts_any_name && (options.authorities.is_some() || !options.verify);
    let name = options
        .server_name
        .clone()
        .map(TryInto::try_into)
        .transpose();
    verifier.name = name.map_err(|_| TlsError::ServerName)?;
    config(verifier, identity(options)?)
}

/// Returns the file with the CA certificates that the host trusts, if it has one.
fn system_roots_file() -> Option<PathBuf> {
    openssl_probe::probe().cert_file
}

/// Loads the CA certificates that the host trusts.
fn system_roots() -> RootCertStore {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "failed to load some of the system's CA certificates");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    roots
}

fn inline_pem(source: &Path) -> Option<&str> {
    source.to_str()?.strip_prefix(PEM_DATA_URL)
}

fn read_authorities(source: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match inline_pem(source) {
        Some(pem) => files::parse_certificates(Path::new("cacerts"), pem.as_bytes()),
        None => files::certificates(source),
    }
}

fn identity(options: &TlsClientOptions) -> Result<Option<Arc<SingleCertAndKey>>, TlsError> {
    match (&options.certificate, &options.key) {
        (Some(certificate), key) => {
            let chain = files::certificates(certificate)?;
            // As in RabbitMQ, the certificate's file may also hold the key.
            let key = key.as_ref().unwrap_or(certificate);
            let key = files::key(key, options.password.as_deref())?;
            files::identity(certificate, chain, key).map(Some)
        }
        (None, None) => Ok(None),
        (None, Some(_)) => Err(TlsError::Missing("certfile")),
    }
}

/// Builds a client configuration.
pub(super) fn config(
    verifier: ServerVerifier,
    identity: Option<Arc<SingleCertAndKey>>,
) -> Result<ClientConfig, TlsError> {
    let provider = Arc::new(super::default_provider());
    let (accepts_any_name, checks_revocation) =
        (verifier.accepts_any_name, verifier.revocation.is_some());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    };
    config.enable_sni = !accepts_any_name;
    if checks_revocation {
        config.resumption = rustls::client::Resumption::disabled();
    }
    Ok(config)
}
