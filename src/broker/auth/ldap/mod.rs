//! The LDAP backend. A login is a bind as the user, and tags and permissions are the results of queries.

mod evaluation;
mod pool;
mod query;
mod spelling;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use ldap3::Scope;
use parking_lot::Mutex;

use leveret_core::ClaimedIdentity;
use leveret_runtime::Supervisor;

use self::evaluation::QueryEvaluation;
use self::pool::{LdapPool, LdapSession};
pub use self::query::{LdapQuery, LdapText};
use self::query::{QueryVariables, equality_filter};
use crate::backend::{
    AcceptedUser, AccessDecision, AccessQuery, Backend, BackendRefusal, BackendResult, LoginStep,
    PermissionSource, RemotePermissions,
};
use crate::chain::AuthSetupError;
use crate::health::BackendHealth;
use crate::settings::{AuthSettings, LdapBind, LdapSettings, SecretText};

pub(crate) struct LdapBackend {
    settings: LdapSettings,
    pool: LdapPool,
    /// The reason that [`Self::log_unproven`] logged last.
    last_unproven: Mutex<String>,
    pub health: Arc<BackendHealth>,
}

impl LdapBackend {
    pub fn new(all: &AuthSettings, supervisor: &Supervisor) -> Result<Arc<Self>, AuthSetupError> {
        let (settings, timeout) = (all.ldap.clone(), all.ldap.timeout.unwrap_or(all.timeout));
        if settings.dn_lookup_attribute.is_some() && settings.dn_lookup_base.is_none() {
            return Err(AuthSetupError::new(
                "auth_ldap.dn_lookup_base",
                "it must be set, because dn_lookup_attribute is",
            ));
        }
        let mut queries = settings
            .access_queries
            .iter()
            .chain(settings.tag_queries.iter().map(|(_, query)| query));
        if settings.group_lookup_base.is_none()
            && settings.dn_lookup_base.is_none()
            && queries.any(LdapQuery::has_nested_groups)
        {
            return Err(AuthSetupError::new(
                "auth_ldap.group_lookup_base",
                "it must be set, because a query uses in_group_nested",
            ));
        }
        Ok(Arc::new(Self {
            pool: LdapPool::new(&settings, timeout, supervisor)?,
            health: BackendHealth::new("ldap", "", settings.pool_size, timeout, supervisor),
            last_unproven: Mutex::default(),
            settings,
        }))
    }

    /// Logs why a query with `not` denied access, unless the reason is the same as last time.
    fn log_unproven(&self, reason: &str) {
        let mut last = self.last_unproven.lock();
        if *last != reason {
            tracing::warn!(
                "an LDAP query denied access, because a condition under 'not' is unknown: {reason}"
            );
            reason.clone_into(&mut last);
        }
    }

    /// Closes idle connections. Probes the servers before the first request and while they are failing.
    pub async fn maintain(self: &Arc<Self>) {
        self.settings
            .idle_timeout
            .into_iter()
            .for_each(|limit| self.pool.close_idle(limit));
        let (status, backend) = (self.health.status(), Arc::clone(self));
        if status.requests == 0 || status.failing.is_some() {
            let probe = async move {
                backend
                    .pool
                    .run(&backend.settings, |settings, session| {
                        Box::pin(probe(settings, session))
                    })
                    .await
            };
            // The result is recorded as the backend's health.
            drop(self.health.run(probe).await);
        }
    }
}

/// Binds with each service account, or anonymously. A server that refuses an anonymous bind is still working.
async fn probe(settings: &LdapSettings, session: &mut LdapSession) -> BackendResult<()> {
    for bind in [&settings.dn_lookup_bind, &settings.other_bind] {
        if let LdapBind::Account(name, password) = bind {
            bind_account(session, name, &password.0).await?;
        }
    }
    session.bind("", "").await
}

/// A refused service account is a failure of the backend, and no verdict on the user.
async fn bind_account(session: &mut LdapSession, name: &str, password: &str) -> BackendResult<()> {
    session
        .bind(name, password)
        .await
        .map_err(|refusal| BackendRefusal::Failed(refusal.into_reason()))
}

/// A user of the directory.
#[derive(Clone)]
struct LdapUser {
    backend: Arc<LdapBackend>,
    variables: QueryVariables,
    /// Whether the search for the user's DN failed, so that `${user_dn}` may not be the DN that groups list.
    is_dn_assumed: bool,
    /// The name to bind with.
    bind_name: String,
    /// Kept after the login only if queries run as the user.
    password: Option<SecretText>,
}

impl LdapUser {
    async fn bind(&self, session: &mut LdapSession, identity: &LdapBind) -> BackendResult<()> {
        match (identity, &self.password) {
            // Some servers treat a bind without a name as anonymous, whatever the password is.
            (LdapBind::AsUser, _) if self.bind_name.is_empty() => {
                Err(BackendRefusal::denied("the name to bind with is empty"))
            }
            (LdapBind::AsUser, Some(password)) => session.bind(&self.bind_name, &password.0).await,
            (LdapBind::AsUser, None) => Err(BackendRefusal::denied(
                "a login without a password needs auth_ldap.other_bind",
            )),
            (LdapBind::Anonymous, _) => bind_account(session, "", "").await,
            (LdapBind::Account(name, password), _) => {
                bind_account(session, name, &password.0).await
            }
        }
    }

    /// Searches for the user's DN, if that is configured. Without exactly one result, the filled pattern is the DN.
    async fn find_dn(&mut self, session: &mut LdapSession) -> BackendResult<String> {
        let settings = &self.backend.settings;
        if let (Some(attribute), Some(base)) =
            (&settings.dn_lookup_attribute, &settings.dn_lookup_base)
        {
            let filter =
                equality_filter(attribute, &self.variables.fill(&settings.user_dn_pattern));
            if let [entry] = &session.search(base, Scope::Subtree, &filter, None).await?[..] {
                return Ok(entry.dn.clone());
            }
            self.is_dn_assumed = true;
        }
        Ok(self.variables.fill_dn(&settings.user_dn_pattern))
    }

    /// Checks the password if there is one, and returns the user with its DN, and its tags.
    async fn log_in(mut self, session: &mut LdapSession) -> BackendResult<(Self, Vec<String>)> {
        let backend = Arc::clone(&self.backend);
        let (settings, mut dn) = (&backend.settings, None);
        if settings.dn_lookup_attribute.is_some() && settings.dn_lookup_bind != LdapBind::AsUser {
            self.bind(session, &settings.dn_lookup_bind).await?;
            self.bind_name = self.find_dn(session).await?;
            dn = Some(self.bind_name.clone());
        }
        let first = if self.password.is_some() {
            &LdapBind::AsUser
        } else {
            &settings.other_bind
        };
        self.bind(session, first).await?;
        let dn = match dn {
            Some(dn) => dn,
            None => self.find_dn(session).await?,
        };
        self.variables.0.push(("user_dn", dn));
        if *first != settings.other_bind {
            self.bind(session, &settings.other_bind).await?;
            self.password = None;
        }
        let mut tags = Vec::new();
        for (tag, query) in &settings.tag_queries {
            tags.extend(self.evaluate(session, query).await?.then(|| tag.clone()));
        }
        Ok((self, tags))
    }

    async fn evaluate(&self, session: &mut LdapSession, query: &LdapQuery) -> BackendResult<bool> {
        let settings = &self.backend.settings;
        let group_base = settings
            .group_lookup_base
            .as_deref()
            .or(settings.dn_lookup_base.as_deref());
        let mut evaluation = QueryEvaluation {
            session,
            variables: &self.variables,
            is_dn_assumed: self.is_dn_assumed,
            group_base,
            login_attribute: settings.dn_lookup_attribute.as_deref(),
            login_pattern: &settings.user_dn_pattern,
            unproven: None,
        };
        let is_allowed = evaluation.evaluate(query, false).await?;
        if let Some(reason) = evaluation.unproven.filter(|_| !is_allowed) {
            self.backend.log_unproven(&reason);
        }
        Ok(is_allowed)
    }
}

impl Backend for LdapBackend {
    fn log_in(
        self: Arc<Self>,
        claim: &ClaimedIdentity,
        step: LoginStep,
    ) -> BoxFuture<'_, BackendResult<AcceptedUser>> {
        Box::pin(async move {
            let needs_password =
                step == LoginStep::Authenticate || self.settings.other_bind == LdapBind::AsUser;
            let password = claim.password.clone().filter(|_| needs_password);
            // A server treats either as an anonymous bind, and reports success.
            if password.as_deref() == Some("") || claim.user.is_empty() {
                return Err(BackendRefusal::denied(
                    "the user name or the password is empty",
                ));
            }
            let mut variables = QueryVariables::for_user(&claim.user);
            let bind_name = variables.fill_dn(
                self.settings
                    .user_bind_pattern
                    .as_ref()
                    .unwrap_or(&self.settings.user_dn_pattern),
            );
            variables
                .0
                .extend(claim.vhost.clone().map(|vhost| ("vhost", vhost)));
            variables
                .0
                .extend(claim.client_id.clone().map(|id| ("client_id", id)));
            let user = LdapUser {
                backend: Arc::clone(&self),
                variables,
                is_dn_assumed: false,
                bind_name,
                password: password.map(SecretText),
            };
            let login = async move {
                user.backend
                    .pool
                    .run(&user, |user, session| {
                        Box::pin(user.clone().log_in(session))
                    })
                    .await
            };
            let (mut user, tags) = self.health.run(login).await?;
            user.variables.0.retain(|(name, _)| *name != "vhost");
            Ok(AcceptedUser {
                name: claim.user.clone(),
                tags,
                token: None,
                permissions: PermissionSource::Remote(Arc::new(user)),
            })
        })
    }
}

impl RemotePermissions for LdapUser {
    fn decide<'a>(
        &'a self,
        query: &'a AccessQuery,
    ) -> BoxFuture<'a, BackendResult<AccessDecision>> {
        let (mut user, mut index) = (self.clone(), 0);
        let variables = &mut user.variables.0;
        variables.push(("vhost", query.vhost.clone()));
        if let Some(resource) = &query.resource {
            let named = [
                ("resource", resource.kind),
                ("name", &resource.name),
                ("permission", resource.permission.name()),
            ];
            variables.extend(named.map(|(name, value)| (name, value.to_owned())));
            variables.extend(resource.routing_key.clone().map(|key| ("routing_key", key)));
            index = 1 + usize::from(resource.routing_key.is_some());
        }
        Box::pin(async move {
            if let LdapQuery::Constant(result) = self.backend.settings.access_queries[index] {
                return Ok(result.into());
            }
            let request = async move {
                let input = (user, index);
                let run = input.0.backend.pool.run(&input, |(user, index), session| {
                    Box::pin(async move {
                        user.bind(session, &user.backend.settings.other_bind)
                            .await?;
                        user.evaluate(session, &user.backend.settings.access_queries[*index])
                            .await
                    })
                });
                run.await
            };
            self.backend
                .health
                .run(request)
                .await
                .map(AccessDecision::from)
        })
    }
}
