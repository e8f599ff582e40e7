//! A blocking socket, with or without TLS. One thread can read it while another writes.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::options::Options;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 256 * 1024;

/// See the module's description.
pub struct Socket {
    tcp: TcpStream,
    /// The lock is never held while the socket blocks.
    tls: Option<Arc<Mutex<ClientConnection>>>,
    /// Received TLS records, and the part of them that has yet to be decrypted.
    records: Vec<u8>,
    unread: std::ops::Range<usize>,
}

fn lock(tls: &Mutex<ClientConnection>) -> MutexGuard<'_, ClientConnection> {
    tls.lock().unwrap_or_else(PoisonError::into_inner)
}

fn handshake(
    tcp: &mut TcpStream,
    host: &str,
    authorities: &Path,
) -> Result<ClientConnection, Box<dyn std::error::Error + Send + Sync>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(authorities)
        .map_err(|error| format!("{}: {error}", authorities.display()))?
    {
        roots.add(certificate?)?;
    }
    #[expect(deprecated, reason = "the broker uses ring too")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut tls = ClientConnection::new(Arc::new(config), ServerName::try_from(host.to_owned())?)?;
    tls.set_buffer_limit(None);
    tls.complete_io(tcp)?;
    Ok(tls)
}

impl Socket {
    pub fn connect(options: &Options) -> io::Result<Self> {
        let mut tcp = TcpStream::connect((options.host.as_str(), options.port))?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let tls = options
            .tls
            .as_ref()
            .map(|authorities| handshake(&mut tcp, &options.host, authorities));
        Ok(Self::new(
            tcp,
            tls.transpose()
                .map_err(io::Error::other)?
                .map(|tls| Arc::new(Mutex::new(tls))),
        ))
    }

    fn new(tcp: TcpStream, tls: Option<Arc<Mutex<ClientConnection>>>) -> Self {
        let records = vec![0; READ_BYTES * usize::from(tls.is_some())];
        Self {
            tcp,
            tls,
            records,
            unread: 0..0,
        }
    }

    /// Returns a handle with which another thread takes over the reading. No input may be pending.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self::new(self.tcp.try_clone()?, self.tls.clone()))
    }

    pub fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.tcp.set_read_timeout(Some(timeout))
    }

    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(mut tls) = self.tls.as_deref().map(lock) else {
            return self.tcp.write_all(bytes);
        };
        let mut records = Vec::with_capacity(bytes.len() + 1024);
        tls.writer().write_all(bytes)?;
        while tls.wants_write() {
            tls.write_tls(&mut records)?;
        }
        drop(tls);
        self.tcp.write_all(&records)
    }

    /// Waits for input, and returns as much as has arrived. Returns 0 if the broker has closed the socket.
    pub fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(shared) = &self.tls else {
            return self.tcp.read(into);
        };
        let mut filled = 0;
        loop {
            let mut tls = lock(shared);
            match tls.reader().read(&mut into[filled..]) {
                Ok(0) => return Ok(filled),
                Ok(count) => filled += count,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if !self.unread.is_empty() => {
                    self.unread.start += tls.read_tls(&mut &self.records[self.unread.clone()])?;
                    tls.process_new_packets().map_err(io::Error::other)?;
                }
                Err(_) if filled > 0 => return Ok(filled),
                Err(_) => {
                    drop(tls);
                    self.unread = 0..self.tcp.read(&mut self.records)?;
                    if self.unread.is_empty() {
                        return Ok(0);
                    }
                }
            }
            if filled == into.len() {
                return Ok(filled);
            }
        }
    }
}
