//! The management interfaces: the HTTP API, the web UI, Prometheus metrics and the control socket.
//!
//! Business rules belong in the lower layers.

pub mod api;
pub mod control;
pub mod host;
mod metrics;
mod recent;
mod tail;

pub use api::{
    ApiOptions, DefaultLimits, DefaultPolicy, DefaultUser, FrontendOptions, PasswordPolicy,
    PasswordRule, VhostDefaults,
};
pub use metrics::{MetricsOptions, MetricsState, NodeDescription, serve};
pub use tail::LogTail;
