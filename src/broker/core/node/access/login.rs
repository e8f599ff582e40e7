//! Authentication for every protocol: the chain of authenticators, the login throttle and the loopback rule. Secrets are never logged.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use leveret_base::{BrokerError, Clock, ErrorCode, SystemClock};
use leveret_client::Credentials;
use leveret_control::LeaseStatus;
use leveret_net::wire::TlsView;
use leveret_topology::{Principal, UnverifiedLogin};

use crate::node::Broker;

/// Above this many recent failures from one address, a connection's failed login is answered only after [`THROTTLE_DELAY`].
const UNTHROTTLED_FAILURES: u32 = 10;

const THROTTLE_DELAY: Duration = Duration::from_secs(3);

/// At this many recent failures of one user at one address, its requests are refused before their password is checked.
const FAILED_REQUESTS_MAX: u32 = 30;

/// The same for all users at one address. The guesses for a single user cannot reach it.
const FAILED_REQUESTS_PER_ADDRESS_MAX: u32 = 3 * FAILED_REQUESTS_MAX;

/// The length to which a client-supplied user name is cut in the log.
const LOGGED_NAME_CHARS: usize = 64;

/// How often a client logs in, which decides how password guessing is slowed down and which metrics count the login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginTransport {
    /// Once for each connection.
    Connection,
    /// With every HTTP request.
    Request,
}

/// A client's attempt to log in.
#[derive(Debug)]
pub struct LoginRequest<'a> {
    /// The kind of protocol.
    pub transport: LoginTransport,
    /// The name of the mechanism, for the log.
    pub mechanism: &'a str,
    /// The credentials that the client presented.
    pub credentials: Credentials,
    /// The client's address.
    pub peer: SocketAddr,
    /// The connection's TLS session, if any.
    pub tls: Option<&'a TlsView>,
    /// The vhost, if the protocol names it together with the credentials.
    pub vhost: Option<&'a str>,
    /// The client ID of an MQTT client.
    pub client_id: Option<&'a str>,
}

/// The reason that a login failed. It is meant for the log, because it could help an attacker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// No authenticator accepted the credentials.
    #[error("invalid credentials")]
    InvalidCredentials,
    /// No authenticator accepted the bearer token.
    #[error("invalid token")]
    InvalidToken,
    /// The token has a valid signature, but has expired. This is no guess, so the throttle does not count it.
    #[error("the token has expired")]
    ExpiredToken,
    /// A backend that might have accepted the credentials gave no verdict.
    #[error("an authentication backend failed to check the credentials")]
    BackendFailed,
    /// The user is listed in `loopback_users`.
    #[error("user can only connect via localhost")]
    LoopbackOnly,
    /// The user has failed too often at this address.
    #[error("too many failed login attempts")]
    Throttled,
    /// The mechanism needs a client certificate.
    #[error("the client did not present a certificate")]
    NoCertificate,
    /// The client's certificate does not name a user.
    #[error("the certificate has no name of the configured kind")]
    NoCertificateName,
    /// `anonymous_login_user` is not set.
    #[error("there is no anonymous user")]
    NoAnonymousUser,
}

/// The identity that a client claims.
#[derive(Clone)]
pub struct ClaimedIdentity {
    /// The user name.
    pub user: String,
    /// `None` if a verified client certificate names the user.
    pub password: Option<String>,
    /// Whether the password is known to be a token, which no other kind of backend may see.
    pub is_token: bool,
    /// The kind of protocol.
    pub transport: LoginTransport,
    /// The client's address.
    pub peer: IpAddr,
    /// See [`LoginRequest::vhost`].
    pub vhost: Option<String>,
    /// See [`LoginRequest::client_id`].
    pub client_id: Option<String>,
}

impl ClaimedIdentity {
    /// Creates the claim of a connection from localhost.
    #[must_use]
    pub fn local(user: String, password: Option<String>) -> Self {
        let (transport, peer) = (
            LoginTransport::Connection,
            std::net::Ipv4Addr::LOCALHOST.into(),
        );
        Self {
            user,
            password,
            is_token: false,
            transport,
            peer,
            vhost: None,
            client_id: None,
        }
    }
}

/// An authentication backend.
pub trait Authenticator: Send + Sync {
    /// Returns the user if this backend accepts the claim. After an error, the next backend is asked.
    fn authenticate<'a>(
        &'a self,
        broker: &'a Broker,
        claim: &'a ClaimedIdentity,
    ) -> BoxFuture<'a, Result<Principal, LoginError>>;

    /// Returns whether it admits the topology's users only from localhost.
    fn has_only_local_internal_users(&self) -> bool {
        false
    }
}

/// Authenticates the users that are stored in the topology.
pub struct InternalAuthenticator;

impl Authenticator for InternalAuthenticator {
    fn authenticate<'a>(
        &'a self,
        broker: &'a Broker,
        claim: &'a ClaimedIdentity,
    ) -> BoxFuture<'a, Result<Principal, LoginError>> {
        let principal = broker.cluster.topology().read(|topology| {
            let user = match &claim.password {
                _ if claim.is_token => None,
                Some(password) => topology.user_table().authenticate(&claim.user, password),
                None => topology.user_table().user(&claim.user),
            };
            user.map(|user| Principal::internal(&user.name, user.tags.clone()))
        });
        Box::pin(std::future::ready(
            principal.ok_or(LoginError::InvalidCredentials),
        ))
    }
}

impl Broker {
    /// Replaces the chain of authenticators for later logins. A new broker has only [`InternalAuthenticator`].
    pub fn set_authenticators(&self, chain: Vec<Box<dyn Authenticator>>) {
        self.authenticators.store(Arc::new(chain));
    }

    /// Asks each authenticator in turn, and returns the first user that one accepts. Unlike [`Self::login`], this applies no limits and
    /// records nothing.
    ///
    /// # Errors
    /// The most specific reason that an authenticator has given.
    pub async fn authenticate(&self, claim: &ClaimedIdentity) -> Result<Principal, LoginError> {
        let mut reason = if claim.is_token {
            LoginError::InvalidToken
        } else {
            LoginError::InvalidCredentials
        };
        for authenticator in self.authenticators.load_full().iter() {
            match authenticator.authenticate(self, claim).await {
                Ok(principal) => return Ok(principal),
                Err(LoginError::InvalidCredentials) => {}
                Err(specific) => reason = specific,
            }
        }
        Err(reason)
    }

    /// Logs a client in. A failure is counted and logged. Successful logins on connections are never delayed.
    ///
    /// # Errors
    /// [`LoginError`].
    pub async fn login(&self, request: LoginRequest<'_>) -> Result<Principal, LoginError> {
        let LoginRequest {
            transport,
            mechanism,
            peer,
            ..
        } = request;
        let failures = &self.login_failures[transport as usize];
        let claim = self.claimed_identity(&request);
        let (name, password) = claim
            .as_ref()
            .map_or(("", None), |claim| (&claim.user, claim.password.as_deref()));
        let scopes = failures.scopes(peer.ip(), name, password.unwrap_or_default());
        if transport == LoginTransport::Request {
            let recent = failures.counts(scopes, SystemClock.now());
            // Tokens have no name, and cannot be guessed.
            let is_guessing = !name.is_empty()
                && (recent.user >= FAILED_REQUESTS_MAX
                    || recent.address >= FAILED_REQUESTS_PER_ADDRESS_MAX);
            if is_guessing || recent.password >= FAILED_REQUESTS_MAX {
                return Err(LoginError::Throttled);
            }
        }
        self.cluster.topology_lease().await_renewal().await;
        let result = match &claim {
            Ok(claim) => self.authenticate_from(claim).await,
            Err(error) => Err(*error),
        };
        if request.client_id.is_some() {
            let counts = [true, result.is_ok(), result.is_err()];
            for (family, is_counted) in self.stats.mqtt_auth_attempts.iter().zip(counts) {
                family
                    .with_label_values(&["mqtt"])
                    .inc_by(is_counted.into());
            }
        } else {
            self.count_login(transport, result.is_ok());
        }
        let user = || -> String {
            claim
                .iter()
                .flat_map(|claim| claim.user.chars())
                .take(LOGGED_NAME_CHARS)
                .collect()
        };
        if transport == LoginTransport::Connection || result.is_err() {
            let name = result
                .as_ref()
                .map_or_else(|_| user(), |principal| principal.name().to_owned());
            self.emit_login(
                &name,
                mechanism,
                (peer, request.tls.is_some()),
                result.as_ref().err().copied(),
            );
        }
        if let Err(reason) = &result {
            let user = user();
            tracing::warn!(%peer, "{mechanism} login refused: user '{user}' - {reason}");
            // A backend's failure counts too. Otherwise the passwords of the other backends could be guessed freely during its outage.
            if *reason != LoginError::ExpiredToken {
                failures.record_failure(scopes, SystemClock.now());
            }
            let recent = failures.counts(scopes, SystemClock.now());
            if transport == LoginTransport::Connection
                && recent.address.max(recent.password) > UNTHROTTLED_FAILURES
            {
                drop(tokio::time::timeout(THROTTLE_DELAY, self.supervisor.stopping()).await);
            }
        }
        result
    }

    /// Checks a connection's new secret, and returns the user to pass to [`crate::ClientHandle::reauthorize`]. A token must be replaced by
    /// a valid token for the same user. Other users keep their login, whatever the secret is.
    ///
    /// # Errors
    /// `NotAllowed` if the token is refused.
    pub async fn renew_login(
        &self,
        user: Principal,
        secret: &[u8],
        peer: SocketAddr,
    ) -> Result<Principal, BrokerError> {
        if !user.has_token() {
            return Ok(user);
        }
        let claim = ClaimedIdentity::local(
            user.name().to_owned(),
            Some(String::from_utf8_lossy(secret).into_owned()),
        );
        let claim = ClaimedIdentity {
            is_token: true,
            peer: peer.ip().to_canonical(),
            ..claim
        };
        let reason = match self.authenticate(&claim).await {
            Ok(renewed) if renewed.name() == user.name() => return Ok(renewed),
            Ok(_) => "it is for another user",
            Err(_) => "no backend accepted it",
        };
        tracing::warn!(%peer, "the new token of user '{user}' was refused: {reason}");
        Err(BrokerError::new(
            ErrorCode::NotAllowed,
            "New secret was refused by one of the backends",
        ))
    }

    /// Records the login of a request that is signed with an access key. Its front end checks the signature, whose format belongs to the
    /// protocol. The request then acts as [`Self::access_key_user`].
    pub fn record_signed_login(&self, peer: &dyn std::fmt::Display, succeeded: bool) {
        self.count_login(LoginTransport::Request, succeeded);
        if !succeeded {
            tracing::warn!(%peer, "refused an SQS, SNS or CMQ request: unknown access key, invalid signature, or a user of localhost only");
        }
    }

    /// Returns whether the user of an access key may not log in from this address.
    #[must_use]
    pub fn refuses_remote_key(&self, user: &str, peer: SocketAddr) -> bool {
        !peer.ip().to_canonical().is_loopback()
            && (self
                .access
                .load()
                .loopback_users
                .iter()
                .any(|name| name == user)
                || self
                    .authenticators
                    .load()
                    .iter()
                    .any(|one| one.has_only_local_internal_users()))
    }

    /// Returns the user that owns an access key. Only the topology's users can own keys.
    #[must_use]
    pub fn access_key_user(&self, name: &str) -> Principal {
        let topology = self.cluster.topology();
        let tags = topology.read(|topology| Some(topology.user_table().user(name)?.tags.clone()));
        Principal::internal(name, tags.unwrap_or_default())
    }

    async fn authenticate_from(&self, claim: &ClaimedIdentity) -> Result<Principal, LoginError> {
        let unverified = (self.lease_status() != LeaseStatus::Held).then(|| {
            self.topology()
                .read(|topology| UnverifiedLogin::of(topology, &claim.user))
        });
        let mut principal = self.authenticate(claim).await?;
        if let Some(login) = unverified.flatten() {
            principal = principal.with_unverified_login(login);
        }
        let is_remote = !claim.peer.is_loopback();
        let loopback_users = &self.access.load().loopback_users;
        if is_remote && loopback_users.iter().any(|user| user == principal.name()) {
            return Err(LoginError::LoopbackOnly);
        }
        Ok(match &claim.client_id {
            Some(client_id) => principal.with_client_id(client_id),
            None => principal,
        })
    }

    fn claimed_identity(&self, request: &LoginRequest<'_>) -> Result<ClaimedIdentity, LoginError> {
        let text = |secret: &[u8]| Some(String::from_utf8_lossy(secret).into_owned());
        let (user, password) = match &request.credentials {
            Credentials::Password { user, password } => (user.clone(), text(password)),
            Credentials::Token(token) => (String::new(), text(token)),
            Credentials::Certificate => {
                let certificate = request.tls.and_then(|tls| tls.peer.as_ref());
                let user = certificate.ok_or(LoginError::NoCertificate)?.user.clone();
                (user.ok_or(LoginError::NoCertificateName)?, None)
            }
            Credentials::Anonymous => {
                let anonymous = self.access.load().anonymous.clone();
                let (user, password) = anonymous.ok_or(LoginError::NoAnonymousUser)?;
                (user, Some(password))
            }
        };
        Ok(ClaimedIdentity {
            user,
            password,
            is_token: matches!(request.credentials, Credentials::Token(_)),
            transport: request.transport,
            peer: request.peer.ip().to_canonical(),
            vhost: request.vhost.map(str::to_owned),
            client_id: request.client_id.map(str::to_owned),
        })
    }

    fn count_login(&self, transport: LoginTransport, succeeded: bool) {
        let stats = &self.stats;
        let [attempts, successes, failures] = match transport {
            LoginTransport::Connection => [
                &stats.auth_attempts,
                &stats.auth_attempts_succeeded,
                &stats.auth_attempts_failed,
            ],
            LoginTransport::Request => [
                &stats.http_auth_attempts,
                &stats.http_auth_attempts_succeeded,
                &stats.http_auth_attempts_failed,
            ],
        };
        attempts.inc();
        if succeeded { successes } else { failures }.inc();
    }
}
