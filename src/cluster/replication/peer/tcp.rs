//! Opens the TCP connections between nodes, and sets their options.

use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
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

pub(super) async fn connect(
    to: Uri,
) -> Result<TcpStream, Box<dyn std::error::Error + Send + Sync>> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    std::future::poll_fn(|context| connector.poll_ready(context)).await?;
    let stream = connector.call(to).await?.into_inner();
    limit_unsent_bytes(&stream);
    Ok(stream)
}
