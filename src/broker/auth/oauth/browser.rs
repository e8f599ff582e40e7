//! The web UI's login: the authorisation code flow with PKCE.
//!
//! The node exchanges the code for the browser. The UI therefore talks to no other host, and a client secret never reaches the browser. The
//! node keeps no state between the steps, so each may go to another node.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;

use super::ResourceServer;
use super::provider::{TokenProvider, check_url};
use crate::backend::BackendRefusal;
use crate::chain::AuthSetupError;
use crate::http_backend::{encode_form, form_pairs, post_form, with_query};
use crate::settings::{BrowserLoginSettings, OAuthSettings};

/// These requests need no credentials, so further ones are refused while this many wait for a provider.
const CONCURRENT_REQUESTS: usize = 64;

/// The reason why a step of the login failed. It is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum BrowserLoginError {
    /// The request is invalid, or the provider refused it.
    #[error("{0}")]
    Refused(String),
    /// The provider is unreachable or misconfigured.
    #[error("the identity provider cannot be used: {0}")]
    Provider(String),
}

impl From<BackendRefusal> for BrowserLoginError {
    fn from(refusal: BackendRefusal) -> Self {
        Self::Provider(refusal.into_reason())
    }
}

/// The login for one resource server.
struct LoginOption {
    id: String,
    settings: BrowserLoginSettings,
    provider: Arc<TokenProvider>,
}

/// The ways in which the web UI can log in with OAuth 2.
pub struct BrowserLogin {
    options: Vec<LoginOption>,
    offers_password: bool,
    permits: Semaphore,
}

fn inherit(own: &BrowserLoginSettings, top: &BrowserLoginSettings) -> BrowserLoginSettings {
    let or = |own: &Option<String>, top: &Option<String>| own.clone().or_else(|| top.clone());
    let merge = |own: &BTreeMap<String, String>, top: &BTreeMap<String, String>| {
        let mut merged = top.clone();
        merged.extend(own.clone());
        merged
    };
    BrowserLoginSettings {
        client_id: or(&own.client_id, &top.client_id),
        client_secret: own.client_secret.clone().or_else(|| {
            top.client_secret
                .clone()
                .filter(|_| own.client_id.is_none())
        }),
        scopes: or(&own.scopes, &top.scopes),
        provider_url: or(&own.provider_url, &top.provider_url),
        metadata_url: or(&own.metadata_url, &top.metadata_url),
        starts_at_provider: own.starts_at_provider.or(top.starts_at_provider),
        authorization_parameters: merge(
            &own.authorization_parameters,
            &top.authorization_parameters,
        ),
        token_parameters: merge(&own.token_parameters, &top.token_parameters),
        ..own.clone()
    }
}

fn random_text() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

impl LoginOption {
    /// Returns the URLs of these endpoints, from the configuration or else from the discovery document.
    async fn endpoints<const N: usize>(
        &self,
        names: [&str; N],
    ) -> Result<[Option<String>; N], BrowserLoginError> {
        let (provider, settings) = (&self.provider, &self.settings);
        let configured_url = |name: &str| provider.settings.endpoints.get(name).cloned();
        let configured = names.map(configured_url);
        if configured.first().is_some_and(Option::is_some) {
            return Ok(configured);
        }
        let document = match settings
            .metadata_url
            .clone()
            .or_else(|| Some(provider.discovery_url(settings.provider_url.as_ref()?)))
        {
            Some(url) => provider.get_json(&url).await?,
            None => provider.discover().await?,
        };
        let discovered = |name: &str| {
            document[name]
                .as_str()
                .filter(|url| check_url(url).is_ok())
                .map(str::to_owned)
        };
        Ok(names.map(|name| configured_url(name).or_else(|| discovered(name))))
    }

    fn client_id(&self) -> &str {
        self.settings.client_id.as_deref().unwrap_or_default()
    }
}

fn required(endpoint: Option<String>, name: &str) -> Result<String, BrowserLoginError> {
    endpoint.ok_or_else(|| BrowserLoginError::Provider(format!("it has no {name} with https")))
}

impl BrowserLogin {
    pub(super) fn new(
        settings: &OAuthSettings,
        servers: &[ResourceServer],
    ) -> Result<Self, AuthSetupError> {
        let mut options = Vec::new();
        for server in servers {
            let own = settings
                .browsers
                .iter()
                .find(|(name, own)| *own.id.as_ref().unwrap_or(name) == server.id);
            let merged = inherit(
                own.map_or(&settings.browser, |(_, own)| own),
                &settings.browser,
            );
            let starts_at_provider = merged.starts_at_provider == Some(true);
            let has_url =
                merged.provider_url.is_some() || server.provider.settings.issuer.is_some();
            if !merged.disabled
                && if starts_at_provider {
                    has_url
                } else {
                    merged.client_id.is_some()
                }
            {
                options.push(LoginOption {
                    id: server.id.clone(),
                    settings: merged,
                    provider: Arc::clone(&server.provider),
                });
            }
        }
        if options.is_empty() {
            return Err(AuthSetupError::new(
                "management.oauth_client_id",
                "it must be set, because management.oauth_enabled is true",
            ));
        }
        Ok(Self {
            options,
            offers_password: settings.browser_offers_password,
            permits: Semaphore::new(CONCURRENT_REQUESTS),
        })
    }

    /// Returns the body of `GET /api/auth`.
    #[must_use]
    pub fn describe(&self) -> Value {
        let describe = |option: &LoginOption| {
            let settings = &option.settings;
            let description = json!({
                "id": option.id,
                "label": settings.label.as_ref().unwrap_or(&option.id),
                "oauth_client_id": settings.client_id,
                "oauth_provider_url": settings.provider_url.as_ref().or(option.provider.settings.issuer.as_ref()),
                "oauth_initiated_logon_type": if settings.starts_at_provider == Some(true) { "idp_initiated" } else { "sp_initiated" },
            });
            (option.id.clone(), description)
        };
        let servers: Map<_, _> = self.options.iter().map(describe).collect();
        json!({"oauth_enabled": true, "oauth_disable_basic_auth": !self.offers_password, "oauth_resource_servers": servers})
    }

    /// Returns whether a provider may post a token to start a session.
    #[must_use]
    pub fn accepts_posted_tokens(&self) -> bool {
        self.options
            .iter()
            .any(|option| option.settings.starts_at_provider == Some(true))
    }

    fn start(
        &self,
        request: &Value,
    ) -> Result<(&LoginOption, tokio::sync::SemaphorePermit<'_>), BrowserLoginError> {
        let option = self
            .options
            .iter()
            .find(|option| request["resource"] == option.id && option.settings.client_id.is_some());
        let permit = self.permits.try_acquire().map_err(|_| {
            BrowserLoginError::Provider("too many logins are in progress".to_owned())
        })?;
        Ok((
            option.ok_or_else(|| {
                BrowserLoginError::Refused("there is no such resource server".to_owned())
            })?,
            permit,
        ))
    }

    /// Takes `resource` and `redirect_uri`. Returns the `url` to send the browser to, and the `state` and `code_verifier` that it must
    /// keep.
    ///
    /// # Errors
    /// [`BrowserLoginError`].
    pub async fn authorize(&self, request: &Value) -> Result<Value, BrowserLoginError> {
        let (option, _permit) = self.start(request)?;
        let [endpoint, logout] = option
            .endpoints(["authorization_endpoint", "end_session_endpoint"])
            .await?;
        let (state, verifier) = (random_text(), random_text());
        let challenge = URL_SAFE_NO_PAD.encode(ring::digest::digest(
            &ring::digest::SHA256,
            verifier.as_bytes(),
        ));
        let mut parameters = vec![
            ("response_type", "code"),
            ("client_id", option.client_id()),
            (
                "redirect_uri",
                request["redirect_uri"].as_str().unwrap_or_default(),
            ),
            (
                "scope",
                option
                    .settings
                    .scopes
                    .as_deref()
                    .unwrap_or("openid profile"),
            ),
            ("state", &state),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
        ];
        parameters.extend(form_pairs(&option.settings.authorization_parameters));
        let url = with_query(
            &required(endpoint, "authorization_endpoint")?,
            &encode_form(parameters),
        );
        let logout_url =
            logout.map(|url| with_query(&url, &encode_form([("client_id", option.client_id())])));
        Ok(json!({"url": url, "state": state, "code_verifier": verifier, "logout_url": logout_url}))
    }

    /// Takes `resource`, and either `code`, `code_verifier` and `redirect_uri`, or a `refresh_token`. Returns the provider's tokens.
    ///
    /// # Errors
    /// [`BrowserLoginError`].
    pub async fn exchange(&self, request: &Value) -> Result<Value, BrowserLoginError> {
        let (option, _permit) = self.start(request)?;
        let (grant, fields): (_, &[&str]) = match request["refresh_token"].is_string() {
            true => ("refresh_token", &["refresh_token"]),
            false => (
                "authorization_code",
                &["code", "code_verifier", "redirect_uri"],
            ),
        };
        let mut form = vec![("grant_type", grant), ("client_id", option.client_id())];
        form.extend(
            fields
                .iter()
                .map(|name| (*name, request[name].as_str().unwrap_or_default())),
        );
        form.extend(
            option
                .settings
                .client_secret
                .iter()
                .map(|secret| ("client_secret", secret.0.as_str())),
        );
        form.extend(form_pairs(&option.settings.token_parameters));
        let [endpoint] = option.endpoints(["token_endpoint"]).await?;
        let response = post_form(
            &option.provider.client,
            &required(endpoint, "token_endpoint")?,
            encode_form(form),
        )
        .await;
        let (status, body) =
            response.map_err(|error| BrowserLoginError::Provider(error.to_string()))?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        match (
            status,
            body["error_description"]
                .as_str()
                .or(body["error"].as_str()),
        ) {
            (200, _) if body["access_token"].is_string() => {
                let tokens = ["access_token", "refresh_token", "id_token", "expires_in"]
                    .map(|name| (name.to_owned(), body[name].clone()));
                Ok(Value::Object(tokens.into_iter().collect()))
            }
            (400..500, Some(reason)) => Err(BrowserLoginError::Refused(format!(
                "the identity provider refused the login: {reason}"
            ))),
            _ => Err(BrowserLoginError::Provider(format!(
                "its token endpoint responded with HTTP status {status} and no token"
            ))),
        }
    }
}
