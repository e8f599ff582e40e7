//! Makes cargo build the `leveret` binary for the other test suites.
//!
//! `cargo test --workspace` builds a package's binaries only if the package has an integration test like this one. The suites in
//! `compat-tests` run that binary. Without this file, each would compile the broker again, with different dependency features.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod embedded;

use std::process::Command;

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
