//! Stock clients of other languages against one node, or with `COMPAT_NODES=3` against a follower of three.
//!
//! Each suite is a directory in `compat-tests/clients` with its own lock file. A test here checks for the tools, installs the client, and
//! runs the suite against its own broker. compat-tests/README.md lists the clients and their versions.

use std::process::Command;

use compat_tests::suite::{
    OutputFormat, install_dir, install_once, pytest, require_apt_packages, require_tool, run_suite,
    source_dir,
};
use compat_tests::{Settings, TestNode};

/// Suites send bodies of 16 MiB, exactly RabbitMQ's default limit.
const SETTINGS: Settings<'static> = &[("max_message_size", "16777216")];

fn command_line(line: &str) -> Command {
    let mut command_line = line.split(' ');
    let mut command = Command::new(command_line.next().expect("a command"));
    command.args(command_line);
    command
}

/// Downloads and builds a Go suite's modules. Returns false if Go is missing.
pub fn install_go(suite: &str) -> bool {
    if !require_tool(suite, &["go", "version"]) {
        return false;
    }
    // Also compile the tests, so that the broker does not run idle during the build.
    let build = command_line("go test -run ^$ ./...");
    install_once(suite, &["go.sum"], &source_dir(suite), &mut [build]);
    true
}

#[test]
fn go_amqp091_go() {
    let suite = "amqp091-go";
    if !install_go(suite) {
        return;
    }
    let test_node = TestNode::start(SETTINGS);
    run_suite(
        &test_node,
        suite,
        OutputFormat::Go,
        command_line("go test -v -count=1 -timeout 15m ./..."),
    );
}

/// Installs a Node.js suite's packages. Returns false if Node.js is missing or too old.
pub fn install_node(suite: &str) -> bool {
    // Its test runner supports TAP from version 20.
    if !require_tool(suite, &["npm", "--version"])
        || !require_tool(
            suite,
            &[
                "node",
                "-e",
                "process.exit(parseInt(process.versions.node) < 20 ? 1 : 0)",
            ],
        )
    {
        return false;
    }
    let install = command_line("npm ci --ignore-scripts --no-audit --no-fund --silent");
    let output_path = source_dir(suite).join("node_modules");
    install_once(suite, &["package-lock.json"], &output_path, &mut [install]);
    true
}

fn run_node_suite(suite: &str) {
    if !install_node(suite) {
        return;
    }
    let test_node = TestNode::start(SETTINGS);
    run_suite(
        &test_node,
        suite,
        OutputFormat::Tap,
        command_line("node --test-force-exit --test-reporter=tap client.test.mjs"),
    );
}

#[test]
fn node_amqplib() {
    run_node_suite("amqplib");
}

#[test]
fn node_amqp_connection_manager() {
    run_node_suite("amqp-connection-manager");
}

#[test]
fn node_cloudamqp_amqp_client() {
    run_node_suite("cloudamqp-amqp-client");
}

/// Downloads a Maven suite's dependencies and plugins. Returns false if Java or Maven is missing.
pub fn install_maven(suite: &str) -> bool {
    if !require_tool(suite, &["java", "-version"]) || !require_tool(suite, &["mvn", "-version"]) {
        return false;
    }
    // Run an empty test group. Only a test run downloads the test engine, which the offline run needs.
    let resolve = command_line("mvn -B -ntp -q test -Dgroups=none");
    let output_path = source_dir(suite).join("target/test-classes");
    install_once(suite, &["pom.xml"], &output_path, &mut [resolve]);
    true
}

fn run_maven_suite(suite: &str) {
    if !install_maven(suite) {
        return;
    }
    let test_node = TestNode::start(SETTINGS);
    run_suite(
        &test_node,
        suite,
        OutputFormat::Surefire,
        command_line("mvn -B -o test"),
    );
}

#[test]
fn java_amqp_client() {
    run_maven_suite("amqp-client");
}

#[test]
fn java_spring_rabbit() {
    run_maven_suite("spring-rabbit");
}

#[test]
fn python_kombu() {
    pytest(&TestNode::start(SETTINGS), "kombu", &[]);
}

#[test]
fn python_amqpstorm() {
    pytest(&TestNode::start(SETTINGS), "amqpstorm", &[]);
}

/// Runs a real worker in each Celery configuration; see `app.py`.
#[test]
fn python_celery() {
    let test_node = TestNode::start(SETTINGS);
    for mode in ["file", "rpc", "quorum", "sqs"] {
        pytest(&test_node, "celery", &[("COMPAT_MODE", mode)]);
    }
}

#[test]
fn php_amqplib() {
    let suite = "php-amqplib";
    let probe = [
        "php",
        "-r",
        "require 'PhpAmqpLib/autoload.php'; pcntl_alarm(0);",
    ];
    if !require_apt_packages(suite, &["php-cli", "php-amqplib"], &probe) {
        return;
    }
    let test_node = TestNode::start(SETTINGS);
    run_suite(
        &test_node,
        suite,
        OutputFormat::Tap,
        command_line("php client.php"),
    );
}

#[test]
fn ruby_bunny() {
    let suite = "bunny";
    if !require_apt_packages(
        suite,
        &["ruby", "ruby-bunny"],
        &["ruby", "-e", "require 'bunny'"],
    ) {
        return;
    }
    let test_node = TestNode::start(SETTINGS);
    run_suite(
        &test_node,
        suite,
        OutputFormat::Tap,
        command_line("ruby client.rb"),
    );
}

#[test]
fn c_rabbitmq_c() {
    let suite = "rabbitmq-c";
    let tools = "test -e /usr/include/amqp.h -o -e /usr/include/rabbitmq-c/amqp.h && cc --version && amqp-publish -?";
    let packages = ["gcc", "libc6-dev", "librabbitmq-dev", "amqp-tools"];
    if !require_apt_packages(suite, &packages, &["sh", "-c", tools]) {
        return;
    }
    let binary = install_dir(suite).join("client");
    let mut compile = command_line("cc -std=c23 -O1 -Wall -Wextra -Werror client.c -o");
    compile.arg(&binary).arg("-lrabbitmq");
    install_once(suite, &["client.c"], &binary, &mut [compile]);
    let test_node = TestNode::start(SETTINGS);
    run_suite(&test_node, suite, OutputFormat::Tap, Command::new(&binary));
    run_suite(
        &test_node,
        suite,
        OutputFormat::Tap,
        command_line("sh tools.sh"),
    );
}
