//! A harness that starts and stops the real broker binary, so that tests can check every guarantee with a stock client over a socket.
//!
//! [`Broker`] is one process with its own ports and data directory, and never outlives its owner. [`TestNode`] is a single node or a
//! follower in a cluster of three, and [`suite`] runs a stock client's test suite against it. [`SmallDisk`] is a disk that can be filled,
//! and [`Certificates`] generates TLS files. Tests wait for conditions with [`eventually`], never for a fixed time.
//!
//! If `COMPAT_AMQP_URL` is set, the tests use that external broker, and neither restart nor stop it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

pub mod amqp;
mod broker;
mod build;
mod certs;
pub mod cluster;
pub mod differential;
mod disk;
pub mod history;
mod isolation;
pub mod journal;
mod signal;
pub mod suite;
mod test_node;
mod wait;

pub use broker::{Broker, Settings, StartupFailure, free_port};
pub use build::{binary, suite_dir, workspace_dir};
pub use certs::Certificates;
pub use disk::SmallDisk;
pub use isolation::run_isolated;
pub use tempfile::TempDir;
pub use test_node::TestNode;
pub use wait::{eventually, eventually_async};

/// The URL of an external broker, from `COMPAT_AMQP_URL`.
#[must_use]
pub fn external_broker_url() -> Option<String> {
    std::env::var("COMPAT_AMQP_URL")
        .ok()
        .filter(|url| !url.is_empty())
}

/// Reads a number from an environment variable, or returns `default` if it is not set. Panics if it is not a number.
#[must_use]
pub fn env_number(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name} is not a number: {text}")),
        Err(_) => default,
    }
}

/// Returns true, and prints that `what` is skipped, if the tests run against an external broker.
#[must_use]
pub fn skip_on_external_broker(what: &str) -> bool {
    let external = external_broker_url().is_some();
    if external {
        println!(
            "skipped: {what} needs a Leveret process, but COMPAT_AMQP_URL names an external broker"
        );
    }
    external
}
