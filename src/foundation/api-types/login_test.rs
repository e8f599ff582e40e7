//! The request and the response of `POST /api/leveret/test-login`.

use serde::{Deserialize, Serialize};

/// A login to test, and the objects whose permissions to check.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LoginTest {
    /// The user name. A token needs none.
    pub user: String,
    /// The password or token. Without one, the user is treated as named by a client certificate.
    pub password: Option<String>,
    /// Whether to use the backends of the management API.
    pub management: bool,
    /// The vhost to check, instead of all.
    pub vhost: Option<String>,
    /// A queue to check.
    pub queue: Option<String>,
    /// An exchange to check.
    pub exchange: Option<String>,
    /// A routing key to check on that exchange.
    pub routing_key: Option<String>,
}

/// The result of a [`LoginTest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LoginTestReport {
    /// The backends that were asked, in order.
    pub backends: Vec<TestedBackend>,
    /// The user, if the login was accepted.
    pub user: Option<TestedUser>,
}

/// One backend's verdict.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TestedBackend {
    /// Its name in `auth_backends`.
    pub backend: String,
    /// `authn` or `authz`, if it has only that role.
    pub step: Option<String>,
    /// `accepted`, `refused` or `failed`.
    pub result: String,
    /// The reason, unless it accepted.
    pub reason: Option<String>,
}

/// The user of an accepted login.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TestedUser {
    /// The name under which the broker knows the user.
    pub name: String,
    /// The user's tags.
    pub tags: Vec<String>,
    /// The expiry of the token, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// The user's patterns or scopes, as text.
    pub grants: Vec<String>,
    /// The permissions that were checked.
    pub checks: Vec<TestedPermission>,
}

/// The result of one permission check.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TestedPermission {
    /// The vhost.
    pub vhost: String,
    /// `vhost`, or a description such as `queue 'orders'`.
    pub object: String,
    /// `access`, `configure`, `write` or `read`.
    pub permission: String,
    /// Whether the user has it.
    pub allowed: bool,
}
