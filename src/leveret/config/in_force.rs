//! The effective configuration: the value of each key, and its source.
//!
//! It shows an operator which source won, and which changes wait for a restart. Values are kept as text, as they were written. Every
//! supported key is listed, with its default if it is not set. [`EffectiveConfig::reread`] applies a reload.
//!
//! Secrets are always redacted in the output. An environment variable that corresponds to no single key is listed under its own name.

use std::collections::BTreeMap;
use std::fmt;

use leveret_api_types::configuration::ConfigurationRow;

use super::environment::{Env, VARIABLES};
use super::file::{Assignment, ConfigLocation};
use super::keys::{ConfigKey, Effect, all};
use super::lookup::find;
use super::source::{ListenerOverride, Sources};

/// The placeholder for a secret.
const HIDDEN: &str = "(hidden)";
/// Environment variables that are equivalent to one key.
const VARIABLE_KEYS: [(&str, &str); 6] = [
    ("RABBITMQ_DEFAULT_USER", "default_user"),
    ("RABBITMQ_DEFAULT_PASS", "default_pass"),
    ("RABBITMQ_DEFAULT_VHOST", "default_vhost"),
    ("RABBITMQ_ERLANG_COOKIE", "leveret.cluster.secret"),
    ("RABBITMQ_MNESIA_DIR", "leveret.data_dir"),
    ("RABBITMQ_LOG_BASE", "log.dir"),
];

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Default,
    File(ConfigLocation),
    Environment(&'static str),
    /// A command-line option.
    Option(&'static str),
    /// A CLI command sent to the running node.
    Command,
}

#[derive(Clone, PartialEq, Eq)]
struct Setting {
    value: String,
    source: Source,
    /// Whether the value was changed by a reload.
    reloaded: bool,
    /// The value and source after the next restart, if the value differs.
    pending: Option<(String, Source)>,
}

/// The effective value and source of every configuration key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct EffectiveConfig(BTreeMap<String, Setting>);

impl fmt::Debug for EffectiveConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// Whether the key or environment variable with this name holds a secret.
#[must_use]
pub fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // An SMS gateway may take its credentials in the URL, in a header or in the body. A shovel has them in its URIs.
    if name.starts_with("leveret.sms.") || name.starts_with("shovel.shovels.") {
        return true;
    }
    let mut words = name.split(['.', '_']);
    let exact = ["secret", "cookie", "token", "psk", "key", "args"];
    let secret = |word: &str| word.starts_with("pass") || exact.contains(&word);
    if name.contains("otlp") && name.contains("headers") {
        return true;
    }
    let harmless = name.starts_with("password_hashing");
    !harmless && (words.any(secret) || name.contains("privatekey"))
}

fn redact(key: &str, value: &str) -> String {
    let address = value.split_once("://").is_some_and(|(_, rest)| {
        let host = rest.split('/').next().unwrap_or_default();
        host.contains('@')
    });
    let is_inline_key = key.contains("signing_keys") && value.trim_start().starts_with('{');
    let hidden = is_secret(key) || is_inline_key || address || value.starts_with("encrypted:");
    match hidden && !value.is_empty() {
        true => HIDDEN.into(),
        false => value.into(),
    }
}

impl Source {
    fn name(&self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::File(_) => "file",
            Self::Environment(_) => "environment",
            Self::Option(_) => "option",
            Self::Command => "command",
        }
    }

    fn place(&self) -> Option<String> {
        match self {
            Self::Default | Self::Command => None,
            Self::File(place) => Some(place.to_string()),
            Self::Environment(name) | Self::Option(name) => Some((*name).to_owned()),
        }
    }
}

/// Returns the key that sets the same threshold in another way. The one that is set last applies.
fn other_form(key: &str) -> Option<String> {
    match key.rsplit_once('.')? {
        (stem, "relative") => Some(format!("{stem}.absolute")),
        (stem, "absolute") => Some(format!("{stem}.relative")),
        _ => None,
    }
}

/// Returns the table row for a key or for a key pattern.
fn row(key: &str) -> Option<&'static ConfigKey> {
    let named = all().find(|row| row.pattern == key);
    named.or_else(|| find(key).map(|(row, _)| row))
}

impl EffectiveConfig {
    /// Combines all sources. `assignments` has only the last line for each key.
    pub(super) fn new(assignments: &[Assignment], env: &Env<'_>, sources: &Sources<'_>) -> Self {
        let mut all = Self::default();
        for one in assignments {
            all.insert_setting(&one.key, &one.value, Source::File(one.place.clone()));
        }
        for (name, _) in VARIABLES {
            let Some(value) = env(name).filter(|value| !value.is_empty()) else {
                continue;
            };
            let equivalent = VARIABLE_KEYS.iter().find(|(variable, _)| variable == name);
            let key = equivalent.map_or(*name, |(_, key)| *key);
            all.insert_setting(key, &value, Source::Environment(name));
        }
        all.add_options(sources);
        all.add_defaults();
        all
    }

    fn add_options(&mut self, sources: &Sources<'_>) {
        if let Some(directory) = &sources.data_dir {
            let directory = directory.display().to_string();
            self.insert_setting("leveret.data_dir", &directory, Source::Option("--data-dir"));
        }
        if !sources.listen.is_empty() {
            self.0.retain(|key, _| !key.starts_with("listeners.tcp"));
        }
        for (at, address) in (1..).zip(&sources.listen) {
            let key = format!("listeners.tcp.{at}");
            self.insert_setting(&key, &address.to_string(), Source::Option("--listen"));
        }
        for (listener, prefix, option) in [
            (sources.management, "management", "--management"),
            (sources.prometheus, "prometheus", "--prometheus"),
            (sources.http, "leveret.http", "--http"),
        ] {
            let (port, ip) = (format!("{prefix}.tcp.port"), format!("{prefix}.tcp.ip"));
            match listener {
                None => {}
                Some(ListenerOverride::Off) => {
                    self.insert_setting(&port, "off", Source::Option(option))
                }
                Some(ListenerOverride::At(address)) => {
                    self.insert_setting(&port, &address.port().to_string(), Source::Option(option));
                    self.insert_setting(&ip, &address.ip().to_string(), Source::Option(option));
                }
            }
        }
        if let Some(level) = sources.log_level {
            let level = format!("{level:?}").to_ascii_lowercase();
            self.insert_setting("log.console.level", &level, Source::Option("--log-level"));
        }
    }

    /// Adds the default of every key that is not set.
    fn add_defaults(&mut self) {
        let keys: Vec<&str> = self.0.keys().map(String::as_str).collect();
        let patterns = keys.iter().filter_map(|key| Some(find(key)?.0.pattern));
        let patterns: Vec<&str> = patterns.collect();
        let is_set = |pattern: &str| {
            patterns.contains(&pattern)
                || other_form(pattern).is_some_and(|other| patterns.contains(&other.as_str()))
        };
        let rows = all().filter(|row| matches!(row.effect, Effect::Set(_)));
        let unset = rows.filter(|row| !is_set(row.pattern));
        for row in unset.collect::<Vec<_>>() {
            self.insert_setting(row.pattern, row.default, Source::Default);
        }
    }

    fn insert_setting(&mut self, key: &str, value: &str, source: Source) {
        let setting = Setting {
            value: value.to_owned(),
            source,
            reloaded: false,
            pending: None,
        };
        self.0.insert(key.to_owned(), setting);
    }

    /// Records a value set by a CLI command. It lasts until the next reload or restart.
    pub fn command(&mut self, key: &str, value: &str) {
        if let Some(other) = other_form(key) {
            self.0.remove(&other);
        }
        self.insert_setting(key, value, Source::Command);
    }

    /// Like [`Self::command`], for a threshold such as `relative 0.4` or `absolute 1GB`.
    pub fn command_in_form(&mut self, key: &str, argument: &str) {
        if let Some((form, value)) = argument.split_once(' ') {
            self.command(&format!("{key}.{form}"), value);
        }
    }

    /// Applies the reloaded configuration `new`. Live keys take effect, and the others wait for a restart.
    ///
    /// Returns each changed key, and whether it took effect.
    pub fn reread(&mut self, mut new: Self) -> Vec<(String, bool)> {
        let mut changes = Vec::new();
        let live = |key: &str| row(key).is_some_and(|row| row.live);
        for (key, old) in std::mem::take(&mut self.0) {
            let last = old.pending.as_ref().map_or(&old.value, |(value, _)| value);
            let read = new.0.remove(&key);
            let incoming = match &read {
                Some(read) => (read.value.clone(), read.source.clone()),
                None => (String::new(), Source::Default),
            };
            let changed = *last != incoming.0;
            // A pattern's default row disappears when a matching key is set. That is not a change.
            if changed && (read.is_some() || old.source != Source::Default) {
                changes.push((key.clone(), live(&key)));
            }
            let setting = match (live(&key), read) {
                (true, Some(read)) => Some(Setting {
                    reloaded: old.reloaded || changed,
                    ..read
                }),
                (true, None) => None,
                (false, _) => Some(Setting {
                    pending: (old.value != incoming.0).then_some(incoming),
                    ..old
                }),
            };
            self.0.extend(setting.map(|setting| (key, setting)));
        }
        for (key, read) in new.0 {
            let live = live(&key);
            if read.source != Source::Default {
                changes.push((key.clone(), live));
            }
            let setting = match live {
                true => Setting {
                    reloaded: true,
                    ..read
                },
                false => Setting {
                    value: String::new(),
                    source: Source::Default,
                    reloaded: false,
                    pending: Some((read.value, read.source)),
                },
            };
            self.0.insert(key, setting);
        }
        changes.sort();
        changes
    }

    /// Applies the pending values when the node restarts inside the same process. Logging and the data directory need a process restart.
    pub fn renew(&mut self) {
        for (key, setting) in &mut self.0 {
            let needs_process_restart = key.starts_with("log.") || key == "leveret.data_dir";
            if let Some((value, source)) = setting.pending.take_if(|_| !needs_process_restart) {
                (setting.value, setting.source) = (value, source);
            }
        }
    }

    /// Returns one row per key, with secrets redacted.
    #[must_use]
    pub fn rows(&self) -> Vec<ConfigurationRow> {
        let rows = self.0.iter().map(|(key, setting)| {
            let row = row(key);
            let about = row.map_or("", |row| row.about);
            let ignored = row.and_then(|row| match row.effect {
                Effect::Ignored(reason) => Some(reason),
                _ => None,
            });
            let pending = setting.pending.as_ref();
            ConfigurationRow {
                key: key.clone(),
                value: redact(key, &setting.value),
                default: row.map_or("", |row| row.default).to_owned(),
                source: setting.source.name().to_owned(),
                place: setting.source.place(),
                reloaded: setting.reloaded,
                needs_restart: !row.is_some_and(|row| row.live),
                after_restart: pending.map(|(value, _)| redact(key, value)),
                about: about.to_owned(),
                without_effect: ignored.map(str::to_owned),
            }
        });
        rows.collect()
    }
}
