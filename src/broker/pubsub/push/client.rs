//! Opens the connections of the HTTP client for push deliveries.
//!
//! The client never connects to an address that the [`AddressGuard`] refuses, whatever a host name resolves to. Pooled connections passed
//! the same check.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use tokio::net::{TcpStream, lookup_host};
use tokio_util::either::Either;

use super::guard::{AddressGuard, AddressRefused};
use super::trust::TrustedRoots;
use leveret_net::http_client::HttpClient;
use leveret_net::tls::ClientStream;
use leveret_runtime::Supervisor;

/// The total time allowed for name resolution, connecting and the whole response.
pub const TIMEOUT: Duration = Duration::from_secs(15);

/// Creates a client whose connections close when the node stops.
pub fn push_client(
    guard: AddressGuard,
    trust: TrustedRoots,
    supervisor: &Supervisor,
) -> HttpClient {
    let connector = Connector {
        guard: Arc::new(guard),
        secure: trust,
    };
    HttpClient::new(supervisor, TIMEOUT, move |to| connector.clone().connect(to))
}

/// Opens connections for the pool, to permitted addresses only.
#[derive(Clone)]
struct Connector {
    guard: Arc<AddressGuard>,
    secure: TrustedRoots,
}

fn permission_denied(reason: AddressRefused) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

impl Connector {
    async fn connect(self, to: Uri) -> io::Result<Either<TcpStream, ClientStream<TcpStream>>> {
        let secure = to.scheme_str() == Some("https");
        let host = to.host().unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        self.guard.check_name(host).map_err(permission_denied)?;
        let port = to.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let found = lookup_host((host, port)).await?;
        let stream = self.connect_to_any(host, found).await?;
        stream.set_nodelay(true)?;
        if !secure {
            return Ok(Either::Left(stream));
        }
        let stream = self.secure.connect(host, stream).await?;
        Ok(Either::Right(stream))
    }

    /// Connects to the first address that is permitted and reachable.
    async fn connect_to_any(
        &self,
        host: &str,
        found: impl Iterator<Item = SocketAddr>,
    ) -> io::Result<TcpStream> {
        let mut last_error = io::Error::other("the host name has no address");
        let found: Vec<SocketAddr> = found.collect();
        // Split the timeout, so that an unresponsive address leaves time for the others.
        let timeout_per_address = TIMEOUT / u32::try_from(found.len() + 1).unwrap_or(u32::MAX);
        for address in found {
            if let Err(reason) = self.guard.check(host, address.ip()) {
                last_error = permission_denied(reason);
                continue;
            }
            match tokio::time::timeout(timeout_per_address, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(last_error)
    }
}
