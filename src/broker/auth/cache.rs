//! The cache backend: the recent logins and decisions of a remote backend, shared by the node's connections.
//!
//! A login is stored under a keyed hash of its credentials. Failures are never stored.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use ring::hmac;
use tokio::time::Instant;

use leveret_core::ClaimedIdentity;

use crate::backend::{
    AcceptedUser, AccessDecision, AccessQuery, Backend, BackendRefusal, BackendResult, LoginStep,
    PermissionSource, RemotePermissions,
};
use crate::settings::CacheSettings;

/// The most entries in one generation of a map.
const GENERATION_ENTRIES_MAX: usize = 50_000;

/// A map whose entries expire. When the newer generation is full, the older one is dropped.
struct ExpiringMap<K, V>(Mutex<[HashMap<K, (V, Instant)>; 2]>);

impl<K: Eq + Hash, V: Clone> ExpiringMap<K, V> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    fn get(&self, key: &K) -> Option<(V, Instant)> {
        let generations = self.0.lock();
        let found = generations
            .iter()
            .find_map(|generation| generation.get(key));
        found.filter(|(_, end)| *end > Instant::now()).cloned()
    }

    fn insert(&self, key: K, value: V, end: Instant) {
        let [newer, older] = &mut *self.0.lock();
        if newer.len() >= GENERATION_ENTRIES_MAX {
            *older = std::mem::take(newer);
        }
        newer.insert(key, (value, end));
    }

    fn remove_expired(&self, now: Instant) {
        for generation in &mut *self.0.lock() {
            generation.retain(|_, (_, end)| *end > now);
            generation.shrink_to_fit();
        }
    }
}

type LoginKey = [u8; 32];

pub(crate) struct CachedBackend {
    inner: Arc<dyn Backend>,
    settings: CacheSettings,
    key: hmac::Key,
    logins: ExpiringMap<LoginKey, BackendResult<AcceptedUser>>,
    decisions: Arc<ExpiringMap<(LoginKey, AccessQuery), bool>>,
}

impl CachedBackend {
    pub fn new(inner: Arc<dyn Backend>, settings: &CacheSettings) -> Arc<Self> {
        Arc::new(Self {
            inner,
            settings: settings.clone(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            logins: ExpiringMap::new(),
            decisions: Arc::new(ExpiringMap::new()),
        })
    }

    /// Drops the entries that have ended before `now`.
    pub fn remove_expired(&self, now: Instant) {
        self.logins.remove_expired(now);
        self.decisions.remove_expired(now);
    }

    /// Hashes everything that the backend may see of a login.
    fn login_key(&self, claim: &ClaimedIdentity, step: LoginStep) -> LoginKey {
        let text = format!(
            "{:?}",
            (
                step,
                &claim.user,
                &claim.password,
                claim.peer,
                &claim.vhost,
                &claim.client_id
            )
        );
        hmac::sign(&self.key, text.as_bytes())
            .as_ref()
            .try_into()
            .unwrap_or_default()
    }
}

impl Backend for CachedBackend {
    fn log_in(
        self: Arc<Self>,
        claim: &ClaimedIdentity,
        step: LoginStep,
    ) -> BoxFuture<'_, BackendResult<AcceptedUser>> {
        Box::pin(async move {
            let login = self.login_key(claim, step);
            if let Some((result, _)) = self.logins.get(&login) {
                return result;
            }
            let end = Instant::now() + self.settings.ttl;
            let mut result = Arc::clone(&self.inner).log_in(claim, step).await;
            if let Ok(AcceptedUser {
                permissions: PermissionSource::Remote(inner),
                ..
            }) = &mut result
            {
                let (decisions, settings) = (Arc::clone(&self.decisions), self.settings.clone());
                *inner = Arc::new(CachedPermissions {
                    inner: Arc::clone(inner),
                    login,
                    decisions,
                    settings,
                });
            }
            if result.is_ok()
                || (self.settings.refusals && matches!(result, Err(BackendRefusal::Denied(_))))
            {
                self.logins.insert(login, result.clone(), end);
            }
            result
        })
    }
}

struct CachedPermissions {
    inner: Arc<dyn RemotePermissions>,
    login: LoginKey,
    decisions: Arc<ExpiringMap<(LoginKey, AccessQuery), bool>>,
    settings: CacheSettings,
}

impl RemotePermissions for CachedPermissions {
    fn decide<'a>(
        &'a self,
        query: &'a AccessQuery,
    ) -> BoxFuture<'a, BackendResult<AccessDecision>> {
        Box::pin(async move {
            let key = (self.login, query.clone());
            if let Some((is_allowed, end)) = self.decisions.get(&key) {
                return Ok(AccessDecision {
                    is_allowed,
                    cached_until: Some(end),
                });
            }
            let end = Instant::now() + self.settings.ttl;
            let is_allowed = match self.inner.decide(query).await {
                Err(BackendRefusal::Denied(_)) if self.settings.refusals => false,
                result => result?.is_allowed,
            };
            if is_allowed || self.settings.refusals {
                self.decisions.insert(key, is_allowed, end);
            }
            Ok(AccessDecision {
                is_allowed,
                cached_until: Some(end),
            })
        })
    }
}

#[cfg(test)]
mod test {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn map_is_bounded_and_its_entries_expire() {
        let (map, end) = (ExpiringMap::new(), Instant::now() + Duration::from_secs(1));
        let last = 2 * GENERATION_ENTRIES_MAX;
        (0..=last).for_each(|key| map.insert(key, (), end));
        assert_eq!(
            [0, last - 1, last].map(|key| map.get(&key).is_some()),
            [false, true, true]
        );
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(map.get(&last), None);
    }
}
