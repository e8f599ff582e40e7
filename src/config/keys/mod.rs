//! The table of keys: what each means, its unit, its default, and what is done with it.
//!
//! In a pattern `$n` stands for one segment of the caller's choice, a last `*` for each of the row's names, or for anything if
//! it has none: that is for what is not served at all, where nothing can be mistyped. The first pattern that matches decides,
//! so an exact key stands before the pattern that would also take it. Shape: one file of rows for each
//! subject; [`super::draft`] is what they write to. docs/configuration.md is made from these rows.

mod accepted;
pub(super) mod defaults;
mod http;
mod limits;
pub(super) mod logs;
pub(super) mod network;
mod objects;
mod own;
mod queues;
pub(super) mod users;

use super::cluster;
use super::draft::Draft;
use super::value::Expected;

/// Whether a value was taken fully (`None`), or accepted with a remark.
pub type Remark = Option<&'static str>;
type Setter = fn(&mut Draft, &str, &str) -> Result<Remark, Expected>;

/// What is done with a key.
#[derive(Clone, Copy)]
pub enum Effect {
    /// Taken.
    Set(Setter),
    /// Accepted, so that files written for RabbitMQ start; has no effect, for this reason.
    Ignored(&'static str),
    /// A start without it would not be what was asked for.
    Refused(&'static str),
}

/// One row of the table.
#[derive(Clone, Copy)]
pub struct Key {
    /// Pattern.
    pub pattern: &'static str,
    /// What its `*` stands for, with blanks between; none: anything.
    pub names: &'static [&'static str],
    /// Unit or form of the value.
    pub unit: &'static str,
    /// Default, as it would be written.
    pub default: &'static str,
    /// What it decides, in a few words.
    pub about: &'static str,
    /// What it does.
    pub effect: Effect,
    /// A changed value is taken at SIGHUP, without a restart.
    pub live: bool,
}

impl Key {
    /// This key's changes are taken at SIGHUP.
    pub(super) const fn live(self) -> Self {
        Self { live: true, ..self }
    }

    /// This key's `*` stands for these names only.
    pub(super) const fn named(self, names: &'static [&'static str]) -> Self {
        Self { names, ..self }
    }

    /// What its `*` stands for.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.names.iter().flat_map(|some| some.split_whitespace())
    }
}

pub(super) const fn set(
    pattern: &'static str,
    unit: &'static str,
    default: &'static str,
    about: &'static str,
    f: Setter,
) -> Key {
    Key {
        pattern,
        names: &[],
        unit,
        default,
        about,
        effect: Effect::Set(f),
        live: false,
    }
}

pub(super) const fn ignored(pattern: &'static str, why: &'static str) -> Key {
    Key {
        pattern,
        names: &[],
        unit: "any",
        default: "",
        about: "",
        effect: Effect::Ignored(why),
        live: false,
    }
}

const fn refused(pattern: &'static str, why: &'static str) -> Key {
    Key {
        pattern,
        names: &[],
        unit: "none",
        default: "",
        about: "",
        effect: Effect::Refused(why),
        live: false,
    }
}

/// Keys of RabbitMQ's TLS listeners that are not listed one by one.
const TLS_REST: &str = "bypass_pem_cache cacerts.$name cert crl_sources.$n crl_sources.$n.path crl_sources.$n.timeout dh dhfile \
                        groups.$n key.DSAPrivateKey key.PrivateKeyInfo key.RSAPrivateKey log_alert log_level psk_identity \
                        reuse_session reuse_sessions sni";
/// The others of them.
const TLS_LISTED: &str = "cacertfile certfile ciphers.$n client_renegotiation crl_check depth fail_if_no_peer_cert \
                          honor_cipher_order honor_ecc_order keyfile password secure_renegotiate verify versions.$n";
/// Keys of its HTTP listeners.
const HTTP_SERVER: &str = "backlog compress idle_timeout inactivity_timeout max_connections max_keepalive request_timeout \
                           shutdown_timeout";

/// A subject and its rows.
pub type Chapter = (&'static str, &'static [Key]);

/// Every key by subject, in the order in which patterns are tried.
pub static CHAPTERS: [Chapter; 18] = [
    ("AMQP listeners", network::KEYS),
    ("TLS for AMQP", network::AMQP_TLS),
    ("Users and logins", users::KEYS),
    ("Defaults for new vhosts", defaults::KEYS),
    ("Limits", limits::KEYS),
    ("Queues and exchanges", objects::KEYS),
    ("Management API", http::MANAGEMENT),
    ("TLS for the management API", network::MANAGEMENT_TLS),
    (
        "TLS for the management API, older names",
        network::MANAGEMENT_OLD_TLS,
    ),
    ("Prometheus", http::PROMETHEUS),
    ("TLS for Prometheus", network::PROMETHEUS_TLS),
    ("SQS, SNS and CMQ", queues::KEYS),
    ("TLS for SQS, SNS and CMQ", network::HTTP_TLS),
    ("Time limits for HTTP", http::TIME_LIMITS),
    ("Logging", logs::KEYS),
    ("Clustering", cluster::KEYS),
    ("Definitions, storage and tracing", own::KEYS),
    ("Other RabbitMQ keys", accepted::KEYS),
];

/// Every key.
pub fn all() -> impl Iterator<Item = &'static Key> {
    CHAPTERS.iter().flat_map(|(_, rows)| rows.iter())
}

/// Text that is not empty.
pub(super) fn text(field: &mut String, value: &str) -> Result<Remark, Expected> {
    if value.is_empty() {
        return Err("a non-empty value".to_owned());
    }
    value.clone_into(field);
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    #[test]
    fn the_written_defaults_are_the_defaults() {
        let mut draft = Draft::new("rabbit@localhost".to_owned());
        let mut set = 0;
        for row in all() {
            // Where a listener would be if it were asked for; saying so asks for it.
            let asks = row.pattern.ends_with(".ssl.port") || row.pattern.ends_with(".ssl.ip");
            let plain = !row.pattern.contains('$') && !row.default.contains(' ') && !asks;
            if let (Effect::Set(f), true) = (row.effect, plain && !row.default.is_empty()) {
                f(&mut draft, "", row.default).unwrap_or_else(|e| panic!("{}: {e}", row.pattern));
                set += 1;
            }
        }
        assert!(set > 25);
        assert_eq!(draft.finish().unwrap(), Config::default());
    }

    #[test]
    fn every_key_that_is_taken_says_what_it_decides() {
        for row in all() {
            let taken = matches!(row.effect, Effect::Set(_));
            assert_eq!(taken, !row.about.is_empty(), "{}", row.pattern);
        }
    }
}
