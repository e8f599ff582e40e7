//! The settings of the backends. The comments name the configuration keys.

use std::collections::BTreeMap;
use std::time::Duration;

use leveret_net::tls::{TlsClient, TlsClientOptions, TlsError};

use crate::ldap::LdapQuery;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// A password, client secret or key. It is hidden in debug output.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretText(pub String);

impl std::fmt::Debug for SecretText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// A kind of backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackendKind {
    /// The users in the topology.
    #[default]
    Internal,
    /// The same users, but only for connections from localhost.
    InternalLoopback,
    /// JSON Web Tokens.
    OAuth2,
    /// An LDAP directory.
    Ldap,
    /// An HTTP service.
    Http,
    /// [`CacheSettings::backend`], with its results cached.
    Cache,
}

impl BackendKind {
    /// Parses RabbitMQ's short name or module name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Some(
            match name.strip_prefix("rabbit_auth_backend_").unwrap_or(name) {
                "internal" => Self::Internal,
                "internal_loopback" => Self::InternalLoopback,
                "oauth" | "oauth2" => Self::OAuth2,
                "ldap" => Self::Ldap,
                "http" => Self::Http,
                "cache" => Self::Cache,
                _ => return None,
            },
        )
    }

    /// Returns the short name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Internal => "internal",
            Self::InternalLoopback => "internal_loopback",
            Self::OAuth2 => "oauth2",
            Self::Ldap => "ldap",
            Self::Http => "http",
            Self::Cache => "cache",
        }
    }
}

/// One entry of a chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendPair {
    /// The backend that checks the credentials.
    pub authn: BackendKind,
    /// The backend that decides the permissions.
    pub authz: BackendKind,
}

/// The settings of all backends.
#[derive(Clone, Debug, PartialEq)]
pub struct AuthSettings {
    /// `auth_backends`, in order.
    pub backends: Vec<BackendPair>,
    /// `http_dispatch.auth_backends`. If it is empty, HTTP requests use `backends`.
    pub request_backends: Vec<BackendPair>,
    /// The time limit of a request to a backend that has no setting of its own.
    pub timeout: Duration,
    /// `auth_cache`
    pub cache: CacheSettings,
    /// `auth_http`
    pub http: HttpAuthSettings,
    /// `auth_ldap`
    pub ldap: LdapSettings,
    /// `auth_oauth2` and `management.oauth_*`
    pub oauth: OAuthSettings,
}

impl Default for AuthSettings {
    fn default() -> Self {
        Self {
            backends: vec![BackendPair::default()],
            request_backends: Vec::new(),
            timeout: TIMEOUT_DEFAULT,
            cache: CacheSettings::default(),
            http: HttpAuthSettings::default(),
            ldap: LdapSettings::default(),
            oauth: OAuthSettings::default(),
        }
    }
}

impl AuthSettings {
    /// Returns whether a chain names this backend, directly or behind the cache.
    #[must_use]
    pub fn uses(&self, kind: BackendKind) -> bool {
        let names = |pair: &BackendPair, kind| pair.authn == kind || pair.authz == kind;
        let is_listed = |kind| {
            self.backends
                .iter()
                .chain(&self.request_backends)
                .any(|pair| names(pair, kind))
        };
        is_listed(kind) || (is_listed(BackendKind::Cache) && names(&self.cache.backend, kind))
    }

    /// Returns the backends that have settings but are in no chain.
    #[must_use]
    pub fn unused(&self) -> Vec<BackendKind> {
        let configured = [
            (BackendKind::Cache, self.cache != CacheSettings::default()),
            (BackendKind::Http, self.http != HttpAuthSettings::default()),
            (BackendKind::Ldap, self.ldap != LdapSettings::default()),
            (BackendKind::OAuth2, self.oauth != OAuthSettings::default()),
        ];
        configured
            .into_iter()
            .filter(|(kind, is_set)| *is_set && !self.uses(*kind))
            .map(|(kind, _)| kind)
            .collect()
    }
}

/// The settings of the cache backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheSettings {
    /// `cached_backend`. It is never the cache itself.
    pub backend: BackendPair,
    /// `cache_ttl`
    pub ttl: Duration,
    /// `cache_refusals`. Failures are never cached.
    pub refusals: bool,
}

impl Default for CacheSettings {
    fn default() -> Self {
        Self {
            backend: BackendPair::default(),
            ttl: Duration::from_secs(15),
            refusals: false,
        }
    }
}

/// The TLS settings of the connections to a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthTls {
    /// The files. Without `authorities`, the host's CA certificates apply.
    pub files: TlsClientOptions,
    /// `verify = verify_none`
    pub accepts_any_server: bool,
}

impl AuthTls {
    pub(crate) fn client_config(&self) -> Result<TlsClient, TlsError> {
        let options = TlsClientOptions {
            verify: !self.accepts_any_server,
            ..self.files.clone()
        };
        options.open()
    }
}

/// The settings of the HTTP backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpAuthSettings {
    /// `http_method = post`
    pub post: bool,
    /// `user_path`, `vhost_path`, `resource_path` and `topic_path`.
    pub urls: [String; 4],
    /// `request_timeout`
    pub timeout: Option<Duration>,
    /// `ssl_options`
    pub tls: AuthTls,
}

impl Default for HttpAuthSettings {
    fn default() -> Self {
        let urls = ["user", "vhost", "resource", "topic"]
            .map(|path| format!("http://localhost:8000/auth/{path}"));
        Self {
            post: false,
            urls,
            timeout: None,
            tls: AuthTls::default(),
        }
    }
}

/// The identity under which an LDAP search runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LdapBind {
    /// The user who is logging in.
    #[default]
    AsUser,
    /// No identity.
    Anonymous,
    /// A service account: its DN and password.
    Account(String, SecretText),
}

/// The settings of the LDAP backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LdapSettings {
    /// `servers`, in order. A host may have its own port.
    pub servers: Vec<String>,
    /// `port`
    pub port: u16,
    /// `use_ssl`
    pub use_tls: bool,
    /// `use_starttls`
    pub use_starttls: bool,
    /// `ssl_options`
    pub tls: AuthTls,
    /// `timeout`
    pub timeout: Option<Duration>,
    /// `connection_pool_size`
    pub pool_size: usize,
    /// `idle_timeout`. `None` keeps idle connections.
    pub idle_timeout: Option<Duration>,
    /// `log`
    pub logs_queries: bool,
    /// `user_dn_pattern`
    pub user_dn_pattern: String,
    /// `user_bind_pattern`
    pub user_bind_pattern: Option<String>,
    /// `dn_lookup_attribute`
    pub dn_lookup_attribute: Option<String>,
    /// `dn_lookup_base`
    pub dn_lookup_base: Option<String>,
    /// `dn_lookup_bind`
    pub dn_lookup_bind: LdapBind,
    /// `other_bind`
    pub other_bind: LdapBind,
    /// `group_lookup_base`
    pub group_lookup_base: Option<String>,
    /// `queries.vhost_access`, `queries.resource_access` and `queries.topic_access`.
    pub access_queries: [LdapQuery; 3],
    /// `queries.tags`
    pub tag_queries: Vec<(String, LdapQuery)>,
}

impl Default for LdapSettings {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            port: 389,
            use_tls: false,
            use_starttls: false,
            tls: AuthTls::default(),
            timeout: None,
            pool_size: 64,
            idle_timeout: Some(Duration::from_secs(300)),
            logs_queries: false,
            user_dn_pattern: "${username}".to_owned(),
            user_bind_pattern: None,
            dn_lookup_attribute: None,
            dn_lookup_base: None,
            dn_lookup_bind: LdapBind::AsUser,
            other_bind: LdapBind::AsUser,
            group_lookup_base: None,
            access_queries: [(); 3].map(|()| LdapQuery::Constant(true)),
            tag_queries: Vec::new(),
        }
    }
}

/// An authorisation server, or the keys of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProviderSettings {
    /// `issuer`
    pub issuer: Option<String>,
    /// `discovery_endpoint_path`
    pub discovery_path: Option<String>,
    /// `discovery_endpoint_params`
    pub discovery_parameters: BTreeMap<String, String>,
    /// `jwks_uri` and the other endpoints, by their names in a discovery document. They override that document.
    pub endpoints: BTreeMap<&'static str, String>,
    /// `signing_keys`, by ID. Each is a path, or the key itself as PEM or JSON.
    pub signing_keys: BTreeMap<String, SecretText>,
    /// `default_key`
    pub default_key: Option<String>,
    /// `algorithms`. Empty allows all.
    pub algorithms: Vec<String>,
    /// `https`
    pub tls: AuthTls,
}

/// The rules for the tokens of one audience. An unset value is inherited from [`OAuthSettings::server`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceServerSettings {
    /// `resource_server_id`, or `id`.
    pub id: Option<String>,
    /// `resource_server_type`
    pub kind: Option<String>,
    /// `scope_prefix`
    pub scope_prefix: Option<String>,
    /// `additional_scopes_key`
    pub additional_scopes_key: Option<String>,
    /// `scope_aliases`. The scopes are separated by spaces.
    pub scope_aliases: BTreeMap<String, String>,
    /// `preferred_username_claims`, in order.
    pub username_claims: Vec<String>,
    /// `oauth_provider_id`, or `default_oauth_provider`.
    pub provider: Option<String>,
}

/// The web UI's login for one resource server. An unset value is inherited from [`OAuthSettings::browser`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrowserLoginSettings {
    /// `id`
    pub id: Option<String>,
    /// `disabled`
    pub disabled: bool,
    /// `label`
    pub label: Option<String>,
    /// `oauth_client_id`
    pub client_id: Option<String>,
    /// `oauth_client_secret`
    pub client_secret: Option<SecretText>,
    /// `oauth_scopes`
    pub scopes: Option<String>,
    /// `oauth_provider_url`
    pub provider_url: Option<String>,
    /// `oauth_metadata_url`
    pub metadata_url: Option<String>,
    /// `oauth_initiated_logon_type = idp_initiated`
    pub starts_at_provider: Option<bool>,
    /// `oauth_authorization_endpoint_params`
    pub authorization_parameters: BTreeMap<String, String>,
    /// `oauth_token_endpoint_params`
    pub token_parameters: BTreeMap<String, String>,
}

/// The settings of the OAuth 2 backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OAuthSettings {
    /// The top-level resource server.
    pub server: ResourceServerSettings,
    /// `resource_servers`, by name.
    pub servers: BTreeMap<String, ResourceServerSettings>,
    /// The top-level provider.
    pub provider: ProviderSettings,
    /// `oauth_providers`, by name.
    pub providers: BTreeMap<String, ProviderSettings>,
    /// `verify_aud = false`
    pub accepts_any_audience: bool,
    /// `require_exp = false`
    pub accepts_no_expiry: bool,
    /// `leveret.auth.verify_issuer = true`, which requires that every provider has an issuer.
    pub verifies_issuer: bool,
    /// `leveret.auth.verify_issuer = false`
    pub accepts_any_issuer: bool,
    /// `scope_pattern_syntax = regex`
    pub regex_scopes: bool,
    /// `management.oauth_enabled`
    pub browser_enabled: bool,
    /// `management.oauth_disable_basic_auth = false`
    pub browser_offers_password: bool,
    /// The top-level `management.oauth_*` keys.
    pub browser: BrowserLoginSettings,
    /// `management.oauth_resource_servers`, by name.
    pub browsers: BTreeMap<String, BrowserLoginSettings>,
}
