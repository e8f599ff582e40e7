//! The interface of a backend, and the internal backend.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use leveret_base::Timestamp;
use leveret_core::ClaimedIdentity;
use leveret_topology::{Authorizer, Permission};

/// The reason why a backend did not accept a login or decide a query. The text is for the operator, and has no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BackendRefusal {
    /// The backend works, and says no.
    #[error("refused: {0}")]
    Denied(String),
    /// A token has a valid signature, but has expired.
    #[error("refused: {0}")]
    Expired(String),
    /// The backend is unreachable, too slow or misconfigured.
    #[error("failed: {0}")]
    Failed(String),
}

impl BackendRefusal {
    pub fn denied(reason: impl Into<String>) -> Self {
        Self::Denied(reason.into())
    }

    pub fn into_reason(self) -> String {
        let (Self::Denied(reason) | Self::Expired(reason) | Self::Failed(reason)) = self;
        reason
    }

    pub fn failed(reason: impl ToString) -> Self {
        Self::Failed(reason.to_string())
    }

    pub fn timed_out(limit: Duration) -> Self {
        Self::Failed(format!("no response within {} ms", limit.as_millis()))
    }
}

pub(crate) type BackendResult<T> = Result<T, BackendRefusal>;

/// A user whom a backend has accepted.
#[derive(Clone)]
pub(crate) struct AcceptedUser {
    pub name: String,
    pub tags: Vec<String>,
    /// Set for a token: its expiry by the wall clock, if it has one.
    pub token: Option<Option<Timestamp>>,
    pub permissions: PermissionSource,
}

/// The source of a user's permissions.
#[derive(Clone)]
pub(crate) enum PermissionSource {
    /// The topology.
    Internal,
    /// Rules that the login provided.
    Local(Arc<dyn Authorizer>),
    /// A server that is asked about each resource.
    Remote(Arc<dyn RemotePermissions>),
}

/// A question about one user's permissions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AccessQuery {
    pub vhost: String,
    /// `None` asks for access to the vhost.
    pub resource: Option<ResourceQuery>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ResourceQuery {
    /// `exchange`, `queue` or `topic`.
    pub kind: &'static str,
    pub name: String,
    pub permission: Permission,
    /// Set for a topic.
    pub routing_key: Option<String>,
}

/// A server's answer to an [`AccessQuery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AccessDecision {
    pub is_allowed: bool,
    /// The end of its cache entry, if it has one.
    pub cached_until: Option<Instant>,
}

impl From<bool> for AccessDecision {
    fn from(is_allowed: bool) -> Self {
        Self {
            is_allowed,
            cached_until: None,
        }
    }
}

/// One user's permissions at a server.
pub(crate) trait RemotePermissions: Send + Sync {
    fn decide<'a>(&'a self, query: &'a AccessQuery)
    -> BoxFuture<'a, BackendResult<AccessDecision>>;
}

/// Whether a backend is asked to check the credentials, or only for the permissions of a user whom another backend has authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum LoginStep {
    Authenticate,
    Authorize,
}

/// A backend other than the internal one.
pub(crate) trait Backend: Send + Sync {
    fn log_in(
        self: Arc<Self>,
        claim: &ClaimedIdentity,
        step: LoginStep,
    ) -> BoxFuture<'_, BackendResult<AcceptedUser>>;
}
