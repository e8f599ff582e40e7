//! Configuration from RabbitMQ's environment variables, which override the files.
//!
//! `rabbitmq-env.conf` sets the same variables without the `RABBITMQ_` prefix, one shell assignment per line. The file is not executed, so
//! only plain values are accepted. docs/configuration.md is generated from [`VARIABLES`].

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::draft::ConfigDraft;
use super::file::{ConfigError, ConfigLocation};
use super::read::text_of;
use super::source::Note;
use super::terms::{self, ErlangTerm};
use super::{Config, LogFormat, value};

/// Reads a variable.
pub type Env<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// The supported variables and their descriptions.
pub static VARIABLES: &[(&str, &str)] = &[
    (
        "RABBITMQ_CONFIG_FILE",
        "configuration file, with or without its extension; default `/etc/rabbitmq/rabbitmq`",
    ),
    (
        "RABBITMQ_CONFIG_FILES",
        "directory of additional configuration files; default `/etc/rabbitmq/conf.d`",
    ),
    (
        "RABBITMQ_CONF_ENV_FILE",
        "file that sets these variables, without the `RABBITMQ_` prefix; default `/etc/rabbitmq/rabbitmq-env.conf`",
    ),
    (
        "RABBITMQ_ADVANCED_CONFIG_FILE",
        "settings in Erlang terms, default `/etc/rabbitmq/advanced.config`; they override the other files",
    ),
    (
        "RABBITMQ_ENABLED_PLUGINS",
        "comma-separated list of plugins, instead of the enabled plugins file",
    ),
    (
        "RABBITMQ_ENABLED_PLUGINS_FILE",
        "list of plugins, default `/etc/rabbitmq/enabled_plugins`; if it exists, `rabbitmq_management` and \
         `rabbitmq_prometheus` are enabled only if they are listed, or required by a listed plugin",
    ),
    (
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
        "`-rabbit key value …` arguments are read as settings, which files override; likewise `_SERVER_ERL_ARGS`, `_SERVER_START_ARGS`",
    ),
    (
        "RABBITMQ_NODENAME",
        "node name; default `rabbit@` followed by the host name",
    ),
    (
        "RABBITMQ_USE_LONGNAME",
        "if `true`, the node name contains the fully qualified host name",
    ),
    (
        "RABBITMQ_NODE_IP_ADDRESS",
        "IP address of the listeners that specify only a port",
    ),
    (
        "RABBITMQ_NODE_PORT",
        "AMQP port if no listener is configured",
    ),
    (
        "RABBITMQ_DIST_PORT",
        "inter-node port; default the AMQP port plus 20000",
    ),
    (
        "RABBITMQ_ERLANG_COOKIE",
        "shared secret of the cluster, like `leveret.cluster.secret`; if neither is set, it is read from `$HOME/.erlang.cookie`",
    ),
    ("RABBITMQ_DEFAULT_USER", "as `default_user`"),
    ("RABBITMQ_DEFAULT_PASS", "as `default_pass`"),
    ("RABBITMQ_DEFAULT_VHOST", "as `default_vhost`"),
    (
        "LEVERET_DEFAULT_ACCESS_KEY_ID",
        "ID of an access key for the default user, with which SQS, SNS and CMQ clients sign their requests",
    ),
    (
        "LEVERET_DEFAULT_SECRET_ACCESS_KEY",
        "secret of that access key",
    ),
    ("LEVERET_DEFAULT_QUEUES", "queues to create at start-up"),
    ("RABBITMQ_MNESIA_DIR", "data directory"),
    (
        "RABBITMQ_MNESIA_BASE",
        "parent of the data directory, which is then named `leveret`",
    ),
    (
        "RABBITMQ_LOG",
        "log levels and format: `debug`, `connection=debug`, `+json`, `-json`",
    ),
    ("RABBITMQ_LOG_BASE", "as `log.dir`"),
    (
        "RABBITMQ_LOGS",
        "log file, like `log.file`; `-` logs to standard output only",
    ),
    (
        "OTEL_EXPORTER_OTLP_ENDPOINT",
        "as `leveret.otlp.endpoint`, which overrides it",
    ),
    (
        "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
        "complete URL to which spans are posted; the other OTLP variables have a `_TRACES_` form too",
    ),
    (
        "OTEL_EXPORTER_OTLP_HEADERS",
        "headers for the OpenTelemetry collector, as `name=value,…` with percent-encoded values",
    ),
    (
        "OTEL_EXPORTER_OTLP_CERTIFICATE",
        "as `leveret.otlp.ssl.cacertfile`",
    ),
    (
        "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
        "as `leveret.otlp.ssl.certfile`",
    ),
    (
        "OTEL_EXPORTER_OTLP_CLIENT_KEY",
        "as `leveret.otlp.ssl.keyfile`",
    ),
    (
        "NOTIFY_SOCKET, WATCHDOG_USEC",
        "set by systemd; enables readiness and watchdog notifications",
    ),
];

/// RabbitMQ's Docker images refuse to start if one of these is set. So does Leveret, so that a secret is never silently ignored.
const REMOVED: [&str; 15] = [
    "RABBITMQ_DEFAULT_USER_FILE",
    "RABBITMQ_DEFAULT_PASS_FILE",
    "RABBITMQ_VM_MEMORY_HIGH_WATERMARK",
    "RABBITMQ_SSL_CACERTFILE",
    "RABBITMQ_SSL_CERTFILE",
    "RABBITMQ_SSL_KEYFILE",
    "RABBITMQ_SSL_DEPTH",
    "RABBITMQ_SSL_FAIL_IF_NO_PEER_CERT",
    "RABBITMQ_SSL_VERIFY",
    "RABBITMQ_MANAGEMENT_SSL_CACERTFILE",
    "RABBITMQ_MANAGEMENT_SSL_CERTFILE",
    "RABBITMQ_MANAGEMENT_SSL_KEYFILE",
    "RABBITMQ_MANAGEMENT_SSL_DEPTH",
    "RABBITMQ_MANAGEMENT_SSL_FAIL_IF_NO_PEER_CERT",
    "RABBITMQ_MANAGEMENT_SSL_VERIFY",
];

const ENV_FILE: &str = "/etc/rabbitmq/rabbitmq-env.conf";
const PLUGINS_FILE: &str = "/etc/rabbitmq/enabled_plugins";
const COOKIE_FILE: &str = ".erlang.cookie";

/// Collects errors in environment variables.
struct EnvErrors<'a>(&'a mut Vec<ConfigError>);

impl EnvErrors<'_> {
    fn add(&mut self, name: &str, expected: &str) {
        let (name, expected) = (name.to_owned(), expected.to_owned());
        self.0.push(ConfigError::Environment { name, expected });
    }
}

/// Reads `rabbitmq-env.conf` and returns its variables, with the `RABBITMQ_` prefix added.
pub(super) fn read_env_file(
    env: &Env<'_>,
    problems: &mut Vec<ConfigError>,
) -> BTreeMap<String, String> {
    let named = env("RABBITMQ_CONF_ENV_FILE");
    let path = PathBuf::from(named.as_deref().unwrap_or(ENV_FILE));
    let text = match text_of(&path) {
        Ok(text) => text,
        Err(error) if named.is_none() && error.kind() == ErrorKind::NotFound => {
            return BTreeMap::new();
        }
        Err(error) => {
            problems.push(ConfigError::Read { path, error });
            return BTreeMap::new();
        }
    };
    let source: Arc<str> = Arc::from(path.display().to_string());
    let mut found = BTreeMap::new();
    for (at, line) in text.lines().enumerate() {
        match parse_assignment(line) {
            Ok(None) => {}
            Ok(Some((name, value))) => {
                let name = name.strip_prefix("RABBITMQ_").unwrap_or(&name);
                found.insert(format!("RABBITMQ_{name}"), value);
            }
            Err(reason) => problems.push(ConfigError::Syntax {
                place: ConfigLocation {
                    source: Arc::clone(&source),
                    line: at + 1,
                },
                why: reason.to_owned(),
            }),
        }
    }
    found
}

fn parse_assignment(line: &str) -> Result<Option<(String, String)>, &'static str> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    let line = line.strip_prefix("export ").unwrap_or(line).trim();
    let (name, value) = line.split_once('=').ok_or("expected `NAME=value`")?;
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        return Err("expected `NAME=value`");
    }
    let quoted = |mark: char| value.len() > 1 && value.starts_with(mark) && value.ends_with(mark);
    let (bare, literal) = match (quoted('\''), quoted('"')) {
        (true, _) => (&value[1..value.len() - 1], true),
        (_, true) => (&value[1..value.len() - 1], false),
        _ => (value, false),
    };
    let needs_shell = !literal && bare.contains(['$', '`', '\\']);
    let several_words = bare == value && bare.contains([' ', ';', '"', '\'']);
    match needs_shell || several_words {
        true => Err("only a plain value is read; this file is not run by a shell"),
        false => Ok(Some((name.to_owned(), bare.to_owned()))),
    }
}

/// Applies the environment variables, overriding values from files.
pub(super) fn apply(
    draft: &mut ConfigDraft,
    env: &Env<'_>,
    notes: &mut Vec<Note>,
    problems: &mut Vec<ConfigError>,
) {
    let mut errors = EnvErrors(problems);
    for name in REMOVED {
        if env(name).is_some() {
            errors.add(name, "to be unset; use a configuration file instead");
        }
    }
    let texts: [(&str, fn(&mut Config) -> &mut String); 3] = [
        ("RABBITMQ_DEFAULT_USER", |c| &mut c.default_user),
        ("RABBITMQ_DEFAULT_PASS", |c| &mut c.default_pass),
        ("RABBITMQ_DEFAULT_VHOST", |c| &mut c.default_vhost),
    ];
    for (name, field) in texts {
        match env(name) {
            Some(text) if text.is_empty() => errors.add(name, "a non-empty value"),
            Some(text) => *field(&mut draft.config) = text,
            None => {}
        }
    }
    apply_addresses(draft, env, &mut errors);
    if let Some(secret) = env("RABBITMQ_ERLANG_COOKIE").filter(|secret| !secret.is_empty()) {
        draft.cluster.config.secret = secret;
    }
    if draft.cluster.cookie.is_none() {
        let file = env("HOME").map(|home| Path::new(&home).join(COOKIE_FILE));
        let cookie = file.and_then(|file| text_of(&file).ok());
        draft.cluster.cookie = cookie.map(|cookie| cookie.trim().to_owned());
    }
    if let Some(dir) = env("RABBITMQ_MNESIA_DIR") {
        draft.config.data_dir = dir.into();
    } else if let Some(base) = env("RABBITMQ_MNESIA_BASE") {
        draft.config.data_dir = super::data_dir::below(Path::new(&base));
    }
    if let Some(words) = env("RABBITMQ_LOG") {
        apply_log_settings(draft, &words, &mut errors);
    }
    if let Some(directory) = env("RABBITMQ_LOG_BASE") {
        draft.log.folder = directory.into();
    }
    match env("RABBITMQ_LOGS").as_deref() {
        None | Some("") => {}
        Some("-") => draft.log.name = None,
        Some(place) => draft.log.name = Some(place.into()),
    }
    apply_plugins(draft, env, notes, &mut errors);
}

fn note(key: &str, reason: &'static str) -> Note {
    Note {
        place: ConfigLocation {
            source: "environment".into(),
            line: 0,
        },
        key: key.to_owned(),
        why: reason,
    }
}

fn apply_addresses(draft: &mut ConfigDraft, env: &Env<'_>, errors: &mut EnvErrors<'_>) {
    if let Some(port) = env("RABBITMQ_NODE_PORT") {
        match value::number_u16(&port) {
            Ok(port) => draft.node_port = port,
            Err(expected) => errors.add("RABBITMQ_NODE_PORT", &expected),
        }
    }
    if let Some(ip) = env("RABBITMQ_NODE_IP_ADDRESS").filter(|ip| !ip.is_empty()) {
        match ip.parse() {
            Ok(ip) => draft.node_ip = ip,
            Err(_) => errors.add("RABBITMQ_NODE_IP_ADDRESS", "an IP address"),
        }
    }
    if let Some(port) = env("RABBITMQ_DIST_PORT") {
        match value::number_u16(&port) {
            Ok(port) => draft.cluster.port = Some(port),
            Err(expected) => errors.add("RABBITMQ_DIST_PORT", &expected),
        }
    }
}

/// Applies `RABBITMQ_LOG`, such as `debug,+json,connection=debug`. Other flags, such as colours, are ignored.
fn apply_log_settings(draft: &mut ConfigDraft, words: &str, errors: &mut EnvErrors<'_>) {
    for word in words
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty())
    {
        match (word, word.split_once('=')) {
            ("+json", _) => draft.config.log_format = LogFormat::Json,
            ("-json", _) => draft.config.log_format = LogFormat::Plain,
            (_, Some((category, level))) => match value::level(level) {
                Ok(level) => {
                    let categories = &mut draft.config.log_categories;
                    categories.retain(|(name, _)| name != category);
                    categories.push((category.to_owned(), level));
                }
                Err(expected) => errors.add("RABBITMQ_LOG", &expected),
            },
            (flag, None) if flag.starts_with(['+', '-']) => {}
            (level, None) => match value::level(level) {
                Ok(level) => draft.config.log_level = level,
                Err(expected) => errors.add("RABBITMQ_LOG", &expected),
            },
        }
    }
}

/// Applies the list of enabled plugins, if there is one. It decides whether the management and metrics listeners start.
fn apply_plugins(
    draft: &mut ConfigDraft,
    env: &Env<'_>,
    notes: &mut Vec<Note>,
    errors: &mut EnvErrors<'_>,
) {
    let listed = env("RABBITMQ_ENABLED_PLUGINS").filter(|list| !list.is_empty());
    let named = env("RABBITMQ_ENABLED_PLUGINS_FILE");
    let path = named.as_deref().unwrap_or(PLUGINS_FILE);
    let (list, source) = match listed {
        Some(list) if list == "ALL" => return,
        // Accept a list without its brackets.
        Some(list) if !list.trim_start().starts_with('[') => (
            format!("[{}]", list.trim().trim_end_matches('.')),
            "RABBITMQ_ENABLED_PLUGINS",
        ),
        Some(list) => (list, "RABBITMQ_ENABLED_PLUGINS"),
        None => match text_of(Path::new(path)) {
            Ok(text) => (text, path),
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => {
                return errors.add(
                    "enabled_plugins",
                    &format!("a file that can be read: {error}"),
                );
            }
        },
    };
    let Some(names) = plugin_names(&list) else {
        let expected = "a list such as [rabbitmq_management,rabbitmq_prometheus].";
        return errors.add(&format!("enabled_plugins ({source})"), expected);
    };
    let needs = |served: &str, name: &str| {
        name == served
            || REQUIRED_BY
                .iter()
                .any(|(needed, by)| *needed == served && by.contains(&name))
    };
    let served = ["rabbitmq_management", "rabbitmq_prometheus"];
    draft.left_out = served.map(|served| !names.iter().any(|name| needs(served, name)));
    for (name, disabled) in served.iter().zip(draft.left_out) {
        if disabled {
            notes.push(note(
                name,
                "it is not an enabled plugin, so its listener is off",
            ));
        }
    }
    for name in names
        .iter()
        .filter(|name| !SUPPORTED_PLUGINS.contains(&name.as_str()))
    {
        notes.push(note(name, "Leveret does not support this plugin"));
    }
}

/// Parses the names in an Erlang list. Empty input is an empty list.
fn plugin_names(list: &str) -> Option<Vec<String>> {
    let terms = terms::read(list).ok()?;
    let names = match &terms[..] {
        [] => return Some(Vec::new()),
        [ErlangTerm::List(names)] => names,
        _ => return None,
    };
    let names = names.iter().map(|name| match name {
        ErlangTerm::Atom(name) | ErlangTerm::Text(name) => Some(name.clone()),
        _ => None,
    });
    names.collect()
}

/// Plugins with a listener, and the plugins that implicitly enable them in RabbitMQ.
const REQUIRED_BY: [(&str, &[&str]); 2] = [
    (
        "rabbitmq_management",
        &[
            "rabbitmq_federation_management",
            "rabbitmq_shovel_management",
            "rabbitmq_stream_management",
            "rabbitmq_top",
            "rabbitmq_tracing",
        ],
    ),
    (
        "rabbitmq_prometheus",
        &[
            "rabbitmq_federation_prometheus",
            "rabbitmq_shovel_prometheus",
        ],
    ),
];

/// Plugins whose features Leveret provides, either always or when they are listed.
const SUPPORTED_PLUGINS: [&str; 14] = [
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_web_dispatch",
    "rabbitmq_prometheus",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_peer_discovery_dns",
    "rabbitmq_random_exchange",
    "rabbitmq_recent_history_exchange",
    "rabbitmq_peer_discovery_common",
    "rabbitmq_shovel",
    "rabbitmq_shovel_management",
    "rabbitmq_shovel_prometheus",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_accepts_only_plain_assignments() {
        let cases: &[(&str, Result<Option<(&str, &str)>, ()>)] = &[
            ("", Ok(None)),
            ("# NODENAME=x", Ok(None)),
            ("NODENAME=rabbit@a", Ok(Some(("NODENAME", "rabbit@a")))),
            ("export NODE_PORT=1", Ok(Some(("NODE_PORT", "1")))),
            (
                "RABBITMQ_NODENAME='a b'",
                Ok(Some(("RABBITMQ_NODENAME", "a b"))),
            ),
            ("A=\"b c\"", Ok(Some(("A", "b c")))),
            ("A='$x'", Ok(Some(("A", "$x")))),
            ("A=", Ok(Some(("A", "")))),
            ("A=$HOME", Err(())),
            ("A=\"$(rm)\"", Err(())),
            ("A=b; rm", Err(())),
            ("if true", Err(())),
            ("a-b=c", Err(())),
        ];
        for (line, want) in cases {
            let got = parse_assignment(line).map_err(|_| ());
            let got = got
                .as_ref()
                .map(|found| found.as_ref().map(|(n, v)| (n.as_str(), v.as_str())));
            assert_eq!(got, want.as_ref().copied(), "{line}");
        }
    }
}
