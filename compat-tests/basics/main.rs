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
