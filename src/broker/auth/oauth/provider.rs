//! An authorisation server: its discovery document and its signing keys.
//!
//! The keys are reloaded periodically, and when a token names an unknown key. While the server is unreachable, the known keys stay in use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use leveret_net::http_client::HttpClient;
use leveret_runtime::Supervisor;

use super::keys::SigningKey;
use crate::backend::{BackendRefusal, BackendResult};
use crate::chain::AuthSetupError;
use crate::health::BackendHealth;
use crate::http_backend::{encode_form, form_pairs, with_query};
use crate::settings::ProviderSettings;

const DOCUMENT_BYTES_MAX: usize = 1024 * 1024;
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// Tokens with unknown key IDs cause at most one reload in this time.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);
const DISCOVERY_PATH: &str = ".well-known/openid-configuration";

/// Keys by their ID. A key without an ID has the empty one. Several keys can have the same ID.
type KeySet = BTreeMap<String, Vec<SigningKey>>;

pub(super) struct TokenProvider {
    pub settings: ProviderSettings,
    pub client: HttpClient,
    pub health: Arc<BackendHealth>,
    keys: Mutex<KeySet>,
    /// The start and the result of the last reload. It is locked during a reload.
    last_reload: Arc<tokio::sync::Mutex<Option<(Instant, BackendResult<()>)>>>,
}

/// Refuses a URL over which keys or tokens could be read or replaced.
pub(super) fn check_url(url: &str) -> Result<(), String> {
    let parsed: http::Uri = url.parse().map_err(|_| format!("{url:?} is not a URL"))?;
    let host = parsed.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost"
        || host
            .parse()
            .is_ok_and(|address: std::net::IpAddr| address.is_loopback());
    match parsed.scheme_str() {
        Some("https") => Ok(()),
        Some("http") if is_local => Ok(()),
        _ => Err(format!(
            "{url:?} must be an https URL, unless its host is localhost"
        )),
    }
}

fn load_configured_keys(settings: &ProviderSettings) -> Result<KeySet, String> {
    settings
        .signing_keys
        .iter()
        .map(|(id, source)| Ok((id.clone(), vec![SigningKey::load(&source.0)?])))
        .collect()
}

impl TokenProvider {
    /// `name` is empty for the top-level provider.
    pub fn new(
        name: &str,
        settings: &ProviderSettings,
        timeout: Duration,
        supervisor: &Supervisor,
    ) -> Result<Arc<Self>, AuthSetupError> {
        let prefix = if name.is_empty() {
            "auth_oauth2".to_owned()
        } else {
            format!("auth_oauth2.oauth_providers.{name}")
        };
        let invalid =
            |key: &str, reason: String| AuthSetupError::new(format!("{prefix}.{key}"), reason);
        for (key, url) in settings
            .endpoints
            .iter()
            .map(|(key, url)| (*key, url))
            .chain(settings.issuer.iter().map(|url| ("issuer", url)))
        {
            check_url(url).map_err(|reason| invalid(key, reason))?;
        }
        let keys =
            load_configured_keys(settings).map_err(|reason| invalid("signing_keys", reason))?;
        if keys.is_empty()
            && settings.issuer.is_none()
            && !settings.endpoints.contains_key("jwks_uri")
        {
            return Err(invalid(
                "issuer",
                "the OAuth 2 backend needs an issuer, a jwks_uri or signing_keys".to_owned(),
            ));
        }
        let tls = settings
            .tls
            .client_config()
            .map_err(|error| invalid("https", error.to_string()))?;
        Ok(Arc::new(Self {
            settings: settings.clone(),
            client: HttpClient::with_tls(supervisor, timeout, tls),
            health: BackendHealth::new("oauth2", name, 1, timeout, supervisor),
            keys: Mutex::new(keys),
            last_reload: Arc::default(),
        }))
    }

    /// Returns the keys with this ID. A token without an ID uses the default key, or the only one.
    pub async fn keys(self: &Arc<Self>, id: Option<&str>) -> BackendResult<Vec<SigningKey>> {
        let id = id.or(self.settings.default_key.as_deref());
        let find = || {
            let keys = self.keys.lock();
            id.map_or_else(
                || keys.values().next().filter(|_| keys.len() == 1),
                |id| keys.get(id),
            )
            .cloned()
        };
        if let Some(keys) = find() {
            return Ok(keys);
        }
        let waiting = tokio::time::timeout(
            self.health.timeout + RELOAD_INTERVAL_MIN,
            self.reload_after(Instant::now()),
        );
        waiting.await.unwrap_or_else(|_| {
            Err(BackendRefusal::failed(
                "the signing keys were not loaded in time",
            ))
        })?;
        find().ok_or_else(|| match id {
            Some(id) => BackendRefusal::Denied(format!(
                "no supported signing key has the ID {:?}",
                id.chars().take(64).collect::<String>()
            )),
            None => BackendRefusal::denied(
                "the token names no key, and auth_oauth2.default_key is not set",
            ),
        })
    }

    pub async fn maintain(self: &Arc<Self>) {
        let is_due = |(started, result): &(Instant, BackendResult<()>)| {
            result.is_err() || started.elapsed() >= RELOAD_INTERVAL
        };
        if self
            .last_reload
            .try_lock()
            .is_ok_and(|last| last.as_ref().is_none_or(is_due))
        {
            // The result is recorded as the provider's health.
            drop(self.reload_after(Instant::now()).await);
        }
    }

    /// Returns the result of a reload that started after `time`. Concurrent callers share one.
    async fn reload_after(self: &Arc<Self>, time: Instant) -> BackendResult<()> {
        let mut last = Arc::clone(&self.last_reload).lock_owned().await;
        match &*last {
            Some((started, result)) if *started > time => return result.clone(),
            Some((started, _)) => sleep_until(*started + RELOAD_INTERVAL_MIN).await,
            None => {}
        }
        // This stands if the caller is dropped, so that the rate limit holds.
        let (_, result) = last.insert((
            Instant::now(),
            Err(BackendRefusal::failed(
                "the last reload of the signing keys was interrupted",
            )),
        ));
        *result = self.health.run(Arc::clone(self).reload()).await;
        result.clone()
    }

    async fn reload(self: Arc<Self>) -> BackendResult<()> {
        let mut keys = load_configured_keys(&self.settings).map_err(BackendRefusal::Failed)?;
        let url = match self.settings.endpoints.get("jwks_uri") {
            None if self.settings.issuer.is_some() => self.discover().await?["jwks_uri"]
                .as_str()
                .map(str::to_owned),
            configured => configured.cloned(),
        };
        match url {
            Some(url) => {
                let document = self.get_json(&url).await?;
                let listed = document["keys"]
                    .as_array()
                    .ok_or_else(|| BackendRefusal::Failed(format!("{url} is not a key set")))?;
                let parse = |jwk: &Value| {
                    Some((
                        jwk["kid"].as_str().unwrap_or_default().to_owned(),
                        SigningKey::from_jwk(jwk)?,
                    ))
                };
                // Anybody can read a key set, so a shared secret in it proves nothing.
                for (id, key) in listed
                    .iter()
                    .filter_map(parse)
                    .filter(|(_, key)| !key.is_secret())
                {
                    if !self.settings.signing_keys.contains_key(&id) {
                        keys.entry(id).or_default().push(key);
                    }
                }
            }
            None if keys.is_empty() => {
                return Err(BackendRefusal::failed(
                    "the discovery document has no jwks_uri",
                ));
            }
            None => {}
        }
        let mut current = self.keys.lock();
        if !current.keys().eq(keys.keys()) {
            tracing::info!(ids = ?keys.keys().collect::<Vec<_>>(), "loaded the OAuth 2 signing keys");
        }
        *current = keys;
        Ok(())
    }

    /// Fetches the discovery document, or returns null if there is no issuer.
    pub async fn discover(&self) -> BackendResult<Value> {
        let Some(issuer) = &self.settings.issuer else {
            return Ok(Value::Null);
        };
        self.get_json(&self.discovery_url(issuer)).await
    }

    pub fn discovery_url(&self, issuer: &str) -> String {
        let path = self
            .settings
            .discovery_path
            .as_deref()
            .unwrap_or(DISCOVERY_PATH);
        let query = encode_form(form_pairs(&self.settings.discovery_parameters));
        with_query(
            &format!(
                "{}/{}",
                issuer.trim_end_matches('/'),
                path.trim_start_matches('/')
            ),
            &query,
        )
    }

    pub async fn get_json(&self, url: &str) -> BackendResult<Value> {
        check_url(url).map_err(BackendRefusal::Failed)?;
        let failed = |reason: String| BackendRefusal::Failed(format!("{url}: {reason}"));
        match self
            .client
            .download(url, DOCUMENT_BYTES_MAX)
            .await
            .map_err(|error| failed(error.to_string()))?
        {
            (200, body) => serde_json::from_slice(&body)
                .map_err(|_| failed("the response is not JSON".to_owned())),
            (status, _) => Err(failed(format!("HTTP status {status}"))),
        }
    }
}
