//! The HTTP server that the management API, the metrics and the SQS, SNS and CMQ front ends share: listeners, time limits, and a runtime
//! for slow requests.

pub mod http_runtime;
mod services;
pub mod time_limits;
pub mod url;
pub mod web;

pub use services::{ClusterServices, ShovelRefused, ShovelResult};
pub use time_limits::TimeLimits;
pub use web::{ClientAddress, WebListener};
