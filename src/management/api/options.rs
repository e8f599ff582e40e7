//! The settings of the management API.

use leveret_http::time_limits::TimeLimits;

use crate::api::{FrontendOptions, PasswordPolicy, VhostDefaults};

/// Configuration of the management API.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiOptions {
    /// The maximum request body size in bytes (RabbitMQ's `management.http.max_body_size`).
    pub body_bytes_max: usize,
    /// The maximum number of virtual hosts in the cluster, or `None` for no limit. Existing virtual hosts are not affected.
    pub vhosts_max: Option<u32>,
    /// Defaults applied to new virtual hosts.
    pub vhost_defaults: VhostDefaults,
    /// Validation and hashing of new passwords.
    pub passwords: PasswordPolicy,
    /// Path prefix, response headers and CORS.
    pub front: FrontendOptions,
    /// The configured target number of nodes. 0 is treated as 1.
    pub target_size: usize,
    /// `definitions.skip_if_unchanged`
    pub skips_unchanged_definitions: bool,
    /// The time limits of all HTTP listeners and of the control socket.
    pub time_limits: TimeLimits,
    /// The configuration keys that `doctor` reports as having no effect.
    pub unsupported_keys: Vec<String>,
}

impl Default for ApiOptions {
    fn default() -> Self {
        Self {
            body_bytes_max: 10_000_000,
            vhosts_max: None,
            vhost_defaults: VhostDefaults::default(),
            passwords: PasswordPolicy::default(),
            front: FrontendOptions::default(),
            target_size: 1,
            skips_unchanged_definitions: false,
            time_limits: TimeLimits::default(),
            unsupported_keys: Vec::new(),
        }
    }
}
