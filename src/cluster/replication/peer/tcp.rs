//! Opens the TCP connections between nodes, and sets their options.

use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{MapErr, TryFutureExt};
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::{GaiAddrs, GaiFuture, GaiResolver, Name};
use tokio::net::TcpStream;
use tower_service::Service;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits the bytes that wait in the kernel to one HTTP/2 frame. A ping would otherwise time out behind megabytes on a slow link.
#[cfg(target_os = "linux")]
pub(super) fn limit_unsent_bytes(stream: &TcpStream) {
    let socket = socket2::SockRef::from(stream);
    if let Err(error) = socket.set_tcp_notsent_lowat(super::links::HTTP_FRAME_BYTES) {
        tracing::debug!(%error, "cannot limit the unsent bytes of a connection");
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn limit_unsent_bytes(_stream: &TcpStream) {}

/// A peer's host name does not resolve.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UnknownHost(std::io::Error);

/// The system's resolver, with an error that callers can recognise.
#[derive(Clone)]
struct Resolver;

impl Service<Name> for Resolver {
    type Response = GaiAddrs;
    type Error = UnknownHost;
    type Future = MapErr<GaiFuture, fn(std::io::Error) -> UnknownHost>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), UnknownHost>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        GaiResolver::new().call(name).map_err(UnknownHost)
    }
}

pub(super) async fn connect(
    to: Uri,
) -> Result<TcpStream, Box<dyn std::error::Error + Send + Sync>> {
    let mut connector = HttpConnector::new_with_resolver(Resolver);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    std::future::poll_fn(|context| connector.poll_ready(context)).await?;
    let stream = connector.call(to).await?.into_inner();
    limit_unsent_bytes(&stream);
    Ok(stream)
}
