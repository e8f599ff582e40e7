//! RabbitMQ's settings in Erlang terms: `rabbitmq.config`, `advanced.config`, and `-rabbit key value` among the arguments.
//!
//! Each is said as the key of `rabbitmq.conf` that means the same, and then read as that key is. What is said of an
//! application's setting replaces all that `rabbitmq.conf` says of it, as in RabbitMQ. What has no such key is named in
//! the log.

use std::sync::Arc;

use super::file::{Assignment, Place};
use super::keys::Effect;
use super::lookup::{find, leads_to_keys};
use super::source::Note;
use super::terms::{Reader, Term, Wrong, read};

const UNKNOWN: &str =
    "this Erlang-term setting is not supported; rabbitmq.conf may have an equivalent key";
const VIRTUAL_MACHINE: &str =
    "it is an argument for the Erlang runtime, which Leveret does not use";

/// Settings that have another name in `rabbitmq.conf`; the first that a path begins with counts.
const RENAMED: &[(&str, &str)] = &[
    ("rabbit.tcp_listeners", "listeners.tcp"),
    ("rabbit.ssl_listeners", "listeners.ssl"),
    ("rabbit.num_tcp_acceptors", "num_acceptors.tcp"),
    ("rabbit.num_ssl_acceptors", "num_acceptors.ssl"),
    (
        "rabbit.cluster_nodes",
        "cluster_formation.classic_config.nodes",
    ),
    (
        "rabbit.cluster_formation.peer_discovery_dns",
        "cluster_formation.dns",
    ),
    ("rabbit.writer_gc_threshold", "socket_writer.gc_threshold"),
    ("rabbit.definitions.local_path", "definitions.local.path"),
    ("rabbit.definitions.url", "definitions.https.url"),
    ("rabbit.definitions.ssl_options", "definitions.tls"),
    ("rabbit.product_name", "product.name"),
    ("rabbit.product_version", "product.version"),
    ("rabbit.log_root", "log.dir"),
    ("rabbit.log.console.enabled", "log.console"),
    ("rabbit.log.file.file", "log.file"),
    ("rabbit.log.categories", "log"),
    ("rabbit.log_levels", "log"),
    (
        "rabbit.classic_queue_default_version",
        "classic_queue.default_version",
    ),
    ("rabbit", ""),
    (
        "rabbitmq_management.tcp_config.cowboy_opts",
        "management.tcp",
    ),
    ("rabbitmq_management.tcp_config", "management.tcp"),
    (
        "rabbitmq_management.ssl_config.cowboy_opts",
        "management.ssl",
    ),
    ("rabbitmq_management.ssl_config", "management.ssl"),
    (
        "rabbitmq_management.listener.cowboy_opts",
        "management.listener.server",
    ),
    (
        "rabbitmq_management.max_http_body_size",
        "management.http.max_body_size",
    ),
    (
        "rabbitmq_management.cors_allow_origins",
        "management.cors.allow_origins",
    ),
    (
        "rabbitmq_management.cors_max_age",
        "management.cors.max_age",
    ),
    (
        "rabbitmq_management.content_security_policy",
        "management.csp.policy",
    ),
    (
        "rabbitmq_management.strict_transport_security",
        "management.hsts.policy",
    ),
    (
        "rabbitmq_management.disable_management_stats",
        "management.disable_stats",
    ),
    ("rabbitmq_management", "management"),
    ("rabbitmq_management_agent", "management_agent"),
    (
        "rabbitmq_prometheus.tcp_config.cowboy_opts",
        "prometheus.tcp",
    ),
    ("rabbitmq_prometheus.tcp_config", "prometheus.tcp"),
    (
        "rabbitmq_prometheus.ssl_config.cowboy_opts",
        "prometheus.ssl",
    ),
    ("rabbitmq_prometheus.ssl_config.ssl_opts", "prometheus.ssl"),
    ("rabbitmq_prometheus.ssl_config", "prometheus.ssl"),
    ("rabbitmq_prometheus", "prometheus"),
    ("rabbitmq_auth_backend_ldap", "auth_ldap"),
    ("rabbitmq_auth_backend_http", "auth_http"),
    ("rabbitmq_auth_backend_oauth2", "auth_oauth2"),
    ("rabbitmq_auth_backend_cache", "auth_cache"),
    ("rabbitmq_mqtt", "mqtt"),
    ("rabbitmq_stomp", "stomp"),
    ("rabbitmq_web_mqtt", "web_mqtt"),
    ("rabbitmq_web_stomp", "web_stomp"),
    ("rabbitmq_federation", "federation"),
    ("ra", "raft"),
    ("kernel.net_ticktime", "net_ticktime"),
    (
        "kernel.inet_dist_listen_min",
        "distribution.listener.port_range.min",
    ),
    (
        "kernel.inet_dist_listen_max",
        "distribution.listener.port_range.max",
    ),
];

/// What terms say.
#[derive(Debug, Default)]
pub struct Classic {
    /// Keys of which nothing else that is said counts, nor of those below them.
    pub replaced: Vec<String>,
    /// Their values.
    pub said: Vec<Assignment>,
    /// What is not taken.
    pub notes: Vec<Note>,
    source: Option<Arc<str>>,
    line: usize,
}

impl Classic {
    /// Reads a file's text.
    ///
    /// # Errors
    /// It is not a list of applications and their settings.
    pub fn file(source: &str, text: &str) -> Result<Self, Wrong> {
        let mut out = Self {
            source: Some(Arc::from(source)),
            ..Self::default()
        };
        let expected = |line| (line, "expected `[{rabbit, […]}].`".to_owned());
        let terms = read(text)?;
        let applications = match &terms[..] {
            [] => return Ok(out),
            [Term::List(applications)] => applications,
            _ => return Err(expected(1)),
        };
        for application in applications {
            let Term::Tuple(parts, line) = application else {
                return Err(expected(1));
            };
            let [Term::Atom(name), Term::List(settings)] = &parts[..] else {
                return Err(expected(*line));
            };
            for setting in settings {
                match pair(setting) {
                    Some((key, value, line)) => {
                        out.line = line;
                        out.setting(name, key, value);
                    }
                    None => return Err(expected(*line)),
                }
            }
        }
        Ok(out)
    }

    /// Reads arguments of Erlang's: `-application key value key value`, and `-setcookie`, which is answered.
    ///
    /// # Errors
    /// A value is no term.
    pub fn arguments(source: &str, text: &str) -> Result<(Self, Option<String>), Wrong> {
        let mut out = Self {
            source: Some(Arc::from(source)),
            ..Self::default()
        };
        // Some write the quotes as a shell would need them.
        let text = text.replace("\\\"", "\"");
        let (mut reader, mut application, mut cookie) = (Reader::new(&text), None, None);
        loop {
            let word = reader.argument();
            let flag = word.strip_prefix('-');
            match (flag, application) {
                _ if word.is_empty() => return Ok((out, cookie)),
                (Some("setcookie"), _) => {
                    cookie = Some(reader.argument().trim_matches(['\'', '"']).to_owned());
                    application = None;
                }
                (Some(name), _) if is_known(name) => application = Some(name),
                (Some(_), _) => {
                    out.note(word, VIRTUAL_MACHINE);
                    application = None;
                }
                _ if word.starts_with('+') => {
                    out.note(word, VIRTUAL_MACHINE);
                    application = None;
                }
                (None, Some(name)) => {
                    let value = reader.term(0)?;
                    out.setting(name, word.trim_matches('\''), &value);
                }
                // What belongs to an argument that is passed over.
                (None, None) => {}
            }
        }
    }

    fn place(&self) -> Place {
        Place {
            source: self.source.clone().unwrap_or_else(|| Arc::from("")),
            line: self.line,
        }
    }

    fn note(&mut self, key: &str, why: &'static str) {
        let (place, key) = (self.place(), key.to_owned());
        self.notes.push(Note { place, key, why });
    }

    fn setting(&mut self, application: &str, key: &str, value: &Term) {
        let path = format!("{application}.{key}");
        // The levels of old are a part of what is said of the log.
        if key != "log_levels" {
            self.replaced.push(renamed(&path));
        }
        self.value(&path, value);
    }

    fn value(&mut self, path: &str, value: &Term) {
        let key = renamed(path);
        if !leads_to_keys(&key) {
            return self.note(path, UNKNOWN);
        }
        if let Some(said) = special(&key, value) {
            for (below, text) in said {
                let key = match below.is_empty() {
                    true => key.clone(),
                    false => format!("{key}.{below}"),
                };
                self.say(path, key, text);
            }
            return;
        }
        match (plain(value), value) {
            (Some(text), _) => self.say(path, key, text),
            (None, Term::List(members)) => {
                for (at, member) in members.iter().enumerate() {
                    match (pair(member), plain(member)) {
                        (Some((name, value, line)), _) => {
                            self.line = line;
                            self.value(&format!("{path}.{name}"), value);
                        }
                        // Words in a list of settings are options of their own; others are a list.
                        (None, Some(_)) if members.iter().any(|other| pair(other).is_some()) => {
                            self.note(path, UNKNOWN);
                        }
                        (None, Some(text)) => self.say(path, format!("{key}.{}", at + 1), text),
                        (None, None) => self.note(path, UNKNOWN),
                    }
                }
            }
            _ => self.note(path, UNKNOWN),
        }
    }

    fn say(&mut self, path: &str, key: String, value: String) {
        match find(&key).map(|(row, _)| row.effect) {
            // Its own name is the one that the reader knows.
            Some(Effect::Ignored(why)) => self.note(path, why),
            Some(_) => {
                let place = self.place();
                self.said.push(Assignment { key, value, place });
            }
            None => self.note(path, UNKNOWN),
        }
    }
}

/// Whether anything of this application's is known.
fn is_known(application: &str) -> bool {
    let mut names = RENAMED.iter().map(|(from, _)| from.split('.').next());
    names.any(|name| name == Some(application))
}

fn renamed(path: &str) -> String {
    let found = RENAMED.iter().find_map(|(from, to)| {
        let rest = path.strip_prefix(from)?;
        (rest.is_empty() || rest.starts_with('.')).then(|| format!("{to}{rest}"))
    });
    let key = found.unwrap_or_else(|| path.to_owned());
    key.trim_start_matches('.').to_owned()
}

/// `{name, value}`
fn pair(term: &Term) -> Option<(&str, &Term, usize)> {
    match term {
        Term::Tuple(parts, line) => match &parts[..] {
            [Term::Atom(name), value] => Some((name.as_str(), value, *line)),
            _ => None,
        },
        _ => None,
    }
}

/// A value as `rabbitmq.conf` has it.
fn plain(term: &Term) -> Option<String> {
    match term {
        Term::Atom(text) | Term::Text(text) | Term::Number(text) => Some(text.clone()),
        _ => match pair(term)? {
            ("encrypted", Term::Text(text), _) => Some(format!("encrypted:{text}")),
            _ => None,
        },
    }
}

/// `{ip, port}`, or a port.
fn listener(term: &Term) -> Option<String> {
    match term {
        Term::Tuple(parts, _) => match &parts[..] {
            [ip, port, ..] => Some(format!("{}:{}", plain(ip)?, plain(port)?)),
            _ => None,
        },
        _ => plain(term),
    }
}

/// Settings whose form is not that of their keys: what stands below the key, and values.
fn special(key: &str, value: &Term) -> Option<Vec<(String, String)>> {
    let own = |text: &str| (String::new(), text.to_owned());
    let on = |name: &Term| Some((plain(name)?.replace('.', "\\."), "true".to_owned()));
    let numbered = |members: &[Term], text: fn(&Term) -> Option<String>| {
        let texts = members.iter().enumerate();
        let texts = texts.map(|(at, one)| Some(((at + 1).to_string(), text(one)?)));
        texts.collect::<Option<Vec<_>>>()
    };
    match (key, value) {
        ("listeners.tcp" | "listeners.ssl" | "management.cors.allow_origins", Term::List(all))
            if all.is_empty() =>
        {
            Some(vec![own("none")])
        }
        ("listeners.tcp" | "listeners.ssl", Term::List(all)) => numbered(all, listener),
        ("loopback_users", Term::List(users)) => {
            let users: Option<Vec<_>> = users.iter().map(on).collect();
            Some([vec![own("none")], users?].concat())
        }
        ("default_user_tags", Term::List(tags)) => tags.iter().map(on).collect(),
        ("default_permissions", Term::List(patterns)) => {
            let names = ["configure", "write", "read"].map(str::to_owned);
            let patterns = patterns.iter().map(plain).collect::<Option<Vec<_>>>()?;
            Some(names.into_iter().zip(patterns).collect())
        }
        // A backend with another for permissions is named by its first.
        ("auth_backends", Term::List(all)) => numbered(all, |one| match one {
            Term::Tuple(parts, _) => parts.first().and_then(plain),
            _ => plain(one),
        }),
        ("cluster_formation.classic_config.nodes", Term::Tuple(parts, _)) => match &parts[..] {
            [Term::List(nodes), ..] => numbered(nodes, plain),
            _ => None,
        },
        ("vm_memory_high_watermark" | "disk_free_limit", _) => {
            let kind = |name| match name {
                "absolute" => Some("absolute"),
                "relative" | "mem_relative" => Some("relative"),
                _ => None,
            };
            let (kind, value) = match (pair(value), key) {
                (Some((name, value, _)), _) => (kind(name)?, value),
                (None, "disk_free_limit") => ("absolute", value),
                (None, _) => ("relative", value),
            };
            Some(vec![(kind.to_owned(), plain(value)?)])
        }
        ("cluster_partition_handling", Term::Tuple(..)) => Some(vec![own("pause_if_all_down")]),
        ("consumer_timeout", Term::Atom(word)) if word == "undefined" || word == "infinity" => {
            Some(vec![own(&u64::MAX.to_string())])
        }
        // `{connection, info}` of the oldest form, and `{connection, [{level, info}]}`.
        ("log", Term::List(levels)) => {
            let levels = levels.iter().map(|one| {
                let (category, level, _) = pair(one)?;
                Some((category, plain(level)?))
            });
            let levels: Option<Vec<_>> = levels.collect();
            let levels = levels?.into_iter();
            Some(
                levels
                    .map(|(category, level)| (format!("{category}.level"), level))
                    .collect(),
            )
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(classic: &Classic) -> Vec<String> {
        let said = classic.said.iter();
        said.map(|one| format!("{} = {}", one.key, one.value))
            .collect()
    }

    #[test]
    fn settings_are_said_as_the_keys_that_mean_the_same() {
        let text = r#"
%% -*- mode: erlang -*-
[
 {rabbit, [
   {tcp_listeners, [5672, {"127.0.0.1", 5673}]},
   {ssl_listeners, []},
   {loopback_users, [<<"a.b">>]},
   {default_user, <<"app">>}, {default_pass, {encrypted, <<"abc=">>}},
   {default_permissions, [<<".*">>, <<"w">>, <<"r">>]},
   {default_user_tags, [administrator, monitoring]},
   {vm_memory_high_watermark, 0.4},
   {disk_free_limit, {mem_relative, 1.5}},
   {ssl_options, [{verify, verify_peer}, {versions, ['tlsv1.2', 'tlsv1.3']}]},
   {tcp_listen_options, [binary, {backlog, 128}]},
   {cluster_nodes, {['rabbit@a', 'rabbit@b'], disc}},
   {log_levels, [{connection, error}]},
   {log, [{file, [{file, "/r.log"}, {level, info}]}]},
   {auth_mechanisms, ['PLAIN']},
   {consumer_timeout, undefined},
   {collect_statistics_interval, 5000}
 ]},
 {rabbitmq_management, [{listener, [{port, 15671}, {ssl, true}, {ssl_opts, [{certfile, "/c"}]}]}]},
 {rabbitmq_shovel, [{shovels, [{mine, [{sources, []}, {queue, <<"q">>}]}]}]}
].
"#;
        let classic = Classic::file("rabbitmq.config", text).unwrap();
        let want = [
            "listeners.tcp.1 = 5672",
            "listeners.tcp.2 = 127.0.0.1:5673",
            "listeners.ssl = none",
            "loopback_users = none",
            r"loopback_users.a\.b = true",
            "default_user = app",
            "default_pass = encrypted:abc=",
            "default_permissions.configure = .*",
            "default_permissions.write = w",
            "default_permissions.read = r",
            "default_user_tags.administrator = true",
            "default_user_tags.monitoring = true",
            "vm_memory_high_watermark.relative = 0.4",
            "disk_free_limit.relative = 1.5",
            "ssl_options.verify = verify_peer",
            "ssl_options.versions.1 = tlsv1.2",
            "ssl_options.versions.2 = tlsv1.3",
            "tcp_listen_options.backlog = 128",
            "cluster_formation.classic_config.nodes.1 = rabbit@a",
            "cluster_formation.classic_config.nodes.2 = rabbit@b",
            "log.connection.level = error",
            "log.file = /r.log",
            "auth_mechanisms.1 = PLAIN",
            "consumer_timeout = 18446744073709551615",
            "management.listener.port = 15671",
            "management.listener.ssl = true",
            "management.listener.ssl_opts.certfile = /c",
        ];
        assert_eq!(said(&classic), want);
        assert_eq!(classic.said[0].place.to_string(), "rabbitmq.config:5");
        let noted: Vec<_> = classic.notes.iter().map(|note| &*note.key).collect();
        let want = [
            "rabbit.tcp_listen_options",
            "rabbit.log.file.level",
            "rabbit.collect_statistics_interval",
            "rabbitmq_shovel.shovels",
        ];
        assert_eq!(noted, want);
    }

    #[test]
    fn what_is_no_configuration_is_an_error_with_its_line() {
        for (text, line) in [
            ("a.", 1),
            ("[\n{rabbit}].", 2),
            ("[{rabbit, [\na]}].", 1),
            ("[", 1),
        ] {
            assert_eq!(Classic::file("x", text).unwrap_err().0, line, "{text}");
        }
        assert_eq!(said(&Classic::file("x", "[].").unwrap()), [""; 0]);
        assert_eq!(said(&Classic::file("x", "% none").unwrap()), [""; 0]);
    }

    #[test]
    fn arguments_of_erlangs_hold_settings_too() {
        let text = r#"+S 2:2 -rabbit consumer_timeout 31622400000 log_levels [{default, error}]
            load_definitions \"/d.json\" -setcookie abc -smp enable -rabbitmq_management path_prefix "/x""#;
        let (classic, cookie) = Classic::arguments("environment", text).unwrap();
        let want = [
            "consumer_timeout = 31622400000",
            "log.default.level = error",
            "load_definitions = /d.json",
            "management.path_prefix = /x",
        ];
        assert_eq!(said(&classic), want);
        assert_eq!(cookie.as_deref(), Some("abc"));
        let noted: Vec<_> = classic.notes.iter().map(|note| &*note.key).collect();
        assert_eq!(noted, ["+S", "-smp"]);
        assert!(Classic::arguments("environment", "-rabbit a").is_err());
    }
}
