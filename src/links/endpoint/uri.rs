//! Parses the URI of a broker: `amqp://user:password@host:port/vhost?heartbeat=…`.
//!
//! As in RabbitMQ's Erlang client, a URI without a host refers to the local cluster. Files named in the query are not opened here.

use std::net::IpAddr;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

use leveret_net::tls::TlsClientOptions;

/// The default ports without and with TLS.
const DEFAULT_PORTS: [u16; 2] = [5672, 5671];
/// The vhost of a URI that names none.
const DEFAULT_VHOST: &str = "/";

/// A parsed AMQP URI.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerUri {
    /// The URI without credentials and query, which is safe to display.
    pub redacted: String,
    /// The host and port. `None` means the local cluster.
    pub host: Option<(String, u16)>,
    /// Name and password, if any.
    pub login: Option<(String, String)>,
    /// Its vhost.
    pub vhost: String,
    /// Whether the URI names the vhost, which is otherwise `/`.
    pub names_vhost: bool,
    /// The query parameters that have no effect.
    pub ignored: Vec<String>,
    /// The TLS options of an `amqps` URI.
    pub tls: Option<UriTls>,
    /// Whether to use the SASL EXTERNAL mechanism.
    pub external: bool,
    /// The heartbeat interval in seconds. 0 disables heartbeats.
    pub heartbeat: Option<u16>,
    /// The connection timeout in milliseconds.
    pub connection_timeout: Option<u64>,
    /// The maximum number of channels.
    pub channel_max: Option<u16>,
    /// The maximum frame size in bytes.
    pub frame_max: Option<u32>,
    /// AMQP 1.0: whether to use the SASL ANONYMOUS mechanism.
    pub anonymous: bool,
    /// AMQP 1.0: the `hostname` of `open`. RabbitMQ takes the vhost from it.
    pub hostname: Option<String>,
    /// AMQP 1.0: the ID of this side's container.
    pub container_id: Option<String>,
    /// AMQP 1.0: the idle timeout. 0 disables it.
    pub idle_timeout_ms: Option<u32>,
}

/// The TLS parameters in the query of an `amqps` URI.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UriTls {
    /// `cacertfile`
    pub authorities: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    password: Option<String>,
    verify: Option<bool>,
    depth: Option<u16>,
    server_name: Option<String>,
}

/// Leaves out the key's password.
impl std::fmt::Debug for UriTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("UriTls");
        shown.field("verify", &self.verify).finish_non_exhaustive()
    }
}

impl UriTls {
    /// Returns the options for a connection to `host`. Each parameter that the URI lacks comes from the node's `defaults`.
    pub(crate) fn with_defaults(
        &self,
        defaults: &TlsClientOptions,
        host: &str,
    ) -> TlsClientOptions {
        let (own, defaults) = (self.clone(), defaults.clone());
        // The default key belongs to the default certificate.
        let default_key = defaults.key.filter(|_| own.certificate.is_none());
        let mut options = TlsClientOptions {
            authorities: own.authorities.or(defaults.authorities),
            certificate: own.certificate.or(defaults.certificate),
            key: own.key.or(default_key),
            password: own.password.or(defaults.password),
            verify: own.verify.unwrap_or(defaults.verify),
            depth: own.depth.or(defaults.depth),
            ..defaults
        };
        match own.server_name {
            Some(name) => options.set_server_name(&name),
            // As in RabbitMQ, the default server name applies only to a host that is an IP address.
            None if host.parse::<IpAddr>().is_err() => {
                (options.server_name, options.accepts_any_name) = (None, false);
            }
            None => {}
        }
        options
    }
}

fn percent_decode(text: &str) -> Result<String, String> {
    let text = percent_decode_str(text).decode_utf8();
    text.map(Into::into).map_err(|_| "not UTF-8".to_owned())
}

fn number<T: std::str::FromStr>(key: &str, value: &str) -> Result<T, String> {
    value
        .parse()
        .map_err(|_| format!("{key} is not a number in the allowed range: {value}"))
}

/// A text is not an AMQP URI.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{redacted}\" not a valid URI: {reason}")]
pub struct InvalidUri {
    /// The text, without credentials and query.
    pub redacted: String,
    /// The first problem in it.
    pub reason: String,
}

impl BrokerUri {
    /// Returns the local vhost that the URI opens without credentials. The user who stores the URI must have access to it.
    #[must_use]
    pub fn trusted_vhost(&self) -> Option<&str> {
        (self.host.is_none() && self.login.is_none()).then_some(&*self.vhost)
    }

    /// Returns the URI of a vhost in this cluster, for the broker's own use.
    #[must_use]
    pub fn local(vhost: &str) -> Self {
        Self {
            redacted: "amqp://".to_owned(),
            vhost: vhost.to_owned(),
            names_vhost: true,
            ..Self::default()
        }
    }

    /// Parses a URI.
    ///
    /// # Errors
    /// The URI is malformed, or has an unsupported scheme or option.
    pub fn parse(text: &str) -> Result<Self, InvalidUri> {
        let redacted = redact(text);
        read(text, redacted.clone()).map_err(|reason| {
            // An `@` in the path or query may end a password that contains `/` or `?`. Any part of the URI, and the values that
            // `reason` quotes, could then belong to the password.
            let rest = split_scheme(text).map_or(text, |(_, rest)| rest);
            if rest.find(['/', '?']).is_some_and(|at| rest[at..].contains('@')) {
                let reason = "expected amqp://user:password@host:port/vhost, with `/`, `?` and `@` percent-encoded in each part";
return InvalidUri { redacted: "(hidden)".to_owned(), reason: reason.to_owned() };
            }
            InvalidUri { redacted, reason }
        })
    }
}

/// Splits the text at `://`, if a scheme precedes it.
fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let is_scheme = |scheme: &str| {
        scheme
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    text.split_once("://")
        .filter(|(scheme, _)| is_scheme(scheme))
}

/// Removes the credentials and query, even if the text is not a valid URI.
fn redact(text: &str) -> String {
    let text = text.split('?').next().unwrap_or_default();
    let Some((scheme, rest)) = split_scheme(text) else {
        return text.rsplit('@').next().unwrap_or_default().to_owned();
    };
    let end = rest.find('/').unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    let host = authority.rsplit('@').next().unwrap_or_default();
    format!("{scheme}://{host}{path}")
}

fn read(text: &str, redacted: String) -> Result<BrokerUri, String> {
    let (scheme, rest) = split_scheme(text).ok_or("no scheme")?;
    let tls = match scheme {
        "amqp" => None,
        "amqps" => Some(UriTls::default()),
        other => return Err(format!("unexpected URI scheme \"{other}\"")),
    };
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (login, host_port) = match authority.rsplit_once('@') {
        Some((login, host_port)) => {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            (
                Some((percent_decode(user)?, percent_decode(password)?)),
                host_port,
            )
        }
        None => (None, authority),
    };
    let vhost = match path {
        "" => DEFAULT_VHOST.to_owned(),
        path if path.contains('/') => return Err("more than one segment for the vhost".to_owned()),
        path => percent_decode(path)?,
    };
    let mut uri = BrokerUri {
        redacted,
        host: host(host_port, DEFAULT_PORTS[usize::from(tls.is_some())])?,
        login,
        vhost,
        names_vhost: !path.is_empty(),
        tls,
        ..BrokerUri::default()
    };
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        uri.set(key, percent_decode(value)?)?;
    }
    Ok(uri)
}

/// Parses `host`, `host:port`, `[address]:port` or an empty string.
fn host(host_port: &str, default: u16) -> Result<Option<(String, u16)>, String> {
    let (host, port) = match host_port.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once(']').ok_or("unbalanced bracket")?;
            (address.to_owned(), port)
        }
        None => {
            let at = host_port.find(':').unwrap_or(host_port.len());
            (percent_decode(&host_port[..at])?, &host_port[at..])
        }
    };
    let port = match port.strip_prefix(':').unwrap_or(port) {
        "" => default,
        digits => number("the port", digits)?,
    };
    match (host.is_empty(), host_port.is_empty()) {
        (true, false) => Err("a port without a host".to_owned()),
        (true, true) => Ok(None),
        (false, _) => Ok(Some((host, port))),
    }
}

impl BrokerUri {
    fn set(&mut self, key: &str, value: String) -> Result<(), String> {
        match key {
            "heartbeat" => self.heartbeat = Some(number(key, &value)?),
            "connection_timeout" => self.connection_timeout = Some(number(key, &value)?),
            "channel_max" => self.channel_max = Some(number(key, &value)?),
            "hostname" => self.hostname = Some(value),
            "container_id" => self.container_id = Some(value),
            "idle_time_out" => self.idle_timeout_ms = Some(number(key, &value)?),
            "sasl" if value == "external" => self.external = true,
            "sasl" => self.anonymous = value == "anon",
            "frame_max" | "max_frame_size" => self.frame_max = Some(number(key, &value)?),
            "auth_mechanism" => match value.to_ascii_lowercase().as_str() {
                "external" => self.external = true,
                "plain" | "amqplain" => {}
                _ => return Err(format!("unknown auth_mechanism {value}")),
            },
            _ => return self.set_tls(key, value),
        }
        Ok(())
    }

    fn set_tls(&mut self, key: &str, value: String) -> Result<(), String> {
        // RabbitMQ accepts and ignores TLS parameters on an `amqp` URI.
        let mut unused = UriTls::default();
        let mut is_ignored = self.tls.is_none();
        let tls = self.tls.as_mut().unwrap_or(&mut unused);
        match key {
            "cacertfile" => tls.authorities = Some(PathBuf::from(value)),
            "certfile" => tls.certificate = Some(PathBuf::from(value)),
            "keyfile" => tls.key = Some(PathBuf::from(value)),
            "password" => tls.password = Some(value),
            "server_name_indication" => tls.server_name = Some(value),
            "depth" => tls.depth = Some(number(key, &value)?),
            "verify" => match value.as_str() {
                "verify_peer" => tls.verify = Some(true),
                "verify_none" => tls.verify = Some(false),
                _ => return Err(format!("unknown verify {value}")),
            },
            // Ignore `fail_if_no_peer_cert`, and parameters that RabbitMQ does not know either.
            _ => is_ignored = true,
        }
        self.ignored.extend(is_ignored.then(|| key.to_owned()));
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn parses_host_credentials_vhost_and_query() {
        let uri = BrokerUri::parse(
            "amqps://a%20b:p%40ss:w@[::1]:77/v%2Fh?heartbeat=5&verify=verify_peer&cacertfile=/a/b",
        );
        let uri = uri.unwrap();
        assert_eq!(uri.host, Some(("::1".into(), 77)));
        assert_eq!(uri.login, Some(("a b".into(), "p@ss:w".into())));
        assert_eq!(uri.vhost, "v/h");
        assert_eq!(uri.heartbeat, Some(5));
        let tls = uri.tls.unwrap();
        assert_eq!(tls.verify, Some(true));
        assert_eq!(tls.authorities, Some("/a/b".into()));
        assert_eq!(uri.redacted, "amqps://[::1]:77/v%2Fh");
    }

    fn tls_options(text: &str, defaults: &TlsClientOptions) -> TlsClientOptions {
        let uri = BrokerUri::parse(text).unwrap();
        uri.tls
            .unwrap()
            .with_defaults(defaults, &uri.host.unwrap().0)
    }

    #[test]
    fn server_is_verified_unless_the_uri_or_else_the_node_says_verify_none() {
        let lenient = TlsClientOptions {
            verify: false,
            ..TlsClientOptions::default()
        };
        for (query, expected) in [
            ("", [true, false]),
            ("cacertfile=/ca", [true, false]),
            ("verify=verify_peer", [true, true]),
            ("verify=verify_none", [false, false]),
        ] {
            let verifies = |defaults| tls_options(&format!("amqps://h?{query}"), defaults).verify;
            assert_eq!(
                [&TlsClientOptions::default(), &lenient].map(verifies),
                expected,
                "{query}"
            );
        }
    }

    #[test]
    fn each_tls_parameter_replaces_only_its_own_default() {
        let defaults = TlsClientOptions {
            authorities: Some("/ca".into()),
            certificate: Some("/own".into()),
            key: Some("/key".into()),
            server_name: Some("paris".into()),
            ..TlsClientOptions::default()
        };
        assert_eq!(tls_options("amqps://[::1]", &defaults), defaults);
        let expected = TlsClientOptions {
            authorities: Some("/other".into()),
            server_name: None,
            ..defaults.clone()
        };
        assert_eq!(
            tls_options("amqps://rome?cacertfile=/other", &defaults),
            expected
        );
        assert_eq!(
            tls_options("amqps://rome?certfile=/both", &defaults).key,
            None
        );
        assert!(
            tls_options("amqps://rome?server_name_indication=disable", &defaults).accepts_any_name
        );
    }

    #[test]
    fn uri_without_a_host_means_the_local_cluster() {
        for (text, vhost, login) in [
            ("amqp://", "/", None),
            ("amqp:///v", "v", None),
            ("amqp:///%2F", "/", None),
            ("amqp://u:p@/v", "v", Some(("u".to_owned(), "p".to_owned()))),
        ] {
            let uri = BrokerUri::parse(text).unwrap();
            assert_eq!(
                (uri.host, &*uri.vhost, uri.login),
                (None, vhost, login),
                "{text}"
            );
        }
    }

    #[test]
    fn port_and_vhost_have_defaults_and_unknown_parameters_are_ignored() {
        let port = |text| BrokerUri::parse(text).unwrap().host.unwrap().1;
        assert_eq!(port("amqp://h"), 5672);
        assert_eq!(port("amqps://h"), 5671);
        assert_eq!(port("amqp://h:1/"), 1);
        assert_eq!(BrokerUri::parse("amqp://h").unwrap().vhost, "/");
        assert_eq!(
            BrokerUri::parse("amqp://h?dummy=x&depth=3&verify=verify_none")
                .unwrap()
                .tls,
            None
        );
    }

    #[test]
    fn invalid_uri_is_refused_without_revealing_the_password() {
        for text in [
            "h:p@x",
            "http://u:secret@h",
            "amqp://u:secret@h:99999",
            "amqp://u:secret@:1",
            "amqp://u:secret@h/a/b",
            "amqp://u:secret@h?frame_max=x",
            "amqp://u:secret@h?auth_mechanism=magic",
            "amqp://u:secret@[::1/v",
            "amqp://u:%ff@h",
            "u:secret@h",
            "amqp:/u:secret@h",
            "u:secret://secret@h",
            "amqp://u:secret/secret@h",
            "amqp://u:secret?secret@h/v",
            "amqp://u:1/secret@h/v",
            "amqp://u:p@secret/secret@h/v",
            "amqps://h?password=secret@secret&frame_max=x",
        ] {
            let error = BrokerUri::parse(text).unwrap_err().to_string();
            assert!(error.contains("not a valid URI"), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
