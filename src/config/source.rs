//! The sources in their order: files, folder, environment, command line.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::draft::Draft;
use super::environment::{self, Env};
use super::file::{Assignment, ConfigError, Place, Problems};
use super::in_force::InForce;
use super::keys::Effect;
use super::lookup::{find, mistyped_name, nearest};
use super::read::Said;
use super::value::Expected;
use super::{Config, LogLevel};

/// Where the command line wants something served over HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    /// Here.
    At(SocketAddr),
    /// Nowhere, whatever the configuration says.
    Off,
}

/// What the command line says, and the environment.
pub struct Sources<'a> {
    /// `--config`; must exist. Without it `RABBITMQ_CONFIG_FILE`, or what there is of `/etc/rabbitmq/rabbitmq.conf`, and
    /// `.config`.
    pub file: Option<PathBuf>,
    /// `--data-dir`.
    pub data_dir: Option<PathBuf>,
    /// `--listen`; if any, the only listeners.
    pub listen: Vec<SocketAddr>,
    /// `--management`.
    pub management: Option<Door>,
    /// `--prometheus`.
    pub prometheus: Option<Door>,
    /// `--http`.
    pub http: Option<Door>,
    /// `--log-level`.
    pub log_level: Option<LogLevel>,
    /// Environment variables.
    pub env: &'a dyn Fn(&str) -> Option<String>,
}

/// A key that was accepted and has no effect, or not the full one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Where.
    pub place: Place,
    /// Which key.
    pub key: String,
    /// Why.
    pub why: &'static str,
}

/// A configuration and what is to be said about it.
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
    /// What all sources say, key by key.
    pub in_force: InForce,
}

/// Reads and checks all sources.
///
/// # Errors
/// Everything that is wrong, at once.
pub fn load(sources: &Sources<'_>) -> Result<Loaded, Problems> {
    let mut problems = Vec::new();
    let mut notes = Vec::new();
    let named = environment::env_file(sources.env, &mut problems);
    let env = |name: &str| (sources.env)(name).or_else(|| named.get(name).cloned());
    let env: &Env<'_> = &env;
    let mut draft = Draft::new(env("RABBITMQ_NODENAME").unwrap_or_else(|| node_name(env)));
    let mut said = Said::all(sources, env);
    problems.append(&mut said.problems);
    notes.append(&mut said.notes);
    let files = said.files;
    draft.cluster.cookie = said.cookie;
    let said = latest(said.assignments);
    let in_force = InForce::new(&said, env, sources);
    let warnings = said.iter().flat_map(warnings).collect();
    // What values are decrypted with may stand behind them.
    let (decoder, said) = said
        .into_iter()
        .partition(|one: &Assignment| one.key.starts_with("config_entry_decoder."));
    assign(&mut draft, decoder, &mut notes, &mut problems);
    assign(&mut draft, said, &mut notes, &mut problems);
    environment::apply(&mut draft, env, &mut notes, &mut problems);
    if !problems.is_empty() {
        return Err(Problems(problems));
    }
    let mut config = match draft.finish() {
        Ok(config) => config,
        Err((key, expected)) => {
            let place = Place {
                source: "configuration".into(),
                line: 0,
            };
            let key = key.to_owned();
            return Err(Problems(vec![ConfigError::BadValue {
                place,
                key,
                expected,
            }]));
        }
    };
    if let Some(dir) = &sources.data_dir {
        config.data_dir.clone_from(dir);
    }
    if !sources.listen.is_empty() {
        config.listeners.clone_from(&sources.listen);
    }
    for (door, doors) in [
        (sources.management, &mut config.management),
        (sources.prometheus, &mut config.prometheus),
        (sources.http, &mut config.http),
    ] {
        match door {
            Some(Door::At(address)) => doors[0] = Some(address),
            Some(Door::Off) => *doors = [None, None],
            None => {}
        }
    }
    config.http_named |= sources.http.is_some();
    config.log_level = sources.log_level.unwrap_or(config.log_level);
    Ok(Loaded {
        config,
        notes,
        warnings,
        files,
        in_force,
    })
}

fn node_name(env: &dyn Fn(&str) -> Option<String>) -> String {
    let host = env("HOSTNAME").or_else(|| fs::read_to_string("/proc/sys/kernel/hostname").ok());
    let host = host.unwrap_or_default();
    let long = env("RABBITMQ_USE_LONGNAME").is_some_and(|word| word == "true");
    let host = host.trim();
    let short = match long {
        true => host,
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
fn latest(mut said: Vec<Assignment>) -> Vec<Assignment> {
    let mut seen = BTreeSet::new();
    said.reverse();
    said.retain(|one| seen.insert(one.key.clone()));
    said.reverse();
    said
}

/// Puts assignments into the draft.
fn assign(
    draft: &mut Draft,
    found: Vec<Assignment>,
    notes: &mut Vec<Note>,
    problems: &mut Vec<ConfigError>,
) {
    for Assignment { key, value, place } in found {
        let Some((row, name)) = find(&key) else {
            let suggestion = nearest(&key);
            problems.push(ConfigError::UnknownKey {
                place,
                key,
                suggestion,
            });
            continue;
        };
        let value = match decrypted(draft, value) {
            Ok(value) => value,
            Err(expected) => {
                problems.push(ConfigError::BadValue {
                    place,
                    key,
                    expected,
                });
                continue;
            }
        };
        match row.effect {
            Effect::Set(f) => match f(draft, &name, &value) {
                Ok(None) => {}
                Ok(Some(why)) => notes.push(Note { place, key, why }),
                Err(expected) if is_double_quoted(&value) => problems.push(ConfigError::BadValue {
                    place,
                    key,
                    expected: format!("{expected} ({DOUBLE_QUOTES})"),
                }),
                Err(expected) => problems.push(ConfigError::BadValue {
                    place,
                    key,
                    expected,
                }),
            },
            Effect::Ignored(why) => notes.push(Note { place, key, why }),
            Effect::Refused(why) => problems.push(ConfigError::Refused { place, key, why }),
        }
    }
}

/// A value as it is meant; an encrypted one is `encrypted:` and base64.
fn decrypted(draft: &Draft, value: String) -> Result<String, Expected> {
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
