//! F8, what is served over HTTP: Prometheus metrics, the management API, queues for programs, and the control socket.
//!
//! Not here: business rules.

pub mod api;
pub mod control;
mod host;
mod metrics;
mod recent;
mod tail;

pub use api::{
    ApiOptions, DefaultLimits, DefaultPolicy, DefaultUser, Front, PasswordRule, Passwords,
    VhostDefaults,
};
pub use metrics::{MetricsOptions, MetricsState, Names, serve};
pub use tail::Tail;
