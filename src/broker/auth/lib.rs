//! The authentication backends of `auth_backends`: internal, OAuth 2, LDAP, HTTP, and the cache in front of them.
//!
//! [`Authentication`] is the node's one [`leveret_core::Authenticator`], so every protocol uses the same chain. A backend that fails or
//! does not respond in time denies. No password or token is logged or appears in an error.

mod backend;
mod cache;
mod chain;
mod decisions;
mod explain;
mod health;
mod http_backend;
mod ldap;
mod oauth;
mod settings;

pub use chain::{AuthSetupError, Authentication};
pub use health::BackendStatus;
pub use ldap::{LdapQuery, LdapText};
pub use oauth::{BrowserLogin, BrowserLoginError};
pub use settings::{
    AuthSettings, AuthTls, BackendKind, BackendPair, BrowserLoginSettings, CacheSettings,
    HttpAuthSettings, LdapBind, LdapSettings, OAuthSettings, ProviderSettings,
    ResourceServerSettings, SecretText,
};
