//! Locates and builds the broker binary. The tests run the real binary, not a library.
//!
//! `LEVERET_BIN` names the binary. Otherwise the tests of the broker's own package find it built, and each other test process calls cargo
//! once to update it. That call uses the target directory and the profile of the test, and the packages that are usually built with that
//! profile. It therefore selects the same features, and compiles nothing twice.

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
fn cargo() -> Command {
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
        // The test is `TARGET/PROFILE/build/PACKAGE/HASH/out/NAME-HASH`.
        let test = std::env::current_exe().expect("a running test has a path");
        let profile_dir = test
            .ancestors()
            .nth(5)
            .expect("the test is in a target directory");
        if !std::env::var("CARGO_PKG_NAME").is_ok_and(|package| package == "leveret") {
            build(profile_dir);
        }
        profile_dir.join("leveret")
    })
}

fn build(profile_dir: &Path) {
    let mut cargo = cargo();
    // Selecting this test of the broker's package makes cargo build the binary.
    cargo.args(["test", "--quiet", "--no-run", "--test", "basics"]);
    if let Some(profile) = profile_dir.file_name().filter(|name| *name != "debug") {
        cargo.args(["--workspace", "--profile"]).arg(profile);
    }
    let target_dir = profile_dir.parent().expect("a target directory");
    let status = cargo
        .arg("--target-dir")
        .arg(target_dir)
        .current_dir(workspace_dir())
        .status();
    assert!(
        status.expect("cargo runs").success(),
        "the binary does not build"
    );
}
