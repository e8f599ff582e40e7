//! Configuration from RabbitMQ's environment variables, which override the files.
//!
//! Each `RABBITMQ_` variable either works, or gets a [`Note`] that says why it has no effect.

mod env_file;
pub mod plugins;
mod shell;
mod variables;

use std::path::{Path, PathBuf};

use super::draft::ConfigDraft;
use super::file::{ConfigError, ConfigLocation};
use super::keys::logs::LogFileDraft;
use super::read::{ERLANG_ARGUMENT_VARIABLES, text_of};
use super::source::Note;
use super::{Config, LogFormat, value};
pub(super) use env_file::EnvFile;
use plugins::EnabledPlugins;
use variables::REMOVED;
pub use variables::{NO_EFFECT, VARIABLES};

/// Reads a variable.
pub type Env<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// The name under which an [`Env`] provides the Erlang arguments on the command line of `rabbitmq-server`.
pub const SERVER_ARGUMENTS: &str = "command line";

const COOKIE_FILE: &str = ".erlang.cookie";

/// Settings that the server process and the command-line tools apply, and that a node does not read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessOptions {
    /// `RABBITMQ_PID_FILE`.
    pub pid_file: Option<PathBuf>,
    /// Whether the PID file remains when the process exits.
    pub keep_pid_file: bool,
    /// `RABBITMQ_MNESIA_BASE`, unless `RABBITMQ_MNESIA_DIR` overrides it.
    pub data_base: Option<PathBuf>,
    /// `leveret.ignore_rabbitmq_data`.
    pub ignores_rabbitmq_data: bool,
    /// The directory for log files.
    pub log_dir: PathBuf,
    /// Whether the operator chose `log_dir`.
    pub log_dir_is_specified: bool,
    /// `RABBITMQ_MAX_OPEN_FILES`.
    pub max_open_files: Option<u64>,
    /// The enabled plugins.
    pub plugins: EnabledPlugins,
}

type Parser<T> = fn(&str) -> Result<T, value::Expected>;

/// Collects errors in environment variables.
struct EnvErrors<'a>(&'a mut Vec<ConfigError>);

impl EnvErrors<'_> {
    fn add(&mut self, name: &str, expected: &str) {
        let (name, expected) = (name.to_owned(), expected.to_owned());
        self.0.push(ConfigError::Environment { name, expected });
    }

    /// Returns the value of a variable, unless it is unset or invalid.
    fn parse<T>(&mut self, env: &Env<'_>, name: &str, parse: Parser<T>) -> Option<T> {
        let parsed = parse(&env(name)?);
        parsed.inspect_err(|expected| self.add(name, expected)).ok()
    }
}

/// Applies the environment variables, overriding values from files. Returns the settings that are not part of a [`Config`].
pub(super) fn apply(
    draft: &mut ConfigDraft,
    env: &Env<'_>,
    notes: &mut Vec<Note>,
    problems: &mut Vec<ConfigError>,
) -> ProcessOptions {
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
    if let Some(secret) = env("RABBITMQ_ERLANG_COOKIE") {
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
        apply_log_settings(draft, &words, notes, &mut errors);
    }
    if let Some(directory) = env("RABBITMQ_LOG_BASE") {
        draft.log.folder = directory.into();
    }
    match env("RABBITMQ_LOGS").as_deref() {
        None => {}
        Some("-") => draft.log.name = None,
        Some(place) => draft.log.name = Some(place.into()),
    }
    if draft.log.name.is_none() && env("RABBITMQ_LOG_BASE").is_some() {
        notes.push(note(
            "RABBITMQ_LOG_BASE",
            "no log file is set; set `log.file` or RABBITMQ_LOGS",
        ));
    }
    let plugins = EnabledPlugins::read(env, notes, &mut errors);
    draft.left_out = plugins::LISTENER_PLUGINS.map(|(listener, _)| !plugins.allows(listener));
    draft.protocols.enabled = plugins.clone();
    let is_listed = |plugin: &str| plugins.listed.iter().flatten().any(|name| name == plugin);
    draft.config.event_exchange |= is_listed(leveret_api_types::rabbitmq::EVENT_PLUGIN);
    draft.has_trust_store |= is_listed(leveret_api_types::rabbitmq::TRUST_STORE_PLUGIN);
    let base = env("RABBITMQ_MNESIA_BASE").filter(|_| env("RABBITMQ_MNESIA_DIR").is_none());
    ProcessOptions {
        pid_file: env("RABBITMQ_PID_FILE").map(PathBuf::from),
        keep_pid_file: is_true(env("RABBITMQ_KEEP_PID_FILE_ON_EXIT")),
        data_base: base.map(PathBuf::from),
        ignores_rabbitmq_data: draft.ignores_rabbitmq_data,
        log_dir_is_specified: draft.log.folder != LogFileDraft::default().folder,
        log_dir: draft.log.folder.clone(),
        max_open_files: errors.parse(env, "RABBITMQ_MAX_OPEN_FILES", max_open_files),
        plugins,
    }
}

fn max_open_files(text: &str) -> Result<u64, value::Expected> {
    value::number(text, 1, u64::MAX).map_err(|_| "a positive whole number".to_owned())
}

/// Whether a variable has one of the values that RabbitMQ reads as true.
pub(super) fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|word| matches!(word.trim().to_lowercase().as_str(), "true" | "yes" | "1"))
}

fn is_supported(name: &str) -> bool {
    VARIABLES.iter().any(|(known, _)| *known == name) || ERLANG_ARGUMENT_VARIABLES.contains(&name)
}

/// Whether this value counts as unset. As in RabbitMQ, an empty one does, except that an empty default user or password is an error.
fn counts_as_unset(name: &str, value: &str) -> bool {
    let is_known = (is_supported(name) && !name.contains("_DEFAULT_")) || REMOVED.contains(&name);
    value.is_empty() && is_known
}

/// Returns a variable of the process, or else of `rabbitmq-env.conf`.
pub(super) fn variable(name: &str, process: &Env<'_>, file: &EnvFile) -> Option<String> {
    let is_set = |value: &String| !counts_as_unset(name, value);
    process(name)
        .filter(is_set)
        .or_else(|| file.get(name).filter(is_set))
}

/// Returns the host's name, with its domain if it has one.
pub(super) fn host_name(env: &Env<'_>) -> String {
    let name = env("HOSTNAME").or_else(super::source::host_name);
    name.unwrap_or_default().trim().to_owned()
}

/// Returns the note for a variable of the process that loading the configuration did not read, unless it is not meant for the broker.
#[must_use]
pub fn unread_variable_note(name: &str, value: &str) -> Option<Note> {
    let is_for_broker = name.starts_with("RABBITMQ_")
        && !value.is_empty()
        && !variables::is_service_link(name, value);
    is_for_broker.then(|| {
        note(
            name,
            variables::no_effect_reason(name).unwrap_or(variables::UNKNOWN),
        )
    })
}

/// Returns a note about the environment.
pub(super) fn note(key: &str, reason: &'static str) -> Note {
    Note {
        place: ConfigLocation::new("environment", 0),
        key: key.to_owned(),
        why: reason,
    }
}

fn apply_addresses(draft: &mut ConfigDraft, env: &Env<'_>, errors: &mut EnvErrors<'_>) {
    if let Some(port) = errors.parse(env, "RABBITMQ_NODE_PORT", value::number_u16) {
        draft.node_port = port;
    }
    if let Some(ip) = errors.parse(env, "RABBITMQ_NODE_IP_ADDRESS", value::ip) {
        draft.node_ip = ip;
    }
    if let Some(port) = errors.parse(env, "RABBITMQ_DIST_PORT", value::number_u16) {
        draft.cluster.port = Some(port);
    }
}

/// Applies `RABBITMQ_LOG`, such as `debug,+json,connection=debug`.
fn apply_log_settings(
    draft: &mut ConfigDraft,
    words: &str,
    notes: &mut Vec<Note>,
    errors: &mut EnvErrors<'_>,
) {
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
            (flag, None) if flag.starts_with(['+', '-']) => {
                notes.push(note(
                    &format!("RABBITMQ_LOG={flag}"),
                    "the only supported flag is `json`",
                ));
            }
            (level, None) => match value::level(level) {
                Ok(level) => draft.config.log_level = level,
                Err(expected) => errors.add("RABBITMQ_LOG", &expected),
            },
        }
    }
}
