//! The rows of `GET /api/leveret/configuration`.

use serde::{Deserialize, Serialize};

/// The effective value of one configuration key. Secrets are redacted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ConfigurationRow {
    /// The key.
    pub key: String,
    /// The value in effect.
    pub value: String,
    /// The default value.
    pub default: String,
    /// Where the value comes from: `default`, `file`, `environment`, `option` or `command`.
    pub source: String,
    /// The file and line, environment variable or option that sets it.
    pub place: Option<String>,
    /// Whether a reload has changed it.
    pub reloaded: bool,
    /// Whether a change takes effect only at a restart.
    pub needs_restart: bool,
    /// The value that it will have after a restart, if that differs.
    pub after_restart: Option<String>,
    /// A description of the key.
    pub about: String,
    /// The reason why the key is accepted but ignored.
    pub without_effect: Option<String>,
}

impl ConfigurationRow {
    /// Whether the key is set, or will be after a restart.
    #[must_use]
    pub fn is_configured(&self) -> bool {
        self.source != "default" || self.after_restart.is_some()
    }
}
