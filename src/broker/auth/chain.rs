//! The chains of `auth_backends`. The first entry that accepts a login decides the user's name, tags and permissions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use leveret_core::{
    Authenticator, Broker, ClaimedIdentity, InternalAuthenticator, LoginError, LoginTransport,
};
use leveret_runtime::Supervisor;
use leveret_topology::Principal;

use crate::backend::{
    AcceptedUser, Backend, BackendRefusal, BackendResult, LoginStep, PermissionSource,
};
use crate::cache::CachedBackend;
use crate::decisions::DecisionTable;
use crate::health::{BackendHealth, BackendStatus};
use crate::http_backend::HttpBackend;
use crate::ldap::LdapBackend;
use crate::oauth::{BrowserLogin, OAuthBackend};
use crate::settings::{AuthSettings, BackendKind, BackendPair};

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// A backend's settings or files cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct AuthSetupError {
    /// The configuration key, or its prefix.
    pub key: String,
    /// The cause.
    pub reason: String,
}

impl AuthSetupError {
    pub(crate) fn new(key: impl Into<String>, reason: impl ToString) -> Self {
        Self {
            key: key.into(),
            reason: reason.to_string(),
        }
    }
}

/// One backend's result for a login.
pub(crate) struct LoginVerdict {
    pub backend: BackendKind,
    /// `None` if the backend performed both steps.
    pub step: Option<LoginStep>,
    pub refusal: Option<BackendRefusal>,
}

/// The node's authentication backends.
#[derive(Default)]
pub struct Authentication {
    settings: AuthSettings,
    backends: BTreeMap<BackendKind, Arc<dyn Backend>>,
    /// The remote backends that are also used behind the cache.
    cached: BTreeMap<BackendKind, Arc<CachedBackend>>,
    http: Option<Arc<HttpBackend>>,
    ldap: Option<Arc<LdapBackend>>,
    oauth: Option<Arc<OAuthBackend>>,
    health: Vec<Arc<BackendHealth>>,
}

impl Authentication {
    /// Reads the files of the backends that the chains name. No server is contacted yet.
    ///
    /// # Errors
    /// [`AuthSetupError`].
    pub fn new(
        settings: &AuthSettings,
        supervisor: &Supervisor,
    ) -> Result<Arc<Self>, AuthSetupError> {
        let mut all = Self {
            settings: settings.clone(),
            ..Self::default()
        };
        if settings.uses(BackendKind::Http) {
            let http = HttpBackend::new(settings, supervisor)
                .map_err(|error| AuthSetupError::new("auth_http.ssl_options", error))?;
            all.health.push(Arc::clone(&http.health));
            all.backends
                .insert(BackendKind::Http, all.http.insert(http).clone());
        }
        if settings.uses(BackendKind::Ldap) {
            let ldap = all.ldap.insert(LdapBackend::new(settings, supervisor)?);
            all.health.push(Arc::clone(&ldap.health));
            all.backends.insert(BackendKind::Ldap, ldap.clone());
        }
        if settings.uses(BackendKind::Cache) {
            let cached = |(kind, backend): (&BackendKind, &Arc<dyn Backend>)| {
                (*kind, CachedBackend::new(backend.clone(), &settings.cache))
            };
            all.cached = all.backends.iter().map(cached).collect();
        }
        if settings.uses(BackendKind::OAuth2) {
            let oauth = all.oauth.insert(OAuthBackend::new(settings, supervisor)?);
            all.health.extend(oauth.health());
            all.backends.insert(BackendKind::OAuth2, oauth.clone());
        }
        for backend in settings.unused() {
            let backend = backend.name();
            tracing::warn!(
                backend,
                "the settings of an authentication backend have no effect, because auth_backends does not list it"
            );
        }
        Ok(Arc::new(all))
    }

    /// Makes these backends the broker's, and maintains them until it stops.
    pub fn install(self: &Arc<Self>, broker: &Broker) {
        broker.set_authenticators(vec![Box::new(ChainAuthenticator(Arc::clone(self)))]);
        if !self.backends.is_empty() {
            broker
                .supervisor
                .spawn_cancellable("authentication backends", Arc::clone(self).maintain());
        }
    }

    /// Refreshes signing keys, closes idle connections, and probes servers so that a failure is known before a client meets it.
    async fn maintain(self: Arc<Self>) {
        loop {
            self.cached
                .values()
                .for_each(|cache| cache.remove_expired(Instant::now()));
            let ldap = futures_util::future::join_all(self.ldap.iter().map(LdapBackend::maintain));
            let oauth =
                futures_util::future::join_all(self.oauth.iter().map(|oauth| oauth.maintain()));
            let http = futures_util::future::join_all(self.http.iter().map(HttpBackend::maintain));
            tokio::join!(http, ldap, oauth, tokio::time::sleep(MAINTENANCE_INTERVAL));
        }
    }

    /// Returns the state of each backend that depends on a server.
    #[must_use]
    pub fn status(&self) -> Vec<BackendStatus> {
        self.health.iter().map(|health| health.status()).collect()
    }

    /// Returns the web UI's OAuth 2 login, if it is enabled.
    #[must_use]
    pub fn browser_login(&self) -> Option<&BrowserLogin> {
        self.oauth.as_ref()?.browser.as_ref()
    }

    /// Empties the cache backend. Open connections keep a decision until its entry would have ended.
    pub fn clear_cache(&self) {
        self.cached
            .values()
            .for_each(|cache| cache.remove_expired(Instant::now() + self.settings.cache.ttl));
    }

    /// Asks the chain, and appends each backend's verdict.
    pub(crate) async fn log_in(
        &self,
        broker: &Broker,
        claim: &ClaimedIdentity,
        may_use_cache: bool,
        verdicts: &mut Vec<LoginVerdict>,
    ) -> Option<Principal> {
        let settings = &self.settings;
        let has_own_chain =
            claim.transport == LoginTransport::Request && !settings.request_backends.is_empty();
        for pair in if has_own_chain {
            &settings.request_backends
        } else {
            &settings.backends
        } {
            let [authn, authz] = self.resolve(*pair, may_use_cache);
            if claim.is_token && authn.0 != BackendKind::OAuth2 {
                continue;
            }
            let mut record = |backend, step, result: BackendResult<AcceptedUser>| {
                verdicts.push(LoginVerdict {
                    backend,
                    step,
                    refusal: result.as_ref().err().cloned(),
                });
                result.ok()
            };
            let step = (authn != authz).then_some(LoginStep::Authenticate);
            let Some(mut user) = record(
                authn.0,
                step,
                self.ask(broker, authn, claim, LoginStep::Authenticate)
                    .await,
            ) else {
                continue;
            };
            if authn != authz {
                // A token is a credential for this broker only, so it is not passed on to another server.
                let password = claim.password.clone().filter(|_| user.token.is_none());
                let claim = ClaimedIdentity {
                    user: user.name.clone(),
                    password,
                    ..claim.clone()
                };
                let result = self.ask(broker, authz, &claim, LoginStep::Authorize).await;
                let Some(authorized) = record(authz.0, Some(LoginStep::Authorize), result) else {
                    continue;
                };
                let more_tags: Vec<_> = authorized
                    .tags
                    .into_iter()
                    .filter(|tag| !user.tags.contains(tag))
                    .collect();
                user.tags.extend(more_tags);
                (user.permissions, user.token) =
                    (authorized.permissions, user.token.or(authorized.token));
            }
            return Some(principal(user));
        }
        None
    }

    /// Returns the backends for authentication and authorisation, each with whether it is cached.
    fn resolve(&self, pair: BackendPair, may_use_cache: bool) -> [(BackendKind, bool); 2] {
        let cached = self.settings.cache.backend;
        [(pair.authn, cached.authn), (pair.authz, cached.authz)].map(|(kind, behind_cache)| {
            match kind {
                BackendKind::Cache => (
                    behind_cache,
                    may_use_cache && self.cached.contains_key(&behind_cache),
                ),
                kind => (kind, false),
            }
        })
    }

    async fn ask(
        &self,
        broker: &Broker,
        (kind, is_cached): (BackendKind, bool),
        claim: &ClaimedIdentity,
        step: LoginStep,
    ) -> BackendResult<AcceptedUser> {
        let cached = self
            .cached
            .get(&kind)
            .filter(|_| is_cached)
            .map(|cached| cached.clone() as Arc<dyn Backend>);
        let Some(backend) = cached.or_else(|| self.backends.get(&kind).cloned()) else {
            return ask_internal(broker, kind, claim, step).await;
        };
        let user = backend.log_in(claim, step).await?;
        // The operator's name starts with a control character.
        match user.name.is_empty() || user.name.contains(char::is_control) {
            true => Err(BackendRefusal::denied(
                "the user name is empty or has a control character",
            )),
            false => Ok(user),
        }
    }
}

async fn ask_internal(
    broker: &Broker,
    kind: BackendKind,
    claim: &ClaimedIdentity,
    step: LoginStep,
) -> BackendResult<AcceptedUser> {
    if kind == BackendKind::InternalLoopback && !claim.peer.is_loopback() {
        return Err(BackendRefusal::denied("the client is not on localhost"));
    }
    let password = claim
        .password
        .clone()
        .filter(|_| step == LoginStep::Authenticate);
    let reason = if password.is_some() {
        "no such user, or a wrong password"
    } else {
        "no such user"
    };
    let claim = ClaimedIdentity {
        password,
        is_token: false,
        ..claim.clone()
    };
    let user = InternalAuthenticator
        .authenticate(broker, &claim)
        .await
        .map_err(|_| BackendRefusal::denied(reason))?;
    Ok(AcceptedUser {
        name: user.name().to_owned(),
        tags: user.tags().to_vec(),
        token: None,
        permissions: PermissionSource::Internal,
    })
}

fn principal(user: AcceptedUser) -> Principal {
    let principal = match user.permissions {
        PermissionSource::Internal => Principal::internal(&user.name, user.tags),
        PermissionSource::Local(rules) => {
            Principal::with_shared_authorizer(&user.name, user.tags, rules)
        }
        PermissionSource::Remote(source) => {
            Principal::new(&user.name, user.tags, DecisionTable::new(source))
        }
    };
    match user.token {
        Some(expires_at) => principal.with_token(expires_at),
        None => principal,
    }
}

struct ChainAuthenticator(Arc<Authentication>);

impl Authenticator for ChainAuthenticator {
    fn has_only_local_internal_users(&self) -> bool {
        let settings = &self.0.settings;
        settings.uses(BackendKind::InternalLoopback) && !settings.uses(BackendKind::Internal)
    }

    fn authenticate<'a>(
        &'a self,
        broker: &'a Broker,
        claim: &'a ClaimedIdentity,
    ) -> BoxFuture<'a, Result<Principal, LoginError>> {
        Box::pin(async move {
            let mut verdicts = Vec::new();
            let principal = self.0.log_in(broker, claim, true, &mut verdicts).await;
            if principal.is_none() && !self.0.backends.is_empty() {
                let reason = |verdict: &LoginVerdict| {
                    Some(format!(
                        "{} {}",
                        verdict.backend.name(),
                        verdict.refusal.as_ref()?
                    ))
                };
                let reasons = verdicts
                    .iter()
                    .filter_map(reason)
                    .collect::<Vec<_>>()
                    .join("; ");
                tracing::info!(peer = %claim.peer, "no authentication backend accepted a login: {reasons}");
            }
            let has_failed =
                |verdict: &LoginVerdict| matches!(verdict.refusal, Some(BackendRefusal::Failed(_)));
            let has_expired = |verdict: &LoginVerdict| {
                matches!(verdict.refusal, Some(BackendRefusal::Expired(_)))
            };
            principal.ok_or(match verdicts.iter().any(has_failed) {
                _ if verdicts.iter().any(has_expired) => LoginError::ExpiredToken,
                true => LoginError::BackendFailed,
                false => LoginError::InvalidCredentials,
            })
        })
    }
}
