//! RabbitMQ's settings in Erlang terms: `rabbitmq.config`, `advanced.config`, and `-rabbit key value` arguments.
//!
//! Each setting is translated to the equivalent `rabbitmq.conf` key and then parsed like that key. As in RabbitMQ, an application's setting
//! replaces everything that `rabbitmq.conf` specifies for it. Settings without an equivalent key are logged.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::classic_names::{RENAMED, conf_key};
use super::file::{Assignment, ConfigLocation};
use super::keys::Effect;
use super::lookup::{find, leads_to_keys};
use super::source::Note;
use leveret_base::erlang::{ErlangTerm, TermError, TermReader, read};

const UNKNOWN: &str =
    "this Erlang-term setting is not supported; rabbitmq.conf may have an equivalent key";
const ERLANG_RUNTIME_ARGUMENT: &str =
    "it is an argument for the Erlang runtime, which Leveret does not use";

/// Erlang-term settings, translated to `rabbitmq.conf` keys.
#[derive(Debug, Default)]
pub struct ClassicSettings {
    /// Keys whose earlier assignments are discarded, including those of their subkeys.
    pub replaced: Vec<String>,
    /// The translated assignments.
    pub assignments: Vec<Assignment>,
    /// Notes about the settings that are ignored.
    pub notes: Vec<Note>,
    source: Arc<str>,
    line: usize,
}

impl ClassicSettings {
    /// Parses the text of a file.
    ///
    /// # Errors
    /// The text is not a list of applications and their settings.
    pub fn file(source: &str, text: &str) -> Result<Self, TermError> {
        let mut out = Self {
            source: Arc::from(source),
            ..Self::default()
        };
        let expected = |line| (line, "expected `[{rabbit, […]}].`".to_owned());
        let terms = read(text)?;
        let applications = match &terms[..] {
            [] => return Ok(out),
            [ErlangTerm::List(applications)] => applications,
            _ => return Err(expected(1)),
        };
        for application in applications {
            let ErlangTerm::Tuple(parts, line) = application else {
                return Err(expected(1));
            };
            let [ErlangTerm::Atom(name), ErlangTerm::List(settings)] = &parts[..] else {
                return Err(expected(*line));
            };
            for setting in settings {
                match pair(setting) {
                    Some((key, value, line)) => {
                        out.line = line;
                        out.add_setting(name, key, value);
                    }
                    None => return Err(expected(*line)),
                }
            }
        }
        Ok(out)
    }

    /// Parses Erlang arguments of the form `-application key value key value`. Also returns the value of `-setcookie`.
    ///
    /// # Errors
    /// A value is not a valid term.
    pub fn arguments(source: &str, text: &str) -> Result<(Self, Option<String>), TermError> {
        let mut out = Self {
            source: Arc::from(source),
            ..Self::default()
        };
        // Some configurations escape the quotes as if for a shell.
        let text = text.replace("\\\"", "\"");
        let (mut reader, mut application, mut cookie) = (TermReader::new(&text), None, None);
        loop {
            let word = reader.argument();
            let flag = word.strip_prefix('-');
            match (flag, application) {
                _ if word.is_empty() => return Ok((out, cookie)),
                (Some("setcookie"), _) => {
                    cookie = Some(reader.argument().trim_matches(['\'', '"']).to_owned());
                    application = None;
                }
                (Some("config"), _) => {
                    out.assign(word, word.to_owned(), reader.argument().to_owned());
                    application = None;
                }
                (Some(name), _) if name == "crypto" || is_known_application(name) => {
                    application = Some(name)
                }
                _ if word.starts_with(['-', '+']) => {
                    out.add_note(word, ERLANG_RUNTIME_ARGUMENT);
                    application = None;
                }
                (_, Some(name)) => {
                    let value = reader.term(0)?;
                    out.add_setting(name, word.trim_matches('\''), &value);
                }
                // The value of an ignored argument.
                (_, None) => {}
            }
        }
    }

    fn place(&self) -> ConfigLocation {
        ConfigLocation::new(Arc::clone(&self.source), self.line)
    }

    fn add_note(&mut self, key: &str, why: &'static str) {
        let (place, key) = (self.place(), key.to_owned());
        self.notes.push(Note { place, key, why });
    }

    fn add_setting(&mut self, application: &str, key: &str, value: &ErlangTerm) {
        let path = format!("{application}.{key}");
        // The legacy `log_levels` covers only some of the log settings, so it does not replace them.
        // The same holds for the OAuth 2 backend's `key_config`.
        if !matches!(key, "log_levels" | "key_config") {
            self.replaced.push(conf_key(&path));
        }
        self.value(&path, value);
    }

    fn value(&mut self, path: &str, value: &ErlangTerm) {
        let key = conf_key(path);
        // Any TLS options can have this function. Without it, a node would accept the certificates that it rejects.
        if key.ends_with(".verify_fun") {
            return self.assign(path, "ssl_options.verify_fun".to_owned(), value.to_string());
        }
        if !leads_to_keys(&key) {
            return self.assign(path, key, scalar_or_text(value));
        }
        if let Some(assignments) =
            super::classic_auth::convert(&key, value).or_else(|| convert_special_form(&key, value))
        {
            for (suffix, text) in assignments {
                let key = match suffix.is_empty() {
                    true => key.clone(),
                    false => format!("{key}.{suffix}"),
                };
                self.assign(path, key, text);
            }
            return;
        }
        match (scalar(value), value) {
            (Some(text), _) => self.assign(path, key, text),
            (None, ErlangTerm::List(members)) => {
                for (at, member) in members.iter().enumerate() {
                    match (pair(member), scalar(member)) {
                        (Some((name, value, line)), _) => {
                            self.line = line;
                            self.value(&format!("{path}.{}", name.replace('.', "\\.")), value);
                        }
                        // A bare word among `{name, value}` pairs is an unsupported flag. Otherwise the words form a list.
                        (None, Some(_)) if members.iter().any(|other| pair(other).is_some()) => {
                            self.add_note(path, UNKNOWN);
                        }
                        (None, _) => {
                            self.assign(path, format!("{key}.{}", at + 1), scalar_or_text(member))
                        }
                    }
                }
            }
            // A supported key refuses a term that cannot be converted.
            _ => self.assign(path, key, value.to_string()),
        }
    }

    fn assign(&mut self, path: &str, key: String, value: String) {
        let is_protective = super::protections::rule_of(&key).is_some();
        match find(&key).map(|(row, _)| row.effect) {
            // Report the Erlang name, since that is what the operator wrote.
            Some(Effect::Ignored(reason)) if !is_protective => self.add_note(path, reason),
            None if !is_protective => self.add_note(path, UNKNOWN),
            _ => {
                let place = self.place();
                self.assignments.push(Assignment { key, value, place });
            }
        }
    }
}

/// Whether any setting of this application is supported.
fn is_known_application(application: &str) -> bool {
    let mut names = RENAMED.iter().map(|(from, _)| from.split('.').next());
    names.any(|name| name == Some(application))
}

/// Matches `{name, value}`, and also returns its line.
fn pair(term: &ErlangTerm) -> Option<(&str, &ErlangTerm, usize)> {
    match (term, term.tagged()?) {
        (ErlangTerm::Tuple(_, line), (name, [value])) => Some((name, value, *line)),
        _ => None,
    }
}

/// Converts a scalar term to its `rabbitmq.conf` spelling.
pub(super) fn scalar(term: &ErlangTerm) -> Option<String> {
    match term {
        ErlangTerm::Atom(text) | ErlangTerm::Text(text) | ErlangTerm::Number(text) => {
            Some(text.clone())
        }
        ErlangTerm::Tuple(parts, _) if [4, 8].contains(&parts.len()) => {
            ip_address(parts).map(|ip| ip.to_string())
        }
        _ => match pair(term)? {
            ("encrypted", ErlangTerm::Text(text), _) => Some(format!("encrypted:{text}")),
            _ => None,
        },
    }
}

/// Like [`scalar`], but a term of another kind keeps its Erlang text.
fn scalar_or_text(term: &ErlangTerm) -> String {
    scalar(term).unwrap_or_else(|| term.to_string())
}

/// Converts `{127, 0, 0, 1}`, or the eight numbers of an IPv6 address.
fn ip_address(parts: &[ErlangTerm]) -> Option<std::net::IpAddr> {
    let numbers: Vec<u16> = parts
        .iter()
        .map(|part| scalar(part)?.parse().ok())
        .collect::<Option<_>>()?;
    let bytes: Vec<u8> = numbers
        .iter()
        .map_while(|number| u8::try_from(*number).ok())
        .collect();
    match <[u16; 8]>::try_from(numbers) {
        Ok(segments) => Some(segments.into()),
        Err(_) => <[u8; 4]>::try_from(bytes).ok().map(Into::into),
    }
}

/// Converts `{ip, port}` or a port to a listener address.
fn listener(term: &ErlangTerm) -> Option<String> {
    match term {
        ErlangTerm::Tuple(parts, _) => match &parts[..] {
            [ip, port, ..] => Some(format!("{}:{}", scalar(ip)?, scalar(port)?)),
            _ => None,
        },
        _ => scalar(term),
    }
}

/// Converts a member of `cacerts`. A certificate in DER becomes base64, and a term of another kind keeps its text.
fn certificate(term: &ErlangTerm) -> Option<String> {
    let Some(("der", ErlangTerm::List(bytes), _)) = pair(term) else {
        return Some(scalar_or_text(term));
    };
    let bytes = bytes.iter().map(|byte| scalar(byte)?.parse().ok());
    Some(STANDARD.encode(bytes.collect::<Option<Vec<u8>>>()?))
}

/// Converts `{Module, {internal, [{dir, Path}, {http, Timeout}]}}`.
fn revocation_sources(cache: &ErlangTerm) -> Option<Vec<(String, String)>> {
    let ("ssl_crl_cache" | "ssl_crl_hash_dir", database, _) = pair(cache)? else {
        return None;
    };
    let (_, ErlangTerm::List(sources), _) = pair(database)? else {
        return None;
    };
    let convert = |(at, source)| match pair(source)? {
        ("dir", path, _) => Some((format!("{at}.path"), scalar(path)?)),
        ("http", timeout, _) => Some((format!("{at}.timeout"), scalar(timeout)?)),
        _ => None,
    };
    (1..).zip(sources).map(convert).collect()
}

/// Converts settings that are structured differently in `rabbitmq.conf`. Returns pairs of key suffix and value.
fn convert_special_form(key: &str, value: &ErlangTerm) -> Option<Vec<(String, String)>> {
    let own_value = |text: &str| (String::new(), text.to_owned());
    let enabled = |name: &ErlangTerm| Some((scalar(name)?.replace('.', "\\."), "true".to_owned()));
    let numbered = |members: &[ErlangTerm], text: fn(&ErlangTerm) -> Option<String>| {
        let texts = members.iter().enumerate();
        let texts = texts.map(|(at, one)| Some(((at + 1).to_string(), text(one)?)));
        texts.collect::<Option<Vec<_>>>()
    };
    let is_listeners = key.ends_with("listeners.tcp") || key.ends_with("listeners.ssl");
    match (key, value) {
        (_, ErlangTerm::List(all))
            if all.is_empty() && (is_listeners || key == "management.cors.allow_origins") =>
        {
            Some(vec![own_value("none")])
        }
        (_, ErlangTerm::List(all)) if is_listeners => numbered(all, listener),
        ("amqp_client.ssl_options.cacerts" | "amqp10_client.ssl_options.cacerts", _) => {
            numbered(super::classic_auth::members(value), certificate)
        }
        // A cache of another kind keeps its text, and is then reported as an invalid source.
        _ if key.ends_with(".crl_sources") => {
            revocation_sources(value).or_else(|| Some(vec![("1".to_owned(), value.to_string())]))
        }
        _ if key.starts_with("shovel.shovels.") => Some(vec![own_value(&value.to_string())]),
        ("trust_store.refresh_interval", _) => Some(vec![own_value(&scalar(pair(value)?.1)?)]),
        ("loopback_users", ErlangTerm::List(users)) => {
            let users: Option<Vec<_>> = users.iter().map(enabled).collect();
            Some([vec![own_value("none")], users?].concat())
        }
        ("default_user_tags", ErlangTerm::List(tags)) => tags.iter().map(enabled).collect(),
        ("default_permissions", ErlangTerm::List(patterns)) => {
            let names = ["configure", "write", "read"].map(str::to_owned);
            let patterns = patterns.iter().map(scalar).collect::<Option<Vec<_>>>()?;
            Some(names.into_iter().zip(patterns).collect())
        }
        ("cluster_formation.classic_config.nodes", ErlangTerm::Tuple(parts, _)) => match &parts[..]
        {
            [ErlangTerm::List(nodes), ..] => numbered(nodes, scalar),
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
            Some(vec![(kind.to_owned(), scalar(value)?)])
        }
        ("cluster_partition_handling", ErlangTerm::Tuple(..)) => {
            Some(vec![own_value("pause_if_all_down")])
        }
        ("consumer_timeout", ErlangTerm::Atom(word))
            if word == "undefined" || word == "infinity" =>
        {
            Some(vec![own_value(&u64::MAX.to_string())])
        }
        // Handles the legacy `{connection, info}`. The caller handles `{connection, [{level, info}]}`.
        ("log", ErlangTerm::List(levels)) => {
            let levels = levels.iter().map(|one| {
                let (category, level, _) = pair(one)?;
                Some((category, scalar(level)?))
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

    fn assignments(classic: &ClassicSettings) -> Vec<String> {
        let assignments = classic.assignments.iter();
        assignments
            .map(|one| format!("{} = {}", one.key, one.value))
            .collect()
    }

    #[test]
    fn settings_are_translated_to_equivalent_keys() {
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
        let classic = ClassicSettings::file("rabbitmq.config", text).unwrap();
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
            r#"shovel.shovels.mine = [{sources, []}, {queue, "q"}]"#,
        ];
        assert_eq!(assignments(&classic), want);
        assert_eq!(
            classic.assignments[0].place.to_string(),
            "rabbitmq.config:5"
        );
        let noted: Vec<_> = classic.notes.iter().map(|note| &*note.key).collect();
        let want = [
            "rabbit.tcp_listen_options",
            "rabbit.log.file.level",
            "rabbit.collect_statistics_interval",
        ];
        assert_eq!(noted, want);
    }

    #[test]
    fn scope_with_a_space_stays_one_scope() {
        let text = r#"[{rabbitmq_auth_backend_oauth2, [{scope_aliases, #{<<"dev">> => [<<"r.read:*/* test">>, <<"r.tag:x">>]}}]}]."#;
        let classic = ClassicSettings::file("x", text).unwrap();
        assert_eq!(
            assignments(&classic),
            ["auth_oauth2.scope_aliases.dev = r.read:*/*%20test r.tag:x"]
        );
    }

    #[test]
    fn malformed_file_is_an_error_with_a_line_number() {
        for (text, line) in [
            ("a.", 1),
            ("[\n{rabbit}].", 2),
            ("[{rabbit, [\na]}].", 1),
            ("[", 1),
        ] {
            assert_eq!(
                ClassicSettings::file("x", text).unwrap_err().0,
                line,
                "{text}"
            );
        }
        assert_eq!(
            assignments(&ClassicSettings::file("x", "[].").unwrap()),
            [""; 0]
        );
        assert_eq!(
            assignments(&ClassicSettings::file("x", "% none").unwrap()),
            [""; 0]
        );
    }

    #[test]
    fn erlang_arguments_can_contain_settings() {
        let text = r#"+S 2:2 -rabbit consumer_timeout 31622400000 log_levels [{default, error}]
            load_definitions \"/d.json\" -setcookie abc -smp enable -rabbitmq_management path_prefix "/x""#;
        let (classic, cookie) = ClassicSettings::arguments("environment", text).unwrap();
        let want = [
            "consumer_timeout = 31622400000",
            "log.default.level = error",
            "load_definitions = /d.json",
            "management.path_prefix = /x",
        ];
        assert_eq!(assignments(&classic), want);
        assert_eq!(cookie.as_deref(), Some("abc"));
        let noted: Vec<_> = classic.notes.iter().map(|note| &*note.key).collect();
        assert_eq!(noted, ["+S", "-smp"]);
        assert!(ClassicSettings::arguments("environment", "-rabbit a").is_err());
    }
}
