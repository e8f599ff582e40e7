//! Configuration keys for the OAuth 2 backend and the web UI's login.
//!
//! Most keys exist at the top level and again for each named provider or resource server. One macro builds both sets of rows, and the
//! top level has the empty name.

use std::collections::BTreeMap;

use super::backend_tls_keys;
use crate::config::draft::{ConfigDraft, InvalidKey};
use crate::config::keys::{
    ConfigKey, Numbered, Remark, assign, ignored, position, set, some, store, switch,
};
use crate::config::lookup::split_entry;
use crate::config::value::{self, Expected};
use leveret_auth::{
    BrowserLoginSettings, OAuthSettings, ProviderSettings, ResourceServerSettings, SecretText,
};

const ALGORITHMS: [&str; 12] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "HS256",
    "HS384", "HS512",
];

#[derive(Debug, Default)]
pub(super) struct OAuthDraft {
    /// By resource server.
    username_claims: BTreeMap<String, Numbered<String>>,
    /// Aliases that are given as a numbered `alias` and `scope`, by resource server and number.
    aliases: BTreeMap<(String, String), [Option<String>; 2]>,
}

impl OAuthDraft {
    pub(super) fn finish(self, settings: &mut OAuthSettings) -> Result<(), InvalidKey> {
        for (name, claims) in self.username_claims {
            named(&mut settings.server, &mut settings.servers, &name).username_claims =
                claims.into_values().collect();
        }
        for ((name, number), entry) in self.aliases {
            let [Some(alias), Some(scopes)] = entry else {
                return Err((
                    "auth_oauth2.scope_aliases",
                    format!("both `{number}.alias` and `{number}.scope`"),
                ));
            };
            named(&mut settings.server, &mut settings.servers, &name)
                .scope_aliases
                .insert(alias, scopes);
        }
        Ok(())
    }
}

fn named<'a, T: Default>(
    top: &'a mut T,
    others: &'a mut BTreeMap<String, T>,
    names: &str,
) -> &'a mut T {
    match split_entry(names).0 {
        "" => top,
        name => others.entry(name.to_owned()).or_default(),
    }
}

fn provider<'a>(d: &'a mut ConfigDraft, names: &str) -> &'a mut ProviderSettings {
    let oauth = &mut d.config.auth.oauth;
    named(&mut oauth.provider, &mut oauth.providers, names)
}

fn server<'a>(d: &'a mut ConfigDraft, names: &str) -> &'a mut ResourceServerSettings {
    let oauth = &mut d.config.auth.oauth;
    named(&mut oauth.server, &mut oauth.servers, names)
}

fn browser<'a>(d: &'a mut ConfigDraft, names: &str) -> &'a mut BrowserLoginSettings {
    let oauth = &mut d.config.auth.oauth;
    named(&mut oauth.browser, &mut oauth.browsers, names)
}

fn insert<T>(map: &mut BTreeMap<String, T>, names: &str, value: T) -> Result<Remark, Expected> {
    map.insert(split_entry(names).1.to_owned(), value);
    Ok(None)
}

/// Stores a switch in a field that has the opposite meaning.
fn opposite(field: &mut bool, value: &str) -> Result<Remark, Expected> {
    assign(field, !value::switch(value)?)
}

fn endpoint(
    d: &mut ConfigDraft,
    names: &str,
    endpoint: &'static str,
    value: &str,
) -> Result<Remark, Expected> {
    provider(d, names)
        .endpoints
        .insert(endpoint, value.to_owned());
    Ok(None)
}

fn alias_part(
    d: &mut ConfigDraft,
    names: &str,
    part: usize,
    value: &str,
) -> Result<Remark, Expected> {
    let (name, number) = split_entry(names);
    let key = (name.to_owned(), number.to_owned());
    let entry = d.auth.oauth.aliases.entry(key).or_default();
    some(&mut entry[part], value)
}

macro_rules! provider_keys {
    ($prefix:literal) => {
        &[
            set(
                concat!($prefix, "issuer"),
                "URL",
                "",
                "the provider, whose discovery document names its keys and endpoints",
                |d, n, v| some(&mut provider(d, n).issuer, v),
            ),
            set(
                concat!($prefix, "discovery_endpoint_path"),
                "path",
                "",
                "replaces `.well-known/openid-configuration`",
                |d, n, v| some(&mut provider(d, n).discovery_path, v),
            ),
            set(
                concat!($prefix, "discovery_endpoint_params.$entry"),
                "text",
                "",
                "a parameter of the discovery request",
                |d, n, v| insert(&mut provider(d, n).discovery_parameters, n, v.to_owned()),
            ),
            set(
                concat!($prefix, "jwks_uri"),
                "URL",
                "",
                "the signing keys, without discovery",
                |d, n, v| endpoint(d, n, "jwks_uri", v),
            ),
            set(
                concat!($prefix, "jwks_url"),
                "URL",
                "",
                "older name of `jwks_uri`",
                |d, n, v| endpoint(d, n, "jwks_uri", v),
            ),
            set(
                concat!($prefix, "authorization_endpoint"),
                "URL",
                "",
                "for the web UI, without discovery",
                |d, n, v| endpoint(d, n, "authorization_endpoint", v),
            ),
            set(
                concat!($prefix, "token_endpoint"),
                "URL",
                "",
                "for the web UI, without discovery",
                |d, n, v| endpoint(d, n, "token_endpoint", v),
            ),
            set(
                concat!($prefix, "end_session_endpoint"),
                "URL",
                "",
                "for the web UI, without discovery",
                |d, n, v| endpoint(d, n, "end_session_endpoint", v),
            ),
            set(
                concat!($prefix, "signing_keys.$entry"),
                "path",
                "",
                "the public key, certificate or JWK with this ID",
                |d, n, v| {
                    insert(
                        &mut provider(d, n).signing_keys,
                        n,
                        SecretText(v.to_owned()),
                    )
                },
            ),
            set(
                concat!($prefix, "default_key"),
                "key ID",
                "",
                "the key for tokens that name none",
                |d, n, v| some(&mut provider(d, n).default_key, v),
            ),
            set(
                concat!($prefix, "algorithms.$entry"),
                "name",
                "",
                "accept only these algorithms, such as RS256",
                |d, n, v| {
                    provider(d, n).algorithms.push(v.to_owned());
                    Ok((!ALGORITHMS.contains(&v))
                        .then_some("this algorithm is not supported, so its tokens are refused"))
                },
            ),
        ]
    };
}

macro_rules! resource_server_keys {
    ($prefix:literal, $id:literal, $provider:literal) => {
        &[
            set(
                concat!($prefix, $id),
                "text",
                "",
                "the audience that tokens must name",
                |d, n, v| some(&mut server(d, n).id, v),
            ),
            set(
                concat!($prefix, $provider),
                "name",
                "",
                "an entry of `oauth_providers`",
                |d, n, v| some(&mut server(d, n).provider, v),
            ),
            set(
                concat!($prefix, "scope_prefix"),
                "text",
                "",
                "prefix of the scopes; by default the audience and a dot",
                |d, n, v| {
                    let prefix = if v == "\"\"" { "" } else { v };
                    assign(&mut server(d, n).scope_prefix, Some(prefix.to_owned()))
                },
            ),
            set(
                concat!($prefix, "additional_scopes_key"),
                "paths",
                "",
                "further claims with scopes, as dotted paths",
                |d, n, v| some(&mut server(d, n).additional_scopes_key, v),
            ),
            set(
                concat!($prefix, "resource_server_type"),
                "text",
                "",
                "the type of the `authorization_details` to use",
                |d, n, v| some(&mut server(d, n).kind, v),
            ),
            set(
                concat!($prefix, "scope_aliases.$entry"),
                "scopes",
                "",
                "the scopes that this one stands for",
                |d, n, v| insert(&mut server(d, n).scope_aliases, n, v.to_owned()),
            ),
            set(
                concat!($prefix, "scope_aliases.$entry.alias"),
                "scope",
                "",
                "an alias that a key cannot name",
                |d, n, v| alias_part(d, n, 0, v),
            ),
            set(
                concat!($prefix, "scope_aliases.$entry.scope"),
                "scopes",
                "",
                "the scopes that it stands for",
                |d, n, v| alias_part(d, n, 1, v),
            ),
            set(
                concat!($prefix, "preferred_username_claims.$entry"),
                "claim",
                "",
                "replaces `sub` and `client_id`",
                |d, n, v| {
                    let (name, number) = split_entry(n);
                    d.auth
                        .oauth
                        .username_claims
                        .entry(name.to_owned())
                        .or_default()
                        .insert(position(number), v.to_owned());
                    Ok(None)
                },
            ),
        ]
    };
}

macro_rules! browser_keys {
    ($prefix:literal, $($more:expr),*) => {
        &[
            $($more,)*
            set(concat!($prefix, "oauth_client_id"), "text", "", "the UI's client ID", |d, n, v| some(&mut browser(d, n).client_id, v)),
            set(concat!($prefix, "oauth_client_secret"), "password", "", "its secret, which stays on the node", |d, n, v| {
                assign(&mut browser(d, n).client_secret, Some(SecretText(v.to_owned())))
            }),
            set(concat!($prefix, "oauth_scopes"), "scopes", "", "the scopes to request; by default `openid profile`", |d, n, v| {
                some(&mut browser(d, n).scopes, v)
            }),
            set(concat!($prefix, "oauth_provider_url"), "URL", "", "replaces the issuer for the UI", |d, n, v| {
                some(&mut browser(d, n).provider_url, v)
            }),
            set(concat!($prefix, "oauth_metadata_url"), "URL", "", "replaces the discovery document's URL for the UI", |d, n, v| {
                some(&mut browser(d, n).metadata_url, v)
            }),
            set(concat!($prefix, "oauth_initiated_logon_type"), "sp_initiated, idp_initiated", "", "where a login starts", |d, n, v| {
                let kind = value::one_of(v, &["sp_initiated", "idp_initiated"]);
                store(&mut browser(d, n).starts_at_provider, kind.map(|kind| Some(kind == "idp_initiated")))
            }),
            set(concat!($prefix, "oauth_authorization_endpoint_params.$entry"), "text", "", "a further parameter", |d, n, v| {
                insert(&mut browser(d, n).authorization_parameters, n, v.to_owned())
            }),
            set(concat!($prefix, "oauth_token_endpoint_params.$entry"), "text", "", "a further parameter", |d, n, v| {
                insert(&mut browser(d, n).token_parameters, n, v.to_owned())
            }),
            ignored(concat!($prefix, "oauth_response_type"), "the UI always uses the authorisation code flow"),
        ]
    };
}

pub(in crate::config::keys) static TOKENS: &[ConfigKey] = &[
    set(
        "auth_oauth2.verify_aud",
        "switch",
        "true",
        "refuse tokens for another audience",
        |d, _, v| opposite(&mut d.config.auth.oauth.accepts_any_audience, v),
    ),
    set(
        "auth_oauth2.require_exp",
        "switch",
        "true",
        "refuse tokens that never expire",
        |d, _, v| opposite(&mut d.config.auth.oauth.accepts_no_expiry, v),
    ),
    set(
        "leveret.auth.verify_issuer",
        "switch",
        "true, if there is an issuer",
        "refuse tokens whose `iss` is not the provider's issuer",
        |d, _, v| {
            let (oauth, is_on) = (&mut d.config.auth.oauth, value::switch(v)?);
            (oauth.verifies_issuer, oauth.accepts_any_issuer) = (is_on, !is_on);
            Ok(None)
        },
    ),
    set(
        "auth_oauth2.scope_pattern_syntax",
        "wildcard, regex",
        "wildcard",
        "the syntax of the patterns in scopes",
        |d, _, v| {
            store(
                &mut d.config.auth.oauth.regex_scopes,
                value::one_of(v, &["wildcard", "regex"]).map(|syntax| syntax == "regex"),
            )
        },
    ),
];

pub(in crate::config::keys) static SERVER: &[ConfigKey] = resource_server_keys!(
    "auth_oauth2.",
    "resource_server_id",
    "default_oauth_provider"
);
pub(in crate::config::keys) static SERVERS: &[ConfigKey] = resource_server_keys!(
    "auth_oauth2.resource_servers.$name.",
    "id",
    "oauth_provider_id"
);
pub(in crate::config::keys) static PROVIDER: &[ConfigKey] = provider_keys!("auth_oauth2.");
pub(in crate::config::keys) static PROVIDERS: &[ConfigKey] =
    provider_keys!("auth_oauth2.oauth_providers.$name.");
pub(in crate::config::keys) static PROVIDER_TLS: &[ConfigKey] =
    backend_tls_keys!("auth_oauth2.https", |d, _| &mut provider(d, "").tls);
pub(in crate::config::keys) static PROVIDERS_TLS: &[ConfigKey] =
    backend_tls_keys!("auth_oauth2.oauth_providers.$name.https", |d, name| {
        &mut provider(d, name).tls
    });

pub(in crate::config::keys) static BROWSER: &[ConfigKey] = browser_keys!(
    "management.",
    switch(
        "management.oauth_enabled",
        "false",
        "offer the OAuth 2 login in the web UI",
        |d| &mut d.config.auth.oauth.browser_enabled
    ),
    set(
        "management.oauth_disable_basic_auth",
        "switch",
        "true",
        "then hide the UI's password form",
        |d, _, v| opposite(&mut d.config.auth.oauth.browser_offers_password, v)
    )
);

pub(in crate::config::keys) static BROWSERS: &[ConfigKey] = browser_keys!(
    "management.oauth_resource_servers.$name.",
    set(
        "management.oauth_resource_servers.$name.id",
        "text",
        "",
        "the resource server, if it is not the name",
        |d, n, v| { some(&mut browser(d, n).id, v) }
    ),
    set(
        "management.oauth_resource_servers.$name.label",
        "text",
        "",
        "its label in the UI",
        |d, n, v| some(&mut browser(d, n).label, v)
    ),
    set(
        "management.oauth_resource_servers.$name.disabled",
        "switch",
        "false",
        "hide it in the UI",
        |d, n, v| { store(&mut browser(d, n).disabled, value::switch(v)) }
    )
);
