//! AMQP 1.0, MQTT, STOMP and the stream protocol. The tests are in pytest, in `compat-tests/protocols`, and start their own brokers.
//! The same run includes the Python tests in the other directories here.

use std::path::PathBuf;
use std::process::Command;

use compat_tests::suite::{
    install_dir, install_once, pytest, python, require_apt_packages, require_tool, run, skip,
    source_dir,
};
use compat_tests::{TestNode, binary};

const SUITE: &str = "protocols";
const S3_TOOLS: &str = "tests/durability/s3";
const MQTT_CLIENTS: &str = "protocols/mqtt/clients";

/// Installs the MQTT clients that are not written in Python. Returns false if the test has to be skipped.
fn install_mqtt_clients() -> bool {
    let probe = ["sh", "-c", "command -v mosquitto_sub"];
    if !require_tool(SUITE, &["npm", "--version"])
        || !require_apt_packages(SUITE, &["mosquitto-clients"], &probe)
    {
        return false;
    }
    let mut npm = Command::new("npm");
    npm.args("ci --ignore-scripts --no-audit --no-fund --silent".split(' '));
    let installed = source_dir(MQTT_CLIENTS).join("node_modules");
    install_once(MQTT_CLIENTS, &["package-lock.json"], &installed, &mut [npm]);
    true
}

/// Runs the tests that pytest selects with these options. The tests in this file together select every test once.
fn run_selected(options: &str) {
    // Maven's local repository is not safe for concurrent downloads, and other suites use the default one.
    let repository = install_dir(SUITE).join("maven");
    let inherited = std::env::var("MAVEN_OPTS").unwrap_or_default();
    let maven = format!("{inherited} -Dmaven.repo.local={}", repository.display());
    let s3_server = s3_server().display().to_string();
    let environment = [
        ("LEVERET_BIN", binary().to_str().expect("a UTF-8 path")),
        ("PYTEST_ADDOPTS", options),
        ("MAVEN_OPTS", &maven),
        ("S3_SERVER", &s3_server),
        // Optimising the C libraries of the clients takes much longer than their scenarios.
        ("CFLAGS", "-O0 -g0"),
    ];
    pytest(&TestNode::start(&[]), SUITE, &environment);
}

/// Runs the tests that are marked `long`, and whose names match `keywords`.
fn run_long_tests(keywords: &str) {
    run_selected(&format!(
        "-m 'long and not idle_host and not peers' -k '{keywords}'"
    ));
}

#[test]
fn every_protocol_test_passes() {
    if install_mqtt_clients() {
        run_selected("-m 'not long and not idle_host and not peers'");
    }
}

#[test]
fn tests_for_an_idle_host_pass() {
    run_selected("-m 'idle_host and not peers'");
}

#[test]
fn tests_with_peers_pass() {
    if ["RABBITMQ_SERVER", "MOSQUITTO"]
        .iter()
        .any(|name| std::env::var_os(name).is_none())
    {
        skip("peers", "RABBITMQ_SERVER or MOSQUITTO is not set");
    } else if install_mqtt_clients() {
        run_selected("-m peers");
    }
}

#[test]
fn long_protocol_tests_pass() {
    run_long_tests("not _clients.py and not spring and not tiered_storage");
}

fn s3_server() -> PathBuf {
    install_dir(S3_TOOLS).join("tools/bin/minio")
}

#[test]
fn tiered_storage_tests_pass() {
    if !require_tool(SUITE, &["micromamba", "--version"]) {
        return;
    }
    let mut install = Command::new("micromamba");
    let arguments =
        "create --quiet --yes --override-channels --channel conda-forge --file tools.txt --prefix";
    install
        .args(arguments.split(' '))
        .arg(install_dir(S3_TOOLS).join("tools"));
    install_once(S3_TOOLS, &["tools.txt"], &s3_server(), &mut [install]);
    run_long_tests("tiered_storage");
}

#[test]
fn compiled_clients_run_their_scenarios() {
    let tools = [
        ["npm", "--version"],
        ["javac", "-version"],
        ["mvn", "-version"],
        ["go", "version"],
    ];
    // Qpid Proton compiles a C library that uses OpenSSL.
    let openssl = ["pkg-config", "--exists", "openssl"];
    if tools.iter().all(|tool| require_tool(SUITE, tool))
        && require_apt_packages(SUITE, &["libssl-dev", "pkg-config"], &openssl)
    {
        run_long_tests("_clients.py or spring");
    }
}

#[test]
fn the_protocol_suite_and_the_site_pass_their_lints() {
    let Some(python) = python(SUITE) else {
        return;
    };
    let mut ruff = Command::new(python);
    // The rules are in each suite's `ruff.toml`.
    ruff.args([
        "-m",
        "ruff",
        "check",
        "--no-cache",
        ".",
        "../tests",
        "../site",
        "../deployments",
    ])
    .current_dir(source_dir(SUITE));
    let (succeeded, text) = run(&install_dir(SUITE), ruff);
    assert!(succeeded, "{text}");
}

#[test]
fn the_scripts_of_the_benchmarks_and_of_ci_pass_their_lints_and_type_checks() {
    let Some(python) = python(SUITE) else {
        return;
    };
    for directory in ["../benches/deployed", "../.ci"] {
        for arguments in [
            "-m ruff check --no-cache",
            "-m mypy --strict --cache-dir /dev/null .",
        ] {
            let mut check = Command::new(&python);
            check
                .args(arguments.split(' '))
                .current_dir(source_dir(directory));
            let (succeeded, text) = run(&install_dir(SUITE), check);
            assert!(succeeded, "{text}");
        }
    }
}
