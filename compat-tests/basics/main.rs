//! The integration tests of plain `cargo test`. They run the real binary, and need neither root nor a system package.
//!
//! The longer suites are in `compat-tests/tests`. They select this test to make cargo build the binary.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod embedding;
mod guarantees;
mod lapin_basics;
mod lapin_headers;
mod pika;
mod replies;

use std::process::Command;

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::skip_on_external_broker;
use tokio::sync::{Semaphore, SemaphorePermit};

/// More clusters of unoptimised nodes starve each other on a small host, and then never keep their leaders.
static CLUSTERS: Semaphore = Semaphore::const_new(2);

/// Waits for a turn and starts three nodes. Returns `None` if the tests run against an external broker.
async fn start_cluster(
    settings: &[(&str, &str)],
) -> Option<(SemaphorePermit<'static>, TestCluster)> {
    if skip_on_external_broker("starting a cluster") {
        return None;
    }
    let turn = CLUSTERS.acquire().await.expect("it is never closed");
    let mut spec = ClusterSpec::default();
    spec.settings
        .extend(settings.iter().map(|&(key, value)| (key, value.to_owned())));
    Some((turn, TestCluster::start_with(&spec)))
}

#[test]
fn binary_prints_its_version() {
    let output = Command::new(env!("CARGO_BIN_EXE_leveret"))
        .arg("--version")
        .output()
        .expect("the binary runs");
    assert!(output.status.success());
    let text = String::from_utf8(output.stdout).expect("a version is text");
    assert_eq!(
        text.trim(),
        format!("leveret {}", env!("CARGO_PKG_VERSION"))
    );
}
