//! Opens the TCP connections between nodes, and sets their options.

use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower_service::Service;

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

/// Opens TCP connections to other nodes.
pub(super) struct TcpConnector(HttpConnector);

impl TcpConnector {
    pub(super) fn new(connect_timeout: Duration) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(connect_timeout));
        Self(tcp)
    }
}

impl Service<Uri> for TcpConnector {
    type Response = TokioIo<TcpStream>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let connecting = self.0.call(to);
        Box::pin(async move {
            let stream = connecting.await?;
            limit_unsent_bytes(stream.inner());
            Ok(stream)
        })
    }
}
