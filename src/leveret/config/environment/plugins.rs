//! The list of enabled plugins, which decides which listeners start besides those of AMQP.

use std::io::ErrorKind;
use std::path::PathBuf;

use leveret_api_types::rabbitmq::{
    BUILT_IN_PLUGINS, DEPENDENT_PLUGINS, PluginListener, STREAM_MANAGEMENT_PLUGIN,
};

use super::{Env, EnvErrors, note};
use crate::config::read::text_of;
use crate::config::source::Note;
use leveret_base::erlang::ErlangTerm;

const DEFAULT_FILE: &str = "/etc/rabbitmq/enabled_plugins";

/// Each listener that is open by default, and the plugin that provides it in RabbitMQ.
pub const LISTENER_PLUGINS: [(PluginListener, &str); 2] = [
    (PluginListener::Management, "rabbitmq_management"),
    (PluginListener::Prometheus, "rabbitmq_prometheus"),
];

/// The enabled plugins, and where they are listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnabledPlugins {
    /// The enabled plugins file, which need not exist.
    pub file: PathBuf,
    /// Whether the operator specified `file`.
    pub file_is_specified: bool,
    /// Whether `RABBITMQ_ENABLED_PLUGINS` overrides the file.
    pub from_variable: bool,
    /// The listed plugins. Without a list, every built-in plugin is enabled, except those that open another protocol's listener.
    pub listed: Option<Vec<String>>,
}

/// Whether the features of this plugin are built in.
#[must_use]
pub fn is_built_in(name: &str) -> bool {
    BUILT_IN_PLUGINS.iter().any(|(known, _)| *known == name)
}

/// Whether listing this plugin starts this listener.
#[must_use]
pub fn starts(name: &str, listener: PluginListener) -> bool {
    listener_of(name).is_some_and(|own| own.implies(listener))
        || (name, listener) == (STREAM_MANAGEMENT_PLUGIN, PluginListener::Management)
}

fn listener_of(name: &str) -> Option<PluginListener> {
    let dependent = DEPENDENT_PLUGINS.map(|(name, listener)| (name, Some(listener)));
    let mut all = BUILT_IN_PLUGINS.into_iter().chain(dependent);
    all.find(|(known, _)| *known == name)?.1
}

impl EnabledPlugins {
    /// Whether the list lets this listener start.
    #[must_use]
    pub fn allows(&self, listener: PluginListener) -> bool {
        match &self.listed {
            Some(names) => names.iter().any(|name| starts(name, listener)),
            // The variable's only value without a list is `ALL`.
            None => listener.is_default() || self.from_variable,
        }
    }

    /// Returns the built-in plugins that are enabled.
    #[must_use]
    pub fn enabled(&self) -> Vec<&'static str> {
        let all = BUILT_IN_PLUGINS.into_iter();
        let enabled = all.filter(|(_, listener)| listener.is_none_or(|one| self.allows(one)));
        enabled.map(|(name, _)| name).collect()
    }

    /// Reads the list from the environment or from its file, and notes the plugins that are missing or unsupported.
    pub(super) fn read(env: &Env<'_>, notes: &mut Vec<Note>, errors: &mut EnvErrors<'_>) -> Self {
        let (variable, file) = (
            env("RABBITMQ_ENABLED_PLUGINS"),
            env("RABBITMQ_ENABLED_PLUGINS_FILE"),
        );
        let mut plugins = Self {
            file: file.as_deref().unwrap_or(DEFAULT_FILE).into(),
            file_is_specified: file.is_some(),
            from_variable: variable.is_some(),
            listed: None,
        };
        let list = match variable {
            Some(list) if list == "ALL" => return plugins,
            Some(list) if list.trim_start().starts_with('[') => list,
            Some(list) => format!("[{}]", list.trim().trim_end_matches('.')),
            None => match text_of(&plugins.file) {
                Ok(text) => text,
                Err(error) if error.kind() == ErrorKind::NotFound => return plugins,
                Err(error) => {
                    errors.add(
                        "enabled_plugins",
                        &format!("a file that can be read: {error}"),
                    );
                    return plugins;
                }
            },
        };
        plugins.listed = parse_names(&list);
        if plugins.listed.is_none() {
            let source = match plugins.from_variable {
                true => "RABBITMQ_ENABLED_PLUGINS".to_owned(),
                false => plugins.file.display().to_string(),
            };
            let expected = "a list such as [rabbitmq_management,rabbitmq_prometheus].";
            errors.add(&format!("enabled_plugins ({source})"), expected);
        }
        for (listener, name) in LISTENER_PLUGINS {
            if !plugins.allows(listener) {
                notes.push(note(
                    name,
                    "it is not an enabled plugin, so its listener is off",
                ));
            }
        }
        let unsupported = plugins
            .listed
            .iter()
            .flatten()
            .filter(|name| !is_built_in(name));
        notes.extend(unsupported.map(|name| note(name, "Leveret does not support this plugin")));
        plugins
    }
}

/// Parses the names in an Erlang list. Empty input is an empty list.
fn parse_names(list: &str) -> Option<Vec<String>> {
    let terms = leveret_base::erlang::read(list).ok()?;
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
