//! Authentication for the management API: HTTP Basic against the topology's users, user tags, and a login throttle.
//!
//! A source address with too many failed logins is refused before its password is checked. Passwords and headers are never logged.

use std::net::IpAddr;

use axum::http::{HeaderMap, StatusCode, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::error::ApiError;
use leveret_base::{Clock, SystemClock};
use leveret_core::{Broker, LoginFailures};

/// The number of recent failed logins at which a source address is refused.
const FAILED_LOGINS_MAX: u32 = 30;

/// The authenticated user or operator behind a request.
#[derive(Clone, Debug, Default)]
pub struct Principal {
    /// User name.
    pub name: String,
    /// Tags.
    pub tags: Vec<String>,
    /// Whether this is the node's operator on the control socket, who is not a user and bypasses all permissions.
    pub operator: bool,
}

impl Principal {
    /// Returns the node's operator, under the name that RabbitMQ's command-line tools use.
    pub fn operator() -> Self {
        Self {
            name: "rmq-cli".to_owned(),
            tags: vec!["administrator".to_owned()],
            operator: true,
        }
    }

    fn has_any_tag(&self, tags: &[&str]) -> bool {
        self.tags.iter().any(|tag| tags.contains(&&**tag))
    }

    /// Returns whether the user may change everything.
    pub fn is_administrator(&self) -> bool {
        self.has_any_tag(&["administrator"])
    }

    /// Returns whether the user may see everything.
    pub fn is_monitor(&self) -> bool {
        self.has_any_tag(&["administrator", "monitoring"])
    }

    /// Returns whether the user may change policies.
    pub fn is_policymaker(&self) -> bool {
        self.has_any_tag(&["administrator", "policymaker"])
    }

    fn is_management(&self) -> bool {
        self.has_any_tag(&["administrator", "monitoring", "policymaker", "management"])
    }
}

/// Returns the user name and password from a Basic `Authorization` header.
///
/// # Errors
/// 401 if there are none, and 400 if they are malformed.
fn credentials(headers: &HeaderMap) -> Result<(String, String), ApiError> {
    let mut error = ApiError::new(StatusCode::UNAUTHORIZED, "not_authorized", "Not_Authorized");
    let header = headers.get(header::AUTHORIZATION);
    let header = header.and_then(|value| value.to_str().ok());
    let (scheme, rest) = header
        .unwrap_or_default()
        .split_once(' ')
        .unwrap_or_default();
    if !scheme.eq_ignore_ascii_case("basic") {
        error.challenge = !scheme.eq_ignore_ascii_case("bearer");
        return Err(error);
    }
    let text = STANDARD.decode(rest.trim()).ok();
    let text = text.and_then(|bytes| String::from_utf8(bytes).ok());
    match text.as_deref().and_then(|text| text.split_once(':')) {
        Some((user, password)) => Ok((user.to_owned(), password.to_owned())),
        None => Err(ApiError::bad_request("malformed credentials")),
    }
}

/// Authenticates a request. The user must have one of the management tags.
///
/// # Errors
/// 401 if authentication fails, 400 for malformed credentials, and 429 for a throttled source address.
pub fn principal(
    node: &Broker,
    throttle: &LoginFailures,
    headers: &HeaderMap,
    peer: IpAddr,
) -> Result<Principal, ApiError> {
    let (user, password) = credentials(headers)?;
    login(node, throttle, (user, &password), peer)
}

/// Authenticates a user name and password. The user must have one of the management tags.
///
/// # Errors
/// The same as [`principal`].
pub fn login(
    node: &Broker,
    throttle: &LoginFailures,
    (user, password): (String, &str),
    peer: IpAddr,
) -> Result<Principal, ApiError> {
    let now = SystemClock.now();
    if throttle.count(peer, now) >= FAILED_LOGINS_MAX {
        let reason = "too many failed login attempts";
        let status = StatusCode::TOO_MANY_REQUESTS;
        return Err(ApiError::new(status, "too_many_requests", reason));
    }
    node.stats.http_auth_attempts.inc();
    let tags = node.cluster.topology.read(|topology| {
        let user = topology.authenticate(&user, password)?;
        Some(user.tags.clone())
    });
    let Some(tags) = tags else {
        throttle.record_failure(peer, now);
        node.stats.http_auth_attempts_failed.inc();
        tracing::warn!(%peer, user, "HTTP login refused");
        let status = StatusCode::UNAUTHORIZED;
        return Err(ApiError::new(status, "not_authorized", "Not_Authorized"));
    };
    node.stats.http_auth_attempts_succeeded.inc();
    if !peer.to_canonical().is_loopback() && node.access.load().loopback_users.contains(&user) {
        return Err(ApiError::not_authorised(
            "User can only log in via localhost",
        ));
    }
    let principal = Principal {
        name: user,
        tags,
        operator: false,
    };
    match principal.is_management() {
        true => Ok(principal),
        false => Err(ApiError::not_authorised("Not management user")),
    }
}
