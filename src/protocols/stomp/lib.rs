//! The STOMP front end: versions 1.0 to 1.2 as RabbitMQ speaks them, over TCP and WebSocket.
//!
//! A connection is one channel of the client API. `frame` is the codec, and `session`, `commands` and `frontend` are the state machine.
//! None of them does I/O.

mod commands;
mod commits;
mod destination;
mod error;
mod frame;
mod frontend;
mod message;
mod session;

use std::sync::Arc;
use std::time::Duration;

use leveret_transport::{
    AcceptedUpgrade, ConnectionHandler, IncomingConnection, WebSocketOptions, run_session,
    websocket_handler,
};

pub use frame::{StompFrame, StompParser};
pub use session::{StompPeer, StompSession};

const SUBPROTOCOLS: (&[&str], bool) = (&["v12.stomp", "v11.stomp", "v10.stomp"], false);

/// The `stomp.*` settings, and those of `web_stomp.*` that concern the protocol.
#[derive(Clone, PartialEq, Eq)]
pub struct StompSettings {
    /// `default_user`
    pub default_user: String,
    /// `default_pass`
    pub default_password: String,
    /// `default_vhost`
    pub default_vhost: String,
    /// `default_topic_exchange`
    pub topic_exchange: String,
    /// `implicit_connect`
    pub implicit_connect: bool,
    /// `ssl_cert_login`
    pub certificate_login: bool,
    /// `default_nack_requeue`
    pub nack_requeues: bool,
    /// `trailing_lf`
    pub trailing_lf: bool,
    /// The `server` header of CONNECTED.
    pub server: Option<String>,
    /// `max_frame_size_unauthenticated` and `max_frame_size`.
    pub frame_bytes_max: [usize; 2],
    /// `login_timeout`
    pub login_timeout: Duration,
    /// `web_stomp.ws_frame = text`
    pub prefers_text: bool,
    /// `web_stomp.use_http_auth`
    pub uses_http_auth: bool,
}

impl std::fmt::Debug for StompSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StompSettings")
            .field("default_user", &self.default_user)
            .finish_non_exhaustive()
    }
}

impl Default for StompSettings {
    fn default() -> Self {
        Self {
            default_user: "guest".to_owned(),
            default_password: "guest".to_owned(),
            default_vhost: "/".to_owned(),
            topic_exchange: "amq.topic".to_owned(),
            implicit_connect: false,
            certificate_login: false,
            nack_requeues: true,
            trailing_lf: true,
            server: Some("RabbitMQ".to_owned()),
            frame_bytes_max: [65_536, 4 * 1024 * 1024],
            login_timeout: Duration::from_secs(10),
            prefers_text: true,
            uses_http_auth: false,
        }
    }
}

/// Returns the function that serves a listener's connections, over WebSocket if it has such options.
#[must_use]
pub fn handler(
    settings: &StompSettings,
    websocket: Option<&WebSocketOptions>,
) -> ConnectionHandler {
    let (login_timeout, settings) = (settings.login_timeout, Arc::new(settings.clone()));
    let serve = move |incoming: IncomingConnection, mut upgrade: Option<AcceptedUpgrade>| {
        let mut peer = StompPeer {
            is_web: upgrade.is_some(),
            certificate_name: incoming.certificate_name(None),
            credentials: None,
        };
        if let Some(upgrade) = &mut upgrade {
            let default = || {
                (
                    settings.default_user.clone(),
                    settings.default_password.clone(),
                )
            };
            peer.credentials = settings
                .uses_http_auth
                .then(|| upgrade.credentials.take().unwrap_or_else(default));
            upgrade.prefers_text = settings.prefers_text;
        }
        let session = StompSession::new(Arc::clone(&settings), peer);
        run_session(
            incoming,
            (session, upgrade),
            login_timeout,
            ((), |(), _, task: !| match task {}),
            |(), _| None,
        )
    };
    websocket_handler(websocket, SUBPROTOCOLS, login_timeout, serve)
}
