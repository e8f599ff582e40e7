//! F8, what is served over HTTP: Prometheus metrics, the management API, queues for programs, and the control socket.
//!
//! Not here: business rules.

pub mod api;
mod aside;
pub mod control;
mod host;
mod metrics;
mod queues;
mod recent;
mod tail;
mod time_limits;
mod web;

pub use api::{
    ApiOptions, DefaultLimits, DefaultPolicy, DefaultUser, Front, PasswordRule, Passwords,
    VhostDefaults,
};
pub use metrics::{MetricsOptions, MetricsState, Names, serve};
pub use queues::{Queues, QueuesOptions};
pub use tail::Tail;
pub use time_limits::TimeLimits;
pub use web::{ClientAddress, WebListener};
