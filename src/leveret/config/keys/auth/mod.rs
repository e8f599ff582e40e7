//! Configuration keys for the chain of authentication backends, the cache and the HTTP backend.

pub(super) mod ldap;
pub(super) mod ldap_query;
pub(super) mod oauth;

use std::time::Duration;

use super::super::draft::{ConfigDraft, InvalidKey};
use super::super::value::{self, Expected};
use super::{ConfigKey, Numbered, Remark, assign, ignored, position, set, some, store, switch};
use leveret_auth::{AuthSettings, AuthTls, BackendKind, BackendPair};

const BACKENDS: &str = "internal, oauth2, ldap, http, cache, internal_loopback";

/// The keys whose values are combined when all have been read.
#[derive(Debug, Default)]
pub(in crate::config) struct AuthDraft {
    /// `auth_backends` and `http_dispatch.auth_backends`: each entry's `authn` and `authz`.
    chains: [Numbered<[Option<BackendKind>; 2]>; 2],
    cached: [Option<BackendKind>; 2],
    /// A key of a backend that is not known. It stops the start if that backend is in use, because a typo could grant access.
    unknown: Vec<(BackendKind, String)>,
    ldap: ldap::LdapDraft,
    oauth: oauth::OAuthDraft,
}

impl AuthDraft {
    pub(in crate::config) fn finish(self, settings: &mut AuthSettings) -> Result<(), InvalidKey> {
        let pair = |key, [authn, authz]: [Option<BackendKind>; 2]| match authn {
            Some(authn) => Ok(BackendPair {
                authn,
                authz: authz.unwrap_or(authn),
            }),
            None => Err((
                key,
                "an `authn` backend wherever there is an `authz` backend".to_owned(),
            )),
        };
        let [chain, request_chain] = self.chains;
        if !chain.is_empty() {
            settings.backends = chain
                .into_values()
                .map(|entry| pair("auth_backends", entry))
                .collect::<Result<_, _>>()?;
        }
        let entries = request_chain
            .into_values()
            .map(|entry| pair("http_dispatch.auth_backends", entry));
        settings.request_backends = entries.collect::<Result<_, _>>()?;
        if self.cached != [None; 2] {
            settings.cache.backend = pair("auth_cache.cached_backend", self.cached)?;
        }
        if let Some((_, key)) = self
            .unknown
            .iter()
            .find(|(backend, _)| settings.uses(*backend))
        {
            return Err((
                "auth_backends",
                format!("backends whose keys are all known, but there is no key `{key}`"),
            ));
        }
        self.ldap.finish(settings)?;
        self.oauth.finish(&mut settings.oauth)
    }
}

/// Parses milliseconds. `infinity` is `None`.
fn time_limit(value: &str) -> Result<Option<Duration>, Expected> {
    match value {
        "infinity" => Ok(None),
        _ => value::millis(value, 1).map(Some),
    }
}

fn request_time_limit(field: &mut Option<Duration>, value: &str) -> Result<Remark, Expected> {
    *field = time_limit(value)?;
    Ok(field
        .is_none()
        .then_some("every request has a time limit, so `leveret.auth.timeout` applies"))
}

fn backend(value: &str) -> Result<Option<BackendKind>, Expected> {
    BackendKind::from_name(value)
        .map(Some)
        .ok_or_else(|| format!("one of {BACKENDS}"))
}

fn chain_entry(
    d: &mut ConfigDraft,
    chain: usize,
    name: &str,
    role: usize,
    value: &str,
) -> Result<Remark, Expected> {
    store(
        &mut d.auth.chains[chain].entry(position(name)).or_default()[role],
        backend(value),
    )
}

fn cached_backend(d: &mut ConfigDraft, role: usize, value: &str) -> Result<Remark, Expected> {
    match backend(value)? {
        Some(BackendKind::Cache) => Err("a backend other than the cache".to_owned()),
        backend => assign(&mut d.auth.cached[role], backend),
    }
}

fn unknown_key(
    d: &mut ConfigDraft,
    backend: BackendKind,
    prefix: &str,
    rest: &str,
) -> Result<Remark, Expected> {
    d.auth.unknown.push((backend, format!("{prefix}.{rest}")));
    Ok(Some("there is no such key"))
}

fn verification(tls: &mut AuthTls, value: &str) -> Result<Remark, Expected> {
    assign(&mut tls.accepts_any_server, !value::verifies_peer(value)?)
}

fn path(field: &mut Option<std::path::PathBuf>, value: &str) -> Result<Remark, Expected> {
    assign(field, Some(value.into()))
}

const TLS_FIXED: &str = "connections to a backend use TLS 1.2 or 1.3 with fixed options, and check the host name with wildcards";
const TLS_OTHER: &str = "cert client_renegotiation dh dhfile fail_if_no_peer_cert honor_cipher_order honor_ecc_order \
                         hostname_verification key.DSAPrivateKey key.PrivateKeyInfo key.RSAPrivateKey log_alert psk_identity \
                         reuse_sessions secure_renegotiate ciphers.$n log_level \
                         middlebox_comp_mode signature_algs.$n signature_algs_cert.$n supported_groups.$n eccs.$n \
                         versions.$n customize_hostname_check.$n";

fn server_name(tls: &mut AuthTls, value: &str) -> Result<Remark, Expected> {
    if value != "none" {
        tls.files.set_server_name(value);
    }
    Ok(None)
}

/// Builds the rows for the TLS connections to a backend. `$tls` finds the settings from the draft and the key's first free name.
macro_rules! backend_tls_keys {
    ($prefix:expr, $tls:expr) => {{
        const TLS: for<'a> fn(&'a mut ConfigDraft, &str) -> &'a mut leveret_auth::AuthTls = $tls;
        use $crate::config::keys::auth as shared;
        const REVOCATION: [ConfigKey; 4] = $crate::config::keys::certificates::revocation_keys!(
            $prefix,
            |d, name| &mut TLS(d, name).files.revocation
        );
        &[
            set(
                concat!($prefix, ".verify"),
                "verify_peer, verify_none",
                "",
                "whether the server's certificate and name are verified; they are by default",
                |d, name, v| shared::verification(TLS(d, name), v),
            ),
            set(
                concat!($prefix, ".peer_verification"),
                "verify_peer, verify_none",
                "",
                "older name of `verify`",
                |d, name, v| shared::verification(TLS(d, name), v),
            ),
            set(
                concat!($prefix, ".cacertfile"),
                "path",
                "",
                "CA certificates; by default, those that the host trusts",
                |d, name, v| shared::path(&mut TLS(d, name).files.authorities, v),
            ),
            set(
                concat!($prefix, ".certfile"),
                "path",
                "",
                "the node's client certificate",
                |d, name, v| shared::path(&mut TLS(d, name).files.certificate, v),
            ),
            set(
                concat!($prefix, ".keyfile"),
                "path",
                "",
                "its private key",
                |d, name, v| shared::path(&mut TLS(d, name).files.key, v),
            ),
            set(
                concat!($prefix, ".password"),
                "password",
                "",
                "password of that key",
                |d, name, v| shared::some(&mut TLS(d, name).files.password, v),
            ),
            set(
                concat!($prefix, ".sni"),
                "host name, none",
                "",
                "the name that the certificate must have, if it is not the host's",
                |d, name, v| shared::server_name(TLS(d, name), v),
            ),
            set(
                concat!($prefix, ".server_name_indication"),
                "host name, disable",
                "",
                "like `sni`; `disable` accepts any name from a CA in `cacertfile`",
                |d, name, v| shared::server_name(TLS(d, name), v),
            ),
            set(
                concat!($prefix, ".depth"),
                "count",
                "",
                "maximum number of intermediate certificates in the server's chain",
                |d, name, v| {
                    $crate::config::keys::store(
                        &mut TLS(d, name).files.depth,
                        $crate::config::value::number_u16(v).map(Some),
                    )
                },
            ),
            REVOCATION[0],
            REVOCATION[1],
            REVOCATION[2],
            REVOCATION[3],
            $crate::config::keys::ignored(concat!($prefix, ".*"), shared::TLS_FIXED)
                .named(&[shared::TLS_OTHER]),
        ]
    }};
}
use backend_tls_keys;

fn url(d: &mut ConfigDraft, index: usize, value: &str) -> Result<Remark, Expected> {
    let is_valid = value
        .parse()
        .is_ok_and(|url: http::Uri| matches!(url.scheme_str(), Some("http" | "https")));
    match is_valid {
        true => assign(&mut d.config.auth.http.urls[index], value.to_owned()),
        false => Err("an http or https URL".to_owned()),
    }
}

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "auth_backends.$n",
        BACKENDS,
        "internal",
        "the backends, which are tried in order until one accepts a login",
        |d, n, v| chain_entry(d, 0, n, 0, v),
    ),
    set(
        "auth_backends.$n.authn",
        "backend",
        "",
        "the backend that checks the credentials",
        |d, n, v| chain_entry(d, 0, n, 0, v),
    ),
    set(
        "auth_backends.$n.authz",
        "backend",
        "",
        "the backend that then decides the permissions",
        |d, n, v| chain_entry(d, 0, n, 1, v),
    ),
    set(
        "http_dispatch.auth_backends.$n",
        "backend",
        "",
        "separate backends for the HTTP API and the metrics endpoint",
        |d, n, v| chain_entry(d, 1, n, 0, v),
    ),
    set(
        "http_dispatch.auth_backends.$n.authn",
        "backend",
        "",
        "as for `auth_backends`",
        |d, n, v| chain_entry(d, 1, n, 0, v),
    ),
    set(
        "http_dispatch.auth_backends.$n.authz",
        "backend",
        "",
        "as for `auth_backends`",
        |d, n, v| chain_entry(d, 1, n, 1, v),
    ),
    set(
        "leveret.auth.timeout",
        "duration",
        "15s",
        "time limit of a request to a backend that has no limit of its own",
        |d, _, v| {
            store(
                &mut d.config.auth.timeout,
                value::duration_ms(v, 1).map(Duration::from_millis),
            )
        },
    ),
    set(
        "auth_cache.cached_backend",
        "backend",
        "internal",
        "the backend behind the cache",
        |d, _, v| cached_backend(d, 0, v),
    ),
    set(
        "auth_cache.cached_backend.authn",
        "backend",
        "",
        "as for `auth_backends`",
        |d, _, v| cached_backend(d, 0, v),
    ),
    set(
        "auth_cache.cached_backend.authz",
        "backend",
        "",
        "as for `auth_backends`",
        |d, _, v| cached_backend(d, 1, v),
    ),
    set(
        "auth_cache.cache_ttl",
        "ms",
        "15000",
        "how long a login or a permission is cached",
        |d, _, v| store(&mut d.config.auth.cache.ttl, value::millis(v, 0)),
    ),
    switch(
        "auth_cache.cache_refusals",
        "false",
        "also cache refusals; failures are never cached",
        |d| &mut d.config.auth.cache.refusals,
    ),
    ignored("auth_cache.*", "there is one kind of cache")
        .named(&["cache_module cache_module_args cache_module_args.$n"]),
    set(
        "auth_http.http_method",
        "get, post",
        "get",
        "how parameters are sent; `get` puts the password in the URL",
        |d, _, v| {
            let method = value::one_of(v, &["get", "post"])?;
            assign(&mut d.config.auth.http.post, method == "post")
        },
    ),
    set(
        "auth_http.user_path",
        "URL",
        "http://localhost:8000/auth/user",
        "checks a login",
        |d, _, v| url(d, 0, v),
    ),
    set(
        "auth_http.vhost_path",
        "URL",
        "http://localhost:8000/auth/vhost",
        "checks access to a vhost",
        |d, _, v| url(d, 1, v),
    ),
    set(
        "auth_http.resource_path",
        "URL",
        "http://localhost:8000/auth/resource",
        "checks a queue or exchange",
        |d, _, v| url(d, 2, v),
    ),
    set(
        "auth_http.topic_path",
        "URL",
        "http://localhost:8000/auth/topic",
        "checks a routing key",
        |d, _, v| url(d, 3, v),
    ),
    set(
        "auth_http.request_timeout",
        "ms",
        "",
        "time limit of a request; by default `leveret.auth.timeout`",
        |d, _, v| request_time_limit(&mut d.config.auth.http.timeout, v),
    ),
    ignored(
        "auth_http.connection_timeout",
        "`auth_http.request_timeout` includes the time to connect",
    ),
    ignored(
        "auth_http.authorization_failure_disclosure",
        "the reason for a denial goes only to the log",
    ),
];

pub(super) static HTTP_TLS: &[ConfigKey] =
    backend_tls_keys!("auth_http.ssl_options", |d, _| &mut d.config.auth.http.tls);

const UNKNOWN: &str = "an unknown key stops the start if its backend is in use";

/// These patterns must come after all other keys of the backends.
pub(super) static REST: &[ConfigKey] = &[
    ignored("auth_http.ssl_options", "`none` is the default"),
    ignored("auth_ldap.ssl_options", "`none` is the default"),
    ignored(
        "auth_ldap.anon_auth",
        "`anon` alone selects an anonymous bind, and an empty password is always refused",
    ),
    ignored("auth_ldap.ssl_hostname_verification", TLS_FIXED),
    ignored("auth_http.ssl_hostname_verification", TLS_FIXED),
    ignored(
        "auth_oauth2.resource_servers.$name.verify_aud",
        "`auth_oauth2.verify_aud` applies to all resource servers",
    ),
    ignored(
        "auth_oauth2.oauth_providers.$name.id",
        "a provider's ID is its name",
    ),
    set("auth_cache.$rest", "any", "", UNKNOWN, |d, rest, _| {
        unknown_key(d, BackendKind::Cache, "auth_cache", rest)
    }),
    set("auth_http.$rest", "any", "", UNKNOWN, |d, rest, _| {
        unknown_key(d, BackendKind::Http, "auth_http", rest)
    }),
    set("auth_ldap.$rest", "any", "", UNKNOWN, |d, rest, _| {
        unknown_key(d, BackendKind::Ldap, "auth_ldap", rest)
    }),
    set("auth_oauth2.$rest", "any", "", UNKNOWN, |d, rest, _| {
        unknown_key(d, BackendKind::OAuth2, "auth_oauth2", rest)
    }),
];
