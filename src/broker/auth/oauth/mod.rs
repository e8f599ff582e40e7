//! The OAuth 2 backend. The password is a JSON Web Token, and its scopes are the user's tags and permissions.

mod browser;
mod claims;
mod keys;
mod provider;
mod scopes;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use serde_json::Value;

use leveret_base::{Clock, Timestamp, WallClock};
use leveret_core::ClaimedIdentity;
use leveret_runtime::Supervisor;

pub use self::browser::{BrowserLogin, BrowserLoginError};
use self::claims::{names_in, scopes_of};
use self::keys::decode_base64url;
use self::provider::TokenProvider;
use self::scopes::TokenPermissions;
use crate::backend::{
    AcceptedUser, Backend, BackendRefusal, BackendResult, LoginStep, PermissionSource,
};
use crate::chain::AuthSetupError;
use crate::health::BackendHealth;
use crate::settings::{AuthSettings, OAuthSettings, ResourceServerSettings};

const TOKEN_BYTES_MAX: usize = 256 * 1024;
/// The difference between the issuer's clock and this node's that `nbf` tolerates.
const CLOCK_LEEWAY_S: f64 = 60.0;

/// An audience, and the server that issues its tokens.
struct ResourceServer {
    id: String,
    settings: ResourceServerSettings,
    provider: Arc<TokenProvider>,
}

pub(crate) struct OAuthBackend {
    settings: OAuthSettings,
    servers: Vec<ResourceServer>,
    providers: BTreeMap<String, Arc<TokenProvider>>,
    pub browser: Option<BrowserLogin>,
}

/// A token in its parts. Nothing in it has been verified.
struct UnverifiedToken<'a> {
    header: Value,
    claims: Value,
    signed_text: &'a str,
    signature: Vec<u8>,
}

impl<'a> UnverifiedToken<'a> {
    fn parse(token: &'a str) -> Option<Self> {
        let (signed_text, signature) = token
            .trim()
            .rsplit_once('.')
            .filter(|_| token.len() <= TOKEN_BYTES_MAX)?;
        let (header, claims) = signed_text.split_once('.')?;
        let object = |part| {
            serde_json::from_slice(&decode_base64url(part)?)
                .ok()
                .filter(Value::is_object)
        };
        Some(Self {
            header: object(header)?,
            claims: object(claims)?,
            signed_text,
            signature: decode_base64url(signature)?,
        })
    }
}

fn inherit(
    name: &str,
    own: &ResourceServerSettings,
    top: &ResourceServerSettings,
) -> ResourceServerSettings {
    let or = |own: &Option<String>, top: &Option<String>| own.clone().or_else(|| top.clone());
    ResourceServerSettings {
        id: Some(own.id.clone().unwrap_or_else(|| name.to_owned())),
        kind: or(&own.kind, &top.kind),
        scope_prefix: or(&own.scope_prefix, &top.scope_prefix),
        additional_scopes_key: or(&own.additional_scopes_key, &top.additional_scopes_key),
        scope_aliases: if own.scope_aliases.is_empty() {
            top
        } else {
            own
        }
        .scope_aliases
        .clone(),
        username_claims: if own.username_claims.is_empty() {
            top
        } else {
            own
        }
        .username_claims
        .clone(),
        provider: or(&own.provider, &top.provider),
    }
}

impl OAuthBackend {
    pub fn new(all: &AuthSettings, supervisor: &Supervisor) -> Result<Arc<Self>, AuthSetupError> {
        let (settings, mut servers, mut providers) = (&all.oauth, Vec::new(), BTreeMap::new());
        let named = settings
            .servers
            .iter()
            .map(|(name, own)| inherit(name, own, &settings.server));
        for server in named.chain([settings.server.clone()]) {
            let Some(id) = server
                .id
                .clone()
                .filter(|id| servers.iter().all(|known: &ResourceServer| known.id != *id))
            else {
                continue;
            };
            let name = server.provider.clone().unwrap_or_default();
            let provider = match providers.get(&name) {
                Some(provider) => Arc::clone(provider),
                None => {
                    let found = if name.is_empty() {
                        Some(&settings.provider)
                    } else {
                        settings.providers.get(&name)
                    };
                    let unknown = || {
                        AuthSetupError::new(
                            "auth_oauth2.oauth_providers",
                            format!("there is no provider '{name}'"),
                        )
                    };
                    TokenProvider::new(&name, found.ok_or_else(unknown)?, all.timeout, supervisor)?
                }
            };
            if settings.verifies_issuer && provider.settings.issuer.is_none() {
                return Err(AuthSetupError::new(
                    "leveret.auth.verify_issuer",
                    format!("the provider of '{id}' has no issuer"),
                ));
            }
            providers.insert(name, Arc::clone(&provider));
            servers.push(ResourceServer {
                id,
                settings: server,
                provider,
            });
        }
        if servers.is_empty() {
            return Err(AuthSetupError::new(
                "auth_oauth2.resource_server_id",
                "the OAuth 2 backend needs the audience of its tokens",
            ));
        }
        let browser = settings
            .browser_enabled
            .then(|| BrowserLogin::new(settings, &servers))
            .transpose()?;
        Ok(Arc::new(Self {
            settings: settings.clone(),
            servers,
            providers,
            browser,
        }))
    }

    pub fn health(&self) -> impl Iterator<Item = Arc<BackendHealth>> {
        self.providers
            .values()
            .map(|provider| Arc::clone(&provider.health))
    }

    pub async fn maintain(&self) {
        join_all(self.providers.values().map(TokenProvider::maintain)).await;
    }

    /// Selects the one resource server that the token's audience names.
    fn server_for(&self, claims: &Value) -> BackendResult<&ResourceServer> {
        let audience = names_in(&claims["aud"]);
        let mut named = self
            .servers
            .iter()
            .filter(|server| audience.contains(&server.id.as_str()));
        let top = self.servers.iter().find(|server| {
            Some(&server.id) == self.settings.server.id.as_ref() || self.servers.len() == 1
        });
        match (named.next(), named.next()) {
            (Some(server), None) => Ok(server),
            (Some(_), Some(_)) => Err(BackendRefusal::denied(
                "the token's audience names more than one resource server",
            )),
            (None, _) => top
                .filter(|_| self.settings.accepts_any_audience)
                .ok_or_else(|| {
                    let ids: Vec<_> = self.servers.iter().map(|server| &server.id).collect();
                    BackendRefusal::Denied(format!(
                        "the token's audience is {:.200}, which has none of {ids:?}",
                        claims["aud"].to_string()
                    ))
                }),
        }
    }

    async fn verify(&self, token: &str) -> BackendResult<AcceptedUser> {
        let token = UnverifiedToken::parse(token)
            .ok_or_else(|| BackendRefusal::denied("the password is not a JSON Web Token"))?;
        let (header, claims) = (&token.header, &token.claims);
        let server = self.server_for(claims)?;
        let (algorithm, allowed) = (
            header["alg"].as_str().unwrap_or("none"),
            &server.provider.settings.algorithms,
        );
        if algorithm.eq_ignore_ascii_case("none")
            || !(allowed.is_empty() || allowed.iter().any(|one| one == algorithm))
        {
            return Err(BackendRefusal::Denied(format!(
                "the algorithm '{:.16}' is not allowed",
                algorithm.escape_debug().to_string()
            )));
        }
        if !header["crit"].is_null() {
            return Err(BackendRefusal::denied(
                "the token requires an extension that is not supported",
            ));
        }
        let mut verified = Err("there is no signing key");
        for key in server.provider.keys(header["kid"].as_str()).await? {
            verified = verified
                .or_else(|_| key.verify(algorithm, token.signed_text.as_bytes(), &token.signature));
        }
        verified.map_err(BackendRefusal::denied)?;
        let expires_at = check_times(claims, WallClock.now(), self.settings.accepts_no_expiry)?;
        // The issuer in the discovery document does not count, because the provider, and not the operator, chooses it.
        let issuer = server.provider.settings.issuer.as_deref();
        let is_other = |issuer: &str| {
            claims["iss"]
                .as_str()
                .is_none_or(|named| named.trim_end_matches('/') != issuer.trim_end_matches('/'))
        };
        if !self.settings.accepts_any_issuer && issuer.is_some_and(is_other) {
            return Err(BackendRefusal::Denied(format!(
                "the token's issuer is {:.200}, but the configured one is {:?}",
                claims["iss"].to_string(),
                issuer.unwrap_or_default()
            )));
        }
        let scopes = scopes_of(claims, &server.settings)?;
        let name = match &server.settings.username_claims[..] {
            [] => claims["sub"].as_str().or(claims["client_id"].as_str()),
            preferred => preferred.iter().find_map(|claim| claims[claim].as_str()),
        };
        Ok(AcceptedUser {
            name: name.unwrap_or("unknown").to_owned(),
            tags: scopes
                .iter()
                .filter_map(|scope| scope.strip_prefix("tag:"))
                .map(str::to_owned)
                .collect(),
            token: Some(expires_at),
            permissions: PermissionSource::Local(Arc::new(TokenPermissions::new(
                &scopes,
                claims,
                self.settings.regex_scopes,
            ))),
        })
    }
}

/// Checks `exp` and `nbf`, and returns the expiry.
fn check_times(
    claims: &Value,
    now: Timestamp,
    accepts_no_expiry: bool,
) -> BackendResult<Option<Timestamp>> {
    let seconds = |name: &str| match &claims[name] {
        Value::Null => Ok(None),
        value => value
            .as_f64()
            .map(Some)
            .ok_or_else(|| BackendRefusal::Denied(format!("the token's '{name}' is not a number"))),
    };
    let now_s = now.0 as f64 / 1000.0;
    match (seconds("exp")?, seconds("nbf")?) {
        (None, _) if !accepts_no_expiry => Err(BackendRefusal::denied(
            "the token has no expiry, and auth_oauth2.require_exp is true",
        )),
        (Some(end), _) if end <= now_s => Err(BackendRefusal::Expired(format!(
            "the token expired {:.0} s ago",
            now_s - end
        ))),
        (_, Some(start)) if start > now_s + CLOCK_LEEWAY_S => Err(BackendRefusal::Denied(format!(
            "the token becomes valid in {:.0} s",
            start - now_s
        ))),
        (end, _) => Ok(end.map(|end| Timestamp((end * 1000.0) as u64))),
    }
}

impl Backend for OAuthBackend {
    fn log_in(
        self: Arc<Self>,
        claim: &ClaimedIdentity,
        _: LoginStep,
    ) -> BoxFuture<'_, BackendResult<AcceptedUser>> {
        Box::pin(async move {
            self.verify(claim.password.as_deref().unwrap_or_default())
                .await
        })
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn token_is_valid_from_a_minute_before_nbf_until_exp() {
        let check = |claims: Value, accepts_no_expiry| {
            check_times(&claims, Timestamp(1_000_000), accepts_no_expiry).ok()
        };
        assert_eq!(
            check(json!({"exp": 1000.5, "nbf": 1060}), false),
            Some(Some(Timestamp(1_000_500)))
        );
        assert_eq!(check(json!({}), true), Some(None));
        for claims in [
            json!({}),
            json!({"exp": 1000}),
            json!({"exp": "2000"}),
            json!({"exp": 2000, "nbf": 1061}),
            json!({"exp": -1}),
        ] {
            assert_eq!(check(claims.clone(), false), None, "{claims}");
        }
    }

    proptest! {
        #[test]
        fn only_three_parts_with_two_objects_parse(parts in prop::collection::vec("e30|W10|e30=|\\PC{0,3}", 0..5)) {
            let is_object = |part: &&String| part.trim_start().starts_with("e30");
            let is_parsed = UnverifiedToken::parse(&parts.join(".")).is_some();
            prop_assert!(!is_parsed || parts.iter().filter(is_object).count() >= 2);
        }
    }
}
