//! The management interfaces: the HTTP API, the web UI, Prometheus metrics and the control socket.
//!
//! Business rules belong in the lower layers.

pub mod api;
pub mod control;
mod host;
mod metrics;
mod recent;
#[cfg(feature = "sim")]
mod simulated;
mod tail;

pub use api::{
    ApiOptions, DefaultLimits, DefaultPolicy, DefaultUser, FrontendOptions, PasswordPolicy,
    PasswordRule, VhostDefaults,
};
pub use metrics::{MetricsOptions, MetricsState, NodeDescription, serve};
#[cfg(feature = "sim")]
pub use simulated::simulated_services;
pub use tail::LogTail;
