//! The end of a connection: its line in the log, the release of its resources, and the close of its socket.

use std::time::Duration;

use tokio::time::timeout;

use leveret_core::Endpoints;
use leveret_net::wire::Wire;
use leveret_runtime::BoxedTask;

use super::SessionConnection;
use crate::{ProtocolSession, SocketEnd};

/// The time for a client to close its socket after [`SocketEnd::ShutDown`].
const LINGER_TIMEOUT: Duration = Duration::from_secs(3);
const LAST_TASK_DELAY_MAX: Duration = Duration::from_millis(200);

impl<S: ProtocolSession, C: Send + 'static> SessionConnection<S, C> {
    pub(super) fn log_close(&mut self) {
        let Endpoints { peer, local } = self.client.endpoints();
        let user = self.client.user().to_string();
        if user.is_empty() && self.session().io().closed.is_none() {
            return tracing::debug!(%peer, "client left before it logged in");
        }
        let vhost = self.client.vhost();
        let endpoints = format!("{peer} -> {local}, vhost: '{vhost}', user: '{user}'");
        self.session().log_close(endpoints);
    }

    pub(super) fn close(mut self, wire: Option<Wire>, last_task: Option<BoxedTask>) -> BoxedTask {
        let end = self.session().io().socket_end;
        let end = if self.is_unwritable {
            SocketEnd::Close
        } else {
            end
        };
        let client = self.client;
        let stopped = client.broker().supervisor.stopped();
        let close_socket = async move {
            tokio::select! {
                biased;
                () = close_socket(wire, end) => {}
                () = stopped => {}
            }
        };
        // The last task may announce the client's end, which should follow its last messages. An unavailable queue must not delay it long.
        let release = async {
            let mut closing = std::pin::pin!(client.close());
            let is_closed = timeout(LAST_TASK_DELAY_MAX, &mut closing).await.is_ok();
            let finish = async {
                if !is_closed {
                    closing.await;
                }
            };
            tokio::join!(biased; last_task.unwrap_or_else(|| Box::pin(async {})), finish);
        };
        Box::pin(async {
            tokio::join!(biased; release, close_socket);
        })
    }
}

async fn close_socket(wire: Option<Wire>, end: SocketEnd) {
    let Some(wire) = wire else { return };
    match end {
        SocketEnd::ShutDown => _ = timeout(LINGER_TIMEOUT, wire.shut_down_and_linger()).await,
        SocketEnd::Linger(limit) => {
            _ = timeout(Duration::from_millis(limit.0), wire.linger()).await
        }
        SocketEnd::Close => wire.close(),
        SocketEnd::Reset => wire.reset(),
    }
}

/// Logs the end of a session in the way that most protocols share.
pub(crate) fn log_session_close<S: ProtocolSession>(session: &mut S, mut endpoints: String) {
    let (name, client_id) = (S::NAME, session.client_id());
    if !client_id.is_empty() {
        endpoints += &format!(", client ID: '{:.100}'", printable(client_id));
    }
    match session
        .io()
        .closed
        .as_ref()
        .map(|(reason, _)| reason.as_str())
    {
        Some("") => tracing::info!("closing {name} connection ({endpoints})"),
        Some(reason) => tracing::warn!(
            "closing {name} connection ({endpoints}): {}",
            printable(reason)
        ),
        None => tracing::warn!(
            "closing {name} connection ({endpoints}): client unexpectedly closed TCP connection"
        ),
    }
}

/// Escapes control characters, so that a client's text stays on one line of the log.
pub(super) fn printable(text: &str) -> String {
    text.chars()
        .map(|one| {
            if one.is_control() {
                one.escape_debug().to_string()
            } else {
                one.to_string()
            }
        })
        .collect()
}
