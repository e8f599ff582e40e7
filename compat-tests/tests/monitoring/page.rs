//! The management page: lints and type-checks its code, and tests it in a real browser against real brokers.
//!
//! The browser tests are in `compat-tests/page`, one file for each page.

use std::process::Command;

use compat_tests::suite::{
    OutputFormat, install_dir, install_once, require_apt_packages, require_tool, run, run_suite,
    source_dir,
};
use compat_tests::{TestNode, binary, run_isolated};

const SUITE: &str = "page";
/// Checks for the Node.js version that the tools need.
const NODE_VERSION_CHECK: &str = "const [major, minor] = process.versions.node.split('.').map(Number); \
    process.exit(major > 20 || (major === 20 && minor >= 19) ? 0 : 1)";
/// Checks that a browser can render a page. The headless shell is preferred, because it is half as expensive.
const BROWSER_PROBE: [&str; 3] = [
    "sh",
    "-c",
    "for browser in chromium-headless-shell chromium; do \
        \"$browser\" --headless --no-sandbox --disable-gpu --dump-dom about:blank | grep '<body>' && exit; \
    done; exit 1",
];

fn npm(args: &str) -> Command {
    let mut command = Command::new("npm");
    command.args(args.split(' ')).current_dir(source_dir(SUITE));
    command
}

/// Installs the tools from the lock file. Returns false if Node.js is missing or too old.
fn install_tools() -> bool {
    if !require_tool(SUITE, &["npm", "--version"])
        || !require_tool(SUITE, &["node", "-e", NODE_VERSION_CHECK])
    {
        return false;
    }
    let install = npm("ci --ignore-scripts --no-audit --no-fund --silent");
    let node_modules = source_dir(SUITE).join("node_modules");
    install_once(SUITE, &["package-lock.json"], &node_modules, &mut [install]);
    true
}

#[test]
fn page_code_passes_lint_and_type_checks() {
    if !install_tools() {
        return;
    }
    for script in ["lint", "types"] {
        // Use a separate directory for each script's output file.
        let scratch = install_dir(&format!("{SUITE}-{script}"));
        let (succeeded, text) = run(&scratch, npm(&format!("run --silent {script}")));
        assert!(succeeded, "npm run {script}:\n{text}");
    }
}

/// Runs one half of the browser tests with its own broker and browser, so that the two halves can overlap.
fn run_in_browser(part: &str, test: &str) {
    if !install_tools()
        || !require_apt_packages(SUITE, &["chromium-headless-shell"], &BROWSER_PROBE)
        || run_isolated(test)
    {
        return;
    }
    // The default timeouts are too short for a host that stalls.
    let node = TestNode::start(&[
        ("handshake_timeout", "300000"),
        ("leveret.http.read_timeout", "300s"),
        ("leveret.http.request_timeout", "300s"),
    ]);
    let mut tests = npm("test --silent");
    // Some tests start their own nodes in order to stop them.
    tests.env("LEVERET_BIN", binary()).env("PAGE_PART", part);
    run_suite(&node, SUITE, OutputFormat::Tap, tests);
}

#[test]
fn first_half_of_the_browser_tests_passes() {
    run_in_browser(
        "1/2",
        "monitoring::page::first_half_of_the_browser_tests_passes",
    );
}

#[test]
fn second_half_of_the_browser_tests_passes() {
    run_in_browser(
        "2/2",
        "monitoring::page::second_half_of_the_browser_tests_passes",
    );
}
