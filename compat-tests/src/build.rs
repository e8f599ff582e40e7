//! Locates and builds the broker binary. The tests run the real binary, not a library.
//!
//! `LEVERET_BIN` names the binary. Otherwise each test process calls cargo once to update it. That call uses the same target directory,
//! profile and package selection as the test command, and hence the same features, so that nothing is compiled twice.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The directory of this suite.
#[must_use]
pub fn suite_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// The root of the workspace.
///
/// # Panics
/// If the suite's directory has no parent, which cannot happen in a checkout.
#[must_use]
pub fn workspace_dir() -> PathBuf {
    suite_dir()
        .parent()
        .expect("the suite is in a workspace")
        .to_path_buf()
}

/// A cargo command without the package variables set by the cargo that runs this test. Some build scripts (ring's) watch those variables,
/// so half the dependencies would be rebuilt.
#[must_use]
pub fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        let prefixes = [
            "CARGO_PKG_",
            "CARGO_MANIFEST_",
            "CARGO_BIN_",
            "CARGO_CRATE_",
        ];
        let name = name.to_string_lossy().into_owned();
        if prefixes.iter().any(|prefixes| name.starts_with(prefixes)) {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// The binary, built at most once per process.
///
/// # Panics
/// When it does not build.
pub fn binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        if let Ok(path) = std::env::var("LEVERET_BIN") {
            return PathBuf::from(path);
        }
        let target = target_dir();
        let status = cargo()
            .args([
                "test",
                "--quiet",
                "--profile",
                profile(),
                "--workspace",
                "--no-run",
                // Selecting this test of the broker's package makes cargo build the binary.
                "--test",
                "binary",
            ])
            .arg("--target-dir")
            .arg(&target)
            .current_dir(workspace_dir())
            .status()
            .expect("cargo runs");
        assert!(status.success(), "the binary does not build");
        target.join(profile()).join("leveret")
    })
}

/// The broker's build profile: `release` if the tests are a release build, otherwise `quick`.
#[must_use]
pub fn profile() -> &'static str {
    match std::env::current_exe() {
        Ok(test) if test.starts_with(target_dir().join("release")) => "release",
        _ => "quick",
    }
}

/// The target directory of the running test.
///
/// # Panics
/// If the test binary is not in one.
#[must_use]
pub fn target_dir() -> PathBuf {
    // `TARGET/PROFILE/deps/NAME-HASH`: three directories up.
    let test = std::env::current_exe().expect("a running test has a path");
    test.ancestors()
        .nth(3)
        .expect("the test binary is in a target directory")
        .to_path_buf()
}
