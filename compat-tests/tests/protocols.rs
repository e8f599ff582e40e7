//! AMQP 1.0, MQTT, STOMP and the stream protocol. The tests are in pytest, in `compat-tests/protocols`, and start their own brokers.

use std::process::Command;

use compat_tests::suite::{
    install_dir, install_once, pytest, python, require_apt_packages, require_tool, run, source_dir,
};
use compat_tests::{TestNode, binary};

const SUITE: &str = "protocols";
const MQTT_CLIENTS: &str = "protocols/mqtt_clients";

#[test]
fn every_protocol_test_passes() {
    let probe = ["sh", "-c", "command -v mosquitto_sub"];
    if !require_tool(SUITE, &["npm", "--version"])
        || !require_apt_packages(SUITE, &["mosquitto-clients"], &probe)
    {
        return;
    }
    let mut npm = Command::new("npm");
    npm.args("ci --ignore-scripts --no-audit --no-fund --silent".split(' '));
    let installed = source_dir(MQTT_CLIENTS).join("node_modules");
    install_once(MQTT_CLIENTS, &["package-lock.json"], &installed, &mut [npm]);
    let environment = [("LEVERET_BIN", binary().to_str().expect("a UTF-8 path"))];
    pytest(&TestNode::start(&[]), SUITE, &environment);
}

#[test]
fn the_protocol_suite_passes_its_lints() {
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
