//! The OAuth 2, LDAP, HTTP and cache backends. The tests are in pytest, in `compat-tests/auth`, and start their own brokers and servers.

use std::path::Path;
use std::process::Command;

use compat_tests::suite::{
    install_dir, install_once, pytest, python, require_apt_packages, require_tool, run, source_dir,
};
use compat_tests::{TestNode, binary};

const SUITE: &str = "auth";
const PROVIDER: &str = "auth/provider";
const SLAPD: &str = "/usr/sbin/slapd";

/// Installs OpenLDAP. The package starts a system service on most hosts, and the tests do not use it.
fn install_slapd() -> bool {
    let was_installed = Path::new(SLAPD).exists();
    let is_installed = require_apt_packages(SUITE, &["slapd"], &["test", "-x", SLAPD]);
    if is_installed && !was_installed {
        let stop = "/usr/sbin/invoke-rc.d slapd stop || sudo -n /usr/sbin/invoke-rc.d slapd stop";
        // This may fail on a host without an init system, where the service has not started.
        drop(Command::new("sh").args(["-c", stop]).output());
    }
    is_installed
}

#[test]
fn every_authentication_backend_test_passes() {
    if !require_tool(SUITE, &["npm", "--version"]) || !install_slapd() {
        return;
    }
    let mut npm = Command::new("npm");
    npm.args("ci --ignore-scripts --no-audit --no-fund --silent".split(' '));
    let node_modules = source_dir(PROVIDER).join("node_modules");
    install_once(PROVIDER, &["package-lock.json"], &node_modules, &mut [npm]);
    let environment = [("LEVERET_BIN", binary().to_str().expect("a UTF-8 path"))];
    pytest(&TestNode::start(&[]), SUITE, &environment);
}

#[test]
fn the_authentication_suite_passes_its_lints() {
    let Some(python) = python(SUITE) else {
        return;
    };
    let mut ruff = Command::new(python);
    // The rules are in the suite's `ruff.toml`.
    ruff.args(["-m", "ruff", "check", "--no-cache"])
        .current_dir(source_dir(SUITE));
    let (succeeded, text) = run(&install_dir(SUITE), ruff);
    assert!(succeeded, "{text}");
}
