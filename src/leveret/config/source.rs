//! Loads the configuration from its sources, in order: files, the `conf.d` directory, the environment, the command line.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::draft::{ConfigDraft, InvalidKey};
use super::environment::{self, Env, EnvFile, ProcessOptions};
use super::file::{Assignment, ConfigError, ConfigErrors, ConfigLocation};
use super::in_force::EffectiveConfig;
use super::keys::Effect;
use super::lookup::{find, mistyped_name, nearest};
use super::read::FileSettings;
use super::value::Expected;
use super::{Config, LogLevel};
use super::{keys, protections};

/// A command-line override for an HTTP listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerOverride {
    /// Listen on this address.
    At(SocketAddr),
    /// Disable the listener, regardless of the configuration.
    Off,
}

/// The command-line options and the environment.
pub struct Sources<'a> {
    /// `--config`, which must exist. The default is `RABBITMQ_CONFIG_FILE`, or else `/etc/rabbitmq/rabbitmq.conf` and `rabbitmq.config` if
    /// they exist.
    pub file: Option<PathBuf>,
    /// `--data-dir`.
    pub data_dir: Option<PathBuf>,
    /// `--listen`. If not empty, it replaces the configured listeners.
    pub listen: Vec<SocketAddr>,
    /// `--management`.
    pub management: Option<ListenerOverride>,
    /// `--prometheus`.
    pub prometheus: Option<ListenerOverride>,
    /// `--http`.
    pub http: Option<ListenerOverride>,
    /// `--log-level`.
    pub log_level: Option<LogLevel>,
    /// Environment variables.
    pub env: &'a dyn Fn(&str) -> Option<String>,
}

/// A key that was accepted, but has no effect or only a partial one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The location of the key.
    pub place: ConfigLocation,
    /// The key.
    pub key: String,
    /// The reason.
    pub why: &'static str,
}

/// A loaded configuration, with its notes and warnings.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// Keys without effect.
    pub notes: Vec<Note>,
    /// Lines that are valid, but probably not what their author meant.
    pub warnings: Vec<String>,
    /// Files read, in order.
    pub files: Vec<PathBuf>,
    /// The effective value and source of each key.
    pub in_force: EffectiveConfig,
    /// Settings of the server process and the command-line tools.
    pub process: ProcessOptions,
}

/// Reads and validates all sources.
///
/// # Errors
/// Returns all errors together.
pub fn load(sources: &Sources<'_>) -> Result<Loaded, ConfigErrors> {
    let mut problems = Vec::new();
    let mut notes = Vec::new();
    let env_file = EnvFile::read(sources.env, &mut notes, &mut problems);
    let env = |name: &str| environment::variable(name, sources.env, &env_file);
    let env: &Env<'_> = &env;
    let mut draft = ConfigDraft::new(env("RABBITMQ_NODENAME").unwrap_or_else(|| node_name(env)));
    if let Some(dir) = super::data_dir::of_package() {
        draft.config.data_dir = dir;
    }
    let mut settings = FileSettings::all(sources, env);
    problems.append(&mut settings.problems);
    notes.append(&mut settings.notes);
    let files = settings.files;
    draft.cluster.cookie = settings.cookie;
    let settings = keep_last_per_key(settings.assignments);
    let in_force = EffectiveConfig::new(&settings, env, sources);
    let mut warnings: Vec<_> = settings.iter().flat_map(warnings).collect();
    // Apply the decoder keys first, because they may follow the values that they decrypt.
    let (decoder, settings) = settings
        .into_iter()
        .partition(|one: &Assignment| one.key.starts_with("config_entry_decoder."));
    assign(&mut draft, decoder, &mut notes, &mut problems);
    assign(&mut draft, settings, &mut notes, &mut problems);
    let process = environment::apply(&mut draft, env, &mut notes, &mut problems);
    draft.otlp.apply_environment(env, &mut notes, &mut problems);
    draft.bucket.apply_environment(env);
    for invalid in draft.declarations.apply_environment(env) {
        problems.push(bad_value("environment", invalid));
    }
    if let (Some(base), None) = (&process.data_base, &sources.data_dir)
        && let Err(expected) = crate::legacy::data_dir::check_unambiguous(base)
    {
        let name = "RABBITMQ_MNESIA_BASE".to_owned();
        problems.push(ConfigError::Environment { name, expected });
    }
    env_file.report(&mut notes, &mut problems);
    if !problems.is_empty() {
        return Err(ConfigErrors(problems));
    }
    if !sources.listen.is_empty() {
        let addresses = sources.listen.iter().enumerate();
        draft.listeners = addresses
            .map(|(at, address)| (format!("{at:05}"), address.to_string()))
            .collect();
        draft.no_listeners = false;
    }
    let finished = draft.finish();
    let mut config =
        finished.map_err(|invalid| ConfigErrors(vec![bad_value("configuration", invalid)]))?;
    if let Some(dir) = &sources.data_dir {
        config.data_dir.clone_from(dir);
    }
    for (listener_override, addresses) in [
        (sources.management, &mut config.management),
        (sources.prometheus, &mut config.prometheus),
        (sources.http, &mut config.http),
    ] {
        match listener_override {
            Some(ListenerOverride::At(address)) => addresses[0] = Some(address),
            Some(ListenerOverride::Off) => *addresses = [None, None],
            None => {}
        }
    }
    // This wildcard also accepts misspelt keys, and those of features that Leveret lacks.
    for Note { place, key, .. } in notes
        .iter()
        .filter(|note| note.why == keys::UNSUPPORTED_STREAM_KEY)
    {
        warnings.push(format!(
            "{place}: warning: `{key}`: Leveret does not support this key"
        ));
        config.api.unsupported_keys.push(key.clone());
    }
    config.http_named |= sources.http.is_some();
    config.log_level = sources.log_level.unwrap_or(config.log_level);
    Ok(Loaded {
        config,
        notes,
        warnings,
        files,
        in_force,
        process,
    })
}

/// Returns the error for a key or a variable that has no line in its `source`.
fn bad_value(source: &str, (key, expected): InvalidKey) -> ConfigError {
    ConfigError::BadValue {
        place: ConfigLocation::new(source, 0),
        key: key.to_owned(),
        expected,
    }
}

pub(super) fn host_name() -> Option<String> {
    if cfg!(target_os = "linux") {
        return fs::read_to_string("/proc/sys/kernel/hostname").ok();
    }
    let output = std::process::Command::new("hostname").output().ok()?;
    String::from_utf8(output.stdout).ok()
}

fn node_name(env: &dyn Fn(&str) -> Option<String>) -> String {
    let host = environment::host_name(env);
    let long = environment::is_true(env("RABBITMQ_USE_LONGNAME"));
    let short = match long {
        true => host.as_str(),
        false => host.split('.').next().unwrap_or_default(),
    };
    format!(
        "rabbit@{}",
        if short.is_empty() { "localhost" } else { short }
    )
}

/// Explains why a value in double quotes is not what its author expects.
const DOUBLE_QUOTES: &str =
    "double quotes are part of the value, as in RabbitMQ; remove them, or use single quotes";

fn is_double_quoted(value: &str) -> bool {
    value.len() >= 2 && value.starts_with('"') && value.ends_with('"')
}

/// Finds likely mistakes in a valid line. The value is not repeated, because it may be a secret.
fn warnings(Assignment { key, value, place }: &Assignment) -> Vec<String> {
    let typo = mistyped_name(key).map(|meant| {
        format!("the name in this key is free to choose, but did you mean `{meant}`?")
    });
    let quotes = is_double_quoted(value).then(|| DOUBLE_QUOTES.to_owned());
    let all = typo.into_iter().chain(quotes);
    all.map(|text| format!("{place}: warning: `{key}`: {text}"))
        .collect()
}

/// Keeps the last of several lines with the same key.
fn keep_last_per_key(mut assignments: Vec<Assignment>) -> Vec<Assignment> {
    let mut seen = BTreeSet::new();
    assignments.reverse();
    assignments.retain(|one| seen.insert(one.key.clone()));
    assignments.reverse();
    assignments
}

/// Applies assignments to the draft.
fn assign(
    draft: &mut ConfigDraft,
    found: Vec<Assignment>,
    notes: &mut Vec<Note>,
    problems: &mut Vec<ConfigError>,
) {
    for setting in &found {
        let Assignment { key, value, place } = setting.clone();
        let mut ignore = |place, key, why| match protections::refusal(setting, &found) {
            Some(why) => Some(ConfigError::Refused { place, key, why }),
            None => {
                notes.push(Note { place, key, why });
                None
            }
        };
        let Some((row, name)) = find(&key) else {
            if protections::rule_of(&key).is_some() {
                problems.extend(ignore(place, key, "Leveret has no such setting"));
                continue;
            }
            let suggestion = nearest(&key);
            problems.push(ConfigError::UnknownKey {
                place,
                key,
                suggestion,
            });
            continue;
        };
        let invalid = |expected: Expected| ConfigError::BadValue {
            place: setting.place.clone(),
            key: setting.key.clone(),
            expected,
        };
        let value = match decrypt_value(draft, value) {
            Ok(value) => value,
            Err(expected) => {
                problems.push(invalid(expected));
                continue;
            }
        };
        match row.effect {
            Effect::Set(setter) => match setter.apply(draft, &name, &value) {
                Ok(None) => {}
                Ok(Some(why)) if why == keys::FIXED_LINK_TLS => {
                    problems.extend(ignore(place, key, why))
                }
                Ok(Some(why)) => notes.push(Note { place, key, why }),
                Err(expected) if is_double_quoted(&value) => {
                    problems.push(invalid(format!("{expected} ({DOUBLE_QUOTES})")))
                }
                Err(expected) => problems.push(invalid(expected)),
            },
            Effect::Ignored(why) => problems.extend(ignore(place, key, why)),
            Effect::Refused(why) => problems.push(ConfigError::Refused { place, key, why }),
        }
    }
}

/// Decrypts a value of the form `encrypted:` followed by base64. Other values are returned unchanged.
pub(super) fn decrypt_value(draft: &ConfigDraft, value: String) -> Result<String, Expected> {
    let Some(text) = value.strip_prefix("encrypted:") else {
        return Ok(value);
    };
    if draft.passphrase.text.is_empty() {
        let expected =
            "a plain value, or `config_entry_decoder.passphrase` beside an encrypted one";
        return Err(expected.to_owned());
    }
    let term = draft.passphrase.decrypt(text);
    let plain = term.and_then(|term| term.plain());
    plain.ok_or_else(|| "what `config_entry_decoder.passphrase` decrypts".to_owned())
}

#[cfg(test)]
#[path = "test/mod.rs"]
mod tests;
