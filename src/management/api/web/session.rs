//! The sessions of the web UI, if `management.login_session_timeout` is set.
//!
//! A session's token holds the user's name and password and the time of the login, encrypted so that every node of the cluster can read it.
//! Each request logs in with that password, so a changed password or a deleted user ends the session.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::api::Api;
use leveret_base::{Clock, Timestamp, WallClock};
use leveret_client::Credentials;

/// Tells the token of a session from that of an identity provider.
pub const PREFIX: &str = "leveret-session.";

/// Returns the token of a new session, if sessions have a timeout.
pub fn begin(api: &Api, user: &str, password: &str) -> Option<String> {
    api.options.front.session_minutes?;
    let content = serde_json::json!([WallClock.now().0, user, password]).to_string();
    let sealed = api
        .node
        .cluster
        .secrets()
        .peer_security()
        .sessions
        .seal(PREFIX, &content)?;
    Some([PREFIX, &URL_SAFE_NO_PAD.encode(sealed)].concat())
}

/// Returns the credentials of a session that has not timed out. `token` lacks the [`PREFIX`].
pub fn credentials(api: &Api, token: &str) -> Option<Credentials> {
    let sealed = URL_SAFE_NO_PAD.decode(token).ok()?;
    let content = api
        .node
        .cluster
        .secrets()
        .peer_security()
        .sessions
        .open(PREFIX, &sealed)?
        .secret;
    let (began, user, password): (u64, String, String) = serde_json::from_str(&content).ok()?;
    let is_valid = WallClock.now().since(Timestamp(began)).0
        < u64::from(api.options.front.session_minutes?) * 60_000;
    is_valid.then(|| Credentials::Password {
        user,
        password: password.into(),
    })
}
