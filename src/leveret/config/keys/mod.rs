//! The table of configuration keys, with each key's description, unit, default and effect.
//!
//! In a pattern, `$n` matches one freely chosen segment. A final `*` matches each of the row's names, or anything if the row has none. The
//! latter is used for wholly unsupported features, where typos do not matter. The first matching pattern applies, so an exact key must
//! precede any pattern that also matches it.
//!
//! Each subject has one file of rows, whose setters write to a [`super::draft`]. docs/configuration.md is generated from these rows.

mod accepted;
pub(super) mod auth;
mod balance;
mod certificates;
pub(super) mod declarations;
pub(super) mod defaults;
mod http;
mod limits;
mod links;
pub(super) mod logs;
pub(super) mod network;
mod objects;
mod own;
mod protocol_listeners;
mod protocols;
mod queues;
mod tier;
pub(super) mod users;

use std::collections::BTreeMap;

pub(super) use self::links::FIXED as FIXED_LINK_TLS;
use super::cluster;
use super::draft::ConfigDraft;
use super::value::{self, Expected};

/// `None` if a value took full effect, and otherwise a note for the log.
pub type Remark = Option<&'static str>;
/// Applies a value, given the name that the key's placeholder has matched.
type Apply = fn(&mut ConfigDraft, &str, &str) -> Result<Remark, Expected>;
/// Finds the field that a key sets.
type Field<T> = fn(&mut ConfigDraft) -> &mut T;

/// How a supported key applies its value.
#[derive(Clone, Copy)]
pub enum Setter {
    /// It stores a switch.
    Switch(Field<bool>),
    /// It stores a port.
    Port(Field<Option<u16>>),
    /// It has a function of its own.
    Function(Apply),
}

impl Setter {
    pub(super) fn apply(
        self,
        d: &mut ConfigDraft,
        name: &str,
        v: &str,
    ) -> Result<Remark, Expected> {
        match self {
            Self::Switch(field) => assign(field(d), value::switch(v)?),
            Self::Port(field) => assign(field(d), Some(value::number_u16(v)?)),
            Self::Function(apply) => apply(d, name, v),
        }
    }
}

/// How a key is handled.
#[derive(Clone, Copy)]
pub enum Effect {
    /// The key is supported.
    Set(Setter),
    /// The key is accepted so that RabbitMQ's files work, but has no effect, for this reason.
    Ignored(&'static str),
    /// The node refuses to start, because ignoring the key would contradict the operator's intent.
    Refused(&'static str),
}

/// One row of the table.
#[derive(Clone, Copy)]
pub struct ConfigKey {
    /// Pattern.
    pub pattern: &'static str,
    /// Space-separated names that `*` matches. If empty, it matches anything.
    pub names: &'static [&'static str],
    /// Unit or form of the value.
    pub unit: &'static str,
    /// Default, as it would be written.
    pub default: &'static str,
    /// A short description.
    pub about: &'static str,
    /// How the key is handled.
    pub effect: Effect,
    /// Whether a change takes effect on SIGHUP, without a restart.
    pub live: bool,
}

impl ConfigKey {
    /// Marks the key as reloadable on SIGHUP.
    pub(super) const fn live(self) -> Self {
        Self { live: true, ..self }
    }

    /// Restricts the key's `*` to these names.
    pub(super) const fn named(self, names: &'static [&'static str]) -> Self {
        Self { names, ..self }
    }

    /// Returns the names that `*` matches.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.names.iter().flat_map(|some| some.split_whitespace())
    }
}

const fn row(
    pattern: &'static str,
    unit: &'static str,
    default: &'static str,
    about: &'static str,
    effect: Effect,
) -> ConfigKey {
    ConfigKey {
        pattern,
        names: &[],
        unit,
        default,
        about,
        effect,
        live: false,
    }
}

pub(super) const fn set(
    pattern: &'static str,
    unit: &'static str,
    default: &'static str,
    about: &'static str,
    f: Apply,
) -> ConfigKey {
    let effect = Effect::Set(Setter::Function(f));
    row(pattern, unit, default, about, effect)
}

pub(super) const fn switch(
    pattern: &'static str,
    default: &'static str,
    about: &'static str,
    field: Field<bool>,
) -> ConfigKey {
    let effect = Effect::Set(Setter::Switch(field));
    row(pattern, "switch", default, about, effect)
}

const fn port(
    pattern: &'static str,
    default: &'static str,
    about: &'static str,
    field: Field<Option<u16>>,
) -> ConfigKey {
    let effect = Effect::Set(Setter::Port(field));
    row(pattern, "port", default, about, effect)
}

pub(super) const fn ignored(pattern: &'static str, reason: &'static str) -> ConfigKey {
    row(pattern, "any", "", "", Effect::Ignored(reason))
}

const fn refused(pattern: &'static str, reason: &'static str) -> ConfigKey {
    row(pattern, "none", "", "", Effect::Refused(reason))
}

/// Stores a value that takes full effect.
pub(super) fn assign<T>(field: &mut T, value: T) -> Result<Remark, Expected> {
    store(field, Ok(value))
}

/// Stores the result of parsing a value.
pub(super) fn store<T>(field: &mut T, value: Result<T, Expected>) -> Result<Remark, Expected> {
    *field = value?;
    Ok(None)
}

/// RabbitMQ's TLS options that have no row of their own.
const TLS_REST: &str = "bypass_pem_cache cacerts.$name cert dh dhfile \
                        groups.$n key.DSAPrivateKey key.PrivateKeyInfo key.RSAPrivateKey log_alert log_level psk_identity \
                        reuse_session reuse_sessions sni";
/// RabbitMQ's TLS options that have their own rows.
const TLS_LISTED: &str = "cacertfile certfile ciphers.$n client_renegotiation crl_check depth fail_if_no_peer_cert \
                          crl_sources.$n crl_sources.$n.path crl_sources.$n.timeout \
                          honor_cipher_order honor_ecc_order keyfile password secure_renegotiate verify versions.$n";
/// The note for the keys that only `stream.*` accepts.
pub(super) const UNSUPPORTED_STREAM_KEY: &str =
    "it is unknown, or it tunes RabbitMQ's stream storage or flow control";

/// Options of RabbitMQ's HTTP listeners.
const HTTP_SERVER: &str = "backlog compress idle_timeout inactivity_timeout max_connections max_keepalive request_timeout \
                           shutdown_timeout";

/// A subject and its rows.
pub type Chapter = (&'static str, &'static [ConfigKey]);

/// Every key by subject, in the order in which patterns are tried.
pub static CHAPTERS: [Chapter; 51] = [
    ("AMQP listeners", network::KEYS),
    ("TLS for AMQP", network::AMQP_TLS),
    ("The trust store", certificates::TRUST_STORE),
    ("AMQP 1.0", protocols::AMQP10),
    ("Web AMQP listeners", protocol_listeners::WEB_AMQP_KEYS),
    ("TLS for Web AMQP", network::WEB_AMQP_TLS),
    ("Stream listeners", protocol_listeners::STREAM_KEYS),
    ("The stream protocol", protocols::STREAM),
    ("MQTT listeners", protocol_listeners::MQTT_KEYS),
    ("MQTT", protocols::MQTT),
    ("STOMP listeners", protocol_listeners::STOMP_KEYS),
    ("STOMP", protocols::STOMP),
    ("Web MQTT listeners", protocol_listeners::WEB_MQTT_KEYS),
    ("TLS for Web MQTT", network::WEB_MQTT_TLS),
    ("Web STOMP listeners", protocol_listeners::WEB_STOMP_KEYS),
    ("TLS for Web STOMP", network::WEB_STOMP_TLS),
    ("Users and logins", users::KEYS),
    (
        "Authentication backends, the cache and the HTTP backend",
        auth::KEYS,
    ),
    ("TLS for the HTTP backend", auth::HTTP_TLS),
    ("LDAP", auth::ldap::KEYS),
    ("TLS for LDAP", auth::ldap::TLS_KEYS),
    ("OAuth 2: checks of tokens", auth::oauth::TOKENS),
    ("OAuth 2: the resource server", auth::oauth::SERVER),
    ("OAuth 2: the provider", auth::oauth::PROVIDER),
    ("OAuth 2: TLS for the provider", auth::oauth::PROVIDER_TLS),
    ("OAuth 2: the web UI", auth::oauth::BROWSER),
    ("OAuth 2: further resource servers", auth::oauth::SERVERS),
    ("OAuth 2: further providers", auth::oauth::PROVIDERS),
    (
        "OAuth 2: TLS for further providers",
        auth::oauth::PROVIDERS_TLS,
    ),
    (
        "OAuth 2: the web UI with several resource servers",
        auth::oauth::BROWSERS,
    ),
    ("Other keys of authentication backends", auth::REST),
    ("Defaults for new vhosts", defaults::KEYS),
    ("Limits", limits::KEYS),
    ("Queues and exchanges", objects::KEYS),
    ("HTTP API", http::MANAGEMENT),
    ("TLS for the HTTP API", network::MANAGEMENT_TLS),
    (
        "TLS for the HTTP API, older names",
        network::MANAGEMENT_OLD_TLS,
    ),
    ("Prometheus", http::PROMETHEUS),
    ("TLS for Prometheus", network::PROMETHEUS_TLS),
    ("SQS, SNS and CMQ", queues::KEYS),
    (
        "Access keys, queues and topics at startup",
        declarations::KEYS,
    ),
    ("TLS for SQS, SNS and CMQ", network::HTTP_TLS),
    ("TLS for shovels, federation and migration", links::TLS),
    ("Time limits for HTTP", http::TIME_LIMITS),
    ("Logging", logs::KEYS),
    ("Clustering", cluster::KEYS),
    (
        "The cluster's secret, and TLS between nodes",
        cluster::security::KEYS,
    ),
    ("Scheduling and failover", balance::KEYS),
    ("Tiered storage", tier::KEYS),
    ("Definitions, storage and tracing", own::KEYS),
    ("Other RabbitMQ keys", accepted::KEYS),
];

/// Every key.
pub fn all() -> impl Iterator<Item = &'static ConfigKey> {
    CHAPTERS.iter().flat_map(|(_, rows)| rows.iter())
}

/// Sets `field` to a non-empty value.
pub(super) fn text(field: &mut String, value: &str) -> Result<Remark, Expected> {
    assign(field, non_empty(value)?.to_owned())
}

fn non_empty(value: &str) -> Result<&str, Expected> {
    let text = (!value.is_empty()).then_some(value);
    text.ok_or_else(|| "a non-empty value".to_owned())
}

/// Like [`text`], for an optional field.
fn some(field: &mut Option<String>, value: &str) -> Result<Remark, Expected> {
    text(field.insert(String::new()), value)
}

/// The entries of a numbered list, by their [`position`].
pub(super) type Numbered<T> = BTreeMap<(u64, String), T>;

/// Orders the names of a list: numbers first, then the others alphabetically.
fn position(name: &str) -> (u64, String) {
    (name.parse().unwrap_or(u64::MAX), name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    #[test]
    fn documented_defaults_match_the_default_config() {
        let mut draft = ConfigDraft::new("rabbit@localhost".to_owned());
        let mut set = 0;
        for row in all() {
            // Setting the port or address of a listener that is off enables it, even with the default value.
            let is_address = row.pattern.ends_with(".port") || row.pattern.ends_with(".ip");
            let enables =
                is_address && (row.pattern.contains(".ssl.") || row.pattern.starts_with("web_"));
            let plain = !row.pattern.contains('$') && !row.default.contains(' ') && !enables;
            if let (Effect::Set(f), true) = (row.effect, plain && !row.default.is_empty()) {
                f.apply(&mut draft, "", row.default)
                    .unwrap_or_else(|e| panic!("{}: {e}", row.pattern));
                set += 1;
            }
        }
        assert!(set > 25);
        assert_eq!(draft.finish().unwrap(), Config::default());
    }

    #[test]
    fn every_supported_key_has_a_description() {
        for row in all() {
            let supported = matches!(row.effect, Effect::Set(_));
            assert_eq!(supported, !row.about.is_empty(), "{}", row.pattern);
        }
    }
}
