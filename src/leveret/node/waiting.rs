//! Responds on the ports of the HTTP API and the metrics while the node starts, with what it is waiting for.
//!
//! The node cannot check a login yet, so a response names only the step of the start. The log has the details.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use leveret_control::peer::{PeerHub, StartupStage};
use leveret_core::ListenerKind;
use leveret_net::tls::{self, TlsServer};

const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// The pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
const RETRY_AFTER_SECONDS: u32 = 3;

/// A listener of a node that is starting.
pub struct WaitingListener {
    pub socket: TcpListener,
    pub tls: Option<Arc<TlsServer>>,
    pub kind: ListenerKind,
}

/// Responds to all requests until it is dropped.
pub async fn respond(listeners: Vec<WaitingListener>, hub: Arc<PeerHub>) {
    futures_util::future::join_all(listeners.iter().map(|listener| listener.run(&hub))).await;
}

impl WaitingListener {
    async fn run(&self, hub: &PeerHub) {
        let accepted =
            futures_util::stream::poll_fn(|context| self.socket.poll_accept(context).map(Some));
        let serve = async |accepted: io::Result<(TcpStream, _)>| match accepted {
            Ok((stream, _)) => {
                drop(tokio::time::timeout(CONNECTION_TIMEOUT, self.serve(stream, hub)).await)
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        };
        accepted.for_each_concurrent(CONNECTIONS_MAX, serve).await;
    }

    async fn serve(&self, stream: TcpStream, hub: &PeerHub) -> io::Result<()> {
        let stage = *hub.startup_stage.lock();
        match &self.tls {
            Some(server) => {
                exchange(
                    tls::accept(server.current(), stream).await?,
                    self.kind,
                    stage,
                )
                .await
            }
            None => exchange(stream, self.kind, stage).await,
        }
    }
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    kind: ListenerKind,
    stage: StartupStage,
) -> io::Result<()> {
    let mut request = Vec::with_capacity(REQUEST_BYTES_MAX);
    while !request.windows(4).any(|end| end == b"\r\n\r\n") && request.len() < REQUEST_BYTES_MAX {
        if stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
    stream
        .write_all(response(&String::from_utf8_lossy(&request), kind, stage).as_bytes())
        .await?;
    stream.shutdown().await?;
    // Closing with an unread body would reset the connection before the client has the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink())
        .await
        .map(drop)
}

fn response(request: &str, kind: ListenerKind, stage: StartupStage) -> String {
    let ((name, awaited), unavailable) = (stage.describe(), "503 Service Unavailable");
    let reason = format!("The node is starting and is waiting for {awaited}");
    let (status, content_type, body) = if matches!(kind, ListenerKind::Metrics) {
        let family = "leveret_node_starting";
        let head = format!(
            "# TYPE {family} gauge\n# HELP {family} Present while the node starts, with what it is waiting for\n"
        );
        (
            "200 OK",
            "text/plain; version=0.0.4",
            format!("{head}{family}{{waiting_for=\"{name}\"}} 1\n"),
        )
    } else if request.contains("text/html") {
        let head = format!(
            "<!doctype html><html lang=en><meta http-equiv=refresh content={RETRY_AFTER_SECONDS}><title>Leveret</title>"
        );
        (
            unavailable,
            "text/html; charset=utf-8",
            format!("{head}<p>{reason}. Its log has the details.</p></html>"),
        )
    } else {
        let body =
            json!({"status": "failed", "error": "booting", "reason": reason, "waiting_for": name});
        (unavailable, "application/json", body.to_string())
    };
    let (length, body) = (
        body.len(),
        if request.starts_with("HEAD ") {
            ""
        } else {
            &body
        },
    );
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\nretry-after: {RETRY_AFTER_SECONDS}\r\n\
         cache-control: no-store\r\nconnection: close\r\n\r\n{body}"
    )
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_client_learns_in_its_own_format_what_the_node_waits_for() {
        for (request, kind, status, text) in [
            (
                "GET /metrics HTTP/1.1",
                ListenerKind::Metrics,
                "200",
                "leveret_node_starting{waiting_for=\"quorum\"} 1\n",
            ),
            (
                "GET / HTTP/1.1\r\naccept: text/html",
                ListenerKind::Management,
                "503",
                "<p>The node is starting and is waiting for a quorum",
            ),
            (
                "GET /api/overview HTTP/1.1",
                ListenerKind::Management,
                "503",
                "\"waiting_for\":\"quorum\"",
            ),
        ] {
            let response = response(request, kind, StartupStage::Quorum);
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(text),
                "{response}"
            );
        }
    }
}
