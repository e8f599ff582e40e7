//! Authentication for the management API: HTTP Basic credentials, bearer tokens, and the meaning of user tags. Passwords and headers are
//! never logged.

use std::net::SocketAddr;

use axum::http::{HeaderMap, StatusCode, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::session;
use crate::api::Api;
use leveret_client::Credentials;
use leveret_core::{Broker, Client, LoginError, LoginRequest, LoginTransport, Principal};

/// The origin of a user name. Equal names of different origins are different users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UserOrigin {
    /// A user in the topology.
    Internal,
    /// A user of another authentication backend.
    External,
    /// The broker itself, whose connections show the user `none`.
    Broker,
}

impl UserOrigin {
    /// Returns the origin of a connection's user.
    pub fn of(client: &Client) -> Self {
        Self::new(client.internal, client.has_internal_user)
    }

    fn new(is_broker: bool, is_internal: bool) -> Self {
        match (is_broker, is_internal) {
            (true, _) => Self::Broker,
            (false, true) => Self::Internal,
            (false, false) => Self::External,
        }
    }
}

/// The authenticated user or operator behind a request.
#[derive(Clone, Debug, Default)]
pub struct ApiUser {
    /// User name.
    pub name: String,
    /// Tags.
    pub tags: Vec<String>,
    /// Whether this is the node's operator on the control socket, who is not a user and bypasses all permissions.
    pub operator: bool,
    /// The identity for permission checks.
    pub principal: Principal,
}

impl ApiUser {
    /// Returns the node's operator, under the name that RabbitMQ's command-line tools use.
    pub fn operator() -> Self {
        Self {
            name: "rmq-cli".to_owned(),
            tags: vec!["administrator".to_owned()],
            operator: true,
            principal: Principal::operator(),
        }
    }

    fn has_any_tag(&self, tags: &[&str]) -> bool {
        self.tags.iter().any(|tag| tags.contains(&&**tag))
    }

    /// Returns whether this is the topology's user `name`. A user of another backend may have the same name.
    pub fn is_internal_user(&self, name: &str) -> bool {
        self.principal.is_internal() && self.name == name
    }

    /// Returns the origin of the user's name.
    pub fn origin(&self) -> UserOrigin {
        UserOrigin::new(self.operator, self.principal.is_internal())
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

/// Returns what follows this scheme in the `Authorization` header.
fn authorization<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (given, rest) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    given.eq_ignore_ascii_case(scheme).then(|| rest.trim())
}

/// Returns the user name and password in the `Authorization` header.
pub fn basic_login(headers: &HeaderMap) -> Option<(String, String)> {
    let text = String::from_utf8(STANDARD.decode(authorization(headers, "basic")?).ok()?).ok()?;
    text.split_once(':')
        .map(|(user, password)| (user.to_owned(), password.to_owned()))
}

/// Returns the password or token in the `Authorization` header.
///
/// # Errors
/// 401 if there are none, and 400 if they are malformed.
fn credentials(headers: &HeaderMap, allows_basic: bool) -> Result<Credentials, ApiError> {
    if let Some(token) = authorization(headers, "bearer") {
        return Ok(Credentials::Token(token.to_owned().into()));
    }
    if authorization(headers, "basic").is_none() || !allows_basic {
        let mut error = not_authorized();
        error.challenge = allows_basic;
        return Err(error);
    }
    let (user, password) =
        basic_login(headers).ok_or_else(|| ApiError::bad_request("malformed credentials"))?;
    Ok(Credentials::Password {
        user,
        password: password.into(),
    })
}

fn not_authorized() -> ApiError {
    ApiError::new(StatusCode::UNAUTHORIZED, "not_authorized", "Not_Authorized")
}

/// Like [`authenticate`], for a request to the API, which may belong to a [session].
///
/// # Errors
/// The same, and 401 if the session has timed out.
pub async fn authenticate_for(
    api: &Api,
    headers: &HeaderMap,
    peer: SocketAddr,
) -> Result<ApiUser, ApiError> {
    let allows_basic = !api.options.front.without_basic;
    let token =
        authorization(headers, "bearer").and_then(|token| token.strip_prefix(session::PREFIX));
    let credentials = match token.filter(|_| allows_basic) {
        Some(token) => session::credentials(api, token).ok_or_else(not_authorized)?,
        None => credentials(headers, allows_basic)?,
    };
    login(&api.node, credentials, peer).await
}

/// Authenticates a request. The user must have one of the management tags.
///
/// # Errors
/// 401 if authentication fails, 400 for malformed credentials, and 429 for a throttled user.
pub async fn authenticate(
    node: &Broker,
    headers: &HeaderMap,
    peer: SocketAddr,
) -> Result<ApiUser, ApiError> {
    login(node, credentials(headers, true)?, peer).await
}

/// Authenticates a password or token. The user must have one of the management tags.
///
/// # Errors
/// The same as [`authenticate`].
pub async fn login(
    node: &Broker,
    credentials: Credentials,
    peer: SocketAddr,
) -> Result<ApiUser, ApiError> {
    let request = LoginRequest {
        transport: LoginTransport::Request,
        mechanism: "HTTP",
        credentials,
        peer,
        tls: None,
        vhost: None,
        client_id: None,
    };
    let principal = node.login(request).await.map_err(|error| match error {
        LoginError::Throttled => ApiError::new(
            StatusCode::TOO_MANY_REQUESTS,
            "too_many_requests",
            error.to_string(),
        ),
        LoginError::LoopbackOnly => ApiError::not_authorised("User can only log in via localhost"),
        _ => not_authorized(),
    })?;
    let user = ApiUser {
        name: principal.name().to_owned(),
        tags: principal.tags().to_vec(),
        operator: false,
        principal,
    };
    if user.is_management() {
        Ok(user)
    } else {
        Err(ApiError::not_authorised("Not management user"))
    }
}
