//! `rabbitmq-env.conf`, which sets the environment variables with or without their `RABBITMQ_` prefix.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use super::shell::{self, Script, ShellValue};
use super::variables::{UNKNOWN, no_effect_reason};
use super::{Env, host_name, note};
use crate::config::file::{ConfigError, ConfigLocation};
use crate::config::read::text_of;
use crate::config::source::Note;

const DEFAULT_FILE: &str = "/etc/rabbitmq/rabbitmq-env.conf";
const PREFIX: &str = "RABBITMQ_";

/// The variables of `rabbitmq-env.conf`.
#[derive(Default)]
pub(in crate::config) struct EnvFile {
    source: Arc<str>,
    script: Script,
    /// The variables that the configuration has read, under their names in the file.
    used: RefCell<BTreeSet<String>>,
}

impl EnvFile {
    /// Reads the file, if it exists.
    pub fn read(env: &Env<'_>, notes: &mut Vec<Note>, problems: &mut Vec<ConfigError>) -> Self {
        let named = env("RABBITMQ_CONF_ENV_FILE").filter(|path| !path.is_empty());
        let path = PathBuf::from(named.as_deref().unwrap_or(DEFAULT_FILE));
        let mut file = Self {
            source: Arc::from(path.display().to_string()),
            ..Self::default()
        };
        match text_of(&path).map(|text| shell::evaluate(&text, env, &host_name(env))) {
            Ok(Ok(script)) => file.script = script,
            Ok(Err((line, why))) => problems.push(ConfigError::Syntax {
                place: file.place(line),
                why: why.to_owned(),
            }),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let missing = |path| {
                    note(
                        &format!("RABBITMQ_CONF_ENV_FILE={path}"),
                        "there is no such file",
                    )
                };
                notes.extend(named.map(missing));
            }
            Err(error) => problems.push(ConfigError::Read { path, error }),
        }
        file
    }

    fn place(&self, line: usize) -> ConfigLocation {
        ConfigLocation::new(Arc::clone(&self.source), line)
    }

    /// Returns a variable. As in RabbitMQ, the name with the prefix takes precedence.
    pub fn get(&self, name: &str) -> Option<String> {
        let mut names = std::iter::once(name).chain(name.strip_prefix(PREFIX));
        let (name, value) = names.find_map(|name| self.script.variables.get_key_value(name))?;
        self.used.borrow_mut().insert(name.clone());
        Some(value.text.clone())
    }

    /// Reports the lines that had no effect, and the values that were needed but that only a shell can compute. Call it after the last
    /// [`Self::get`].
    pub fn report(&self, notes: &mut Vec<Note>, problems: &mut Vec<ConfigError>) {
        let mut add_note = |line, key: &str, why| {
            notes.push(Note {
                place: self.place(line),
                key: key.to_owned(),
                why,
            })
        };
        for line in &self.script.skipped_lines {
            add_note(
                *line,
                "command",
                "this file is not run by a shell, so its commands are skipped",
            );
        }
        let used = self.used.borrow();
        for (name, value) in &self.script.variables {
            let prefixed = format!("{PREFIX}{}", name.strip_prefix(PREFIX).unwrap_or(name));
            if !used.contains(name) {
                match no_effect_reason(&prefixed) {
                    Some(why) => add_note(value.line, name, why),
                    None if self.script.expanded.contains(name) => {}
                    None if super::is_supported(&prefixed) => {
                        add_note(
                            value.line,
                            name,
                            "another variable or the process environment overrides it",
                        );
                    }
                    None => add_note(value.line, name, UNKNOWN),
                }
            } else if value.incomplete && has_only_runtime_arguments(name, value) {
                add_note(
                    value.line,
                    name,
                    "the part of the value that only a shell can compute is skipped",
                );
            } else if value.incomplete {
                problems.push(ConfigError::Syntax {
                    place: self.place(value.line),
                    why: format!(
                        "only a shell can compute the value of {name}, and this file is not run by one; write the value itself, or set \
                         {prefixed} in the environment"
                    ),
                });
            }
        }
    }
}

/// Whether the variable holds arguments for the Erlang runtime alone, which have no effect whatever their values are.
fn has_only_runtime_arguments(name: &str, value: &ShellValue) -> bool {
    let is_setting = |word: &str| word.starts_with("-rabbit") || word == "-setcookie";
    name.ends_with("_ARGS") && !value.text.split_whitespace().any(is_setting)
}
