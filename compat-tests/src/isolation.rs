//! Runs a test in its own network namespace.
//!
//! A browser drops its connections whenever a network interface appears or disappears, and concurrent cluster tests create and delete
//! interfaces. [`run_isolated`] therefore starts the test binary again for one test, in a namespace that has only the loopback interface.
//! The test's child processes share the namespace, which ends with the last of them. The test's output and failure are reported by the
//! outer test.
//!
//! This needs root or unprivileged user namespaces. Without them the test runs in place, which is safe because no other test can create
//! interfaces either. The namespace has no external network, so install dependencies first.

use std::process::{Command, Stdio};

use crate::suite::notice;
use crate::{binary, external_broker_url};

/// Environment variable that is set for a test already running in the namespace.
const ISOLATED_VAR: &str = "COMPAT_ALONE";
/// Flags for `unshare`: first for root, then for an unprivileged user who is root only in the namespace.
const UNSHARE_FLAGS: [&[&str]; 2] = [&["--net"], &["--user", "--map-root-user", "--net"]];

/// Runs the test named `module::function` in a new namespace and returns true. Returns false inside the namespace, or if isolation is not
/// possible.
///
/// # Panics
/// If the test fails.
#[must_use]
pub fn run_isolated(test: &str) -> bool {
    if std::env::var_os(ISOLATED_VAR).is_some() || external_broker_url().is_some() {
        return false;
    }
    let Some(flags) = UNSHARE_FLAGS
        .iter()
        .find(|flags| can_create_namespace(flags))
    else {
        notice(&format!(
            "{test}: cannot create a network namespace; running without isolation"
        ));
        return false;
    };
    let test_binary = std::env::current_exe().expect("the path of the test binary");
    let mut command = namespace_command(flags, "ip link set lo up && exec \"$0\" \"$@\"");
    command
        .arg(test_binary)
        .args(["--exact", test])
        .env(ISOLATED_VAR, "1")
        .env("LEVERET_BIN", binary());
    // Standard error goes to the terminal. Standard output is captured as part of this test.
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .expect("unshare starts");
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    assert!(output.status.success(), "{test} failed, see above");
    assert!(text.contains("1 passed"), "there is no test {test}");
    true
}

/// Whether `unshare` can create a namespace with these flags.
fn can_create_namespace(flags: &[&str]) -> bool {
    let output = namespace_command(flags, "ip link set lo up").output();
    output.is_ok_and(|output| output.status.success())
}

fn namespace_command(flags: &[&str], script: &str) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(flags)
        .args(["--", "sh", "-c", script])
        .stdin(Stdio::null());
    command
}
