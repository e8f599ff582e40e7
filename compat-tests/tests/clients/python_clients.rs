//! pika and aio-pika. The tests are in pytest; this file prepares their environment and reads the results.

use std::process::Command;

use compat_tests::suite::{install_dir, pytest, python, run, skip, source_dir};
use compat_tests::{Settings, TestNode};

const SETTINGS: Settings<'static> = &[
    ("max_message_size", "16777216"),
    ("ssl_options.verify", "verify_peer"),
    ("ssl_options.fail_if_no_peer_cert", "false"),
    ("ssl_cert_login_from", "common_name"),
    ("auth_mechanisms.1", "PLAIN"),
    ("auth_mechanisms.2", "AMQPLAIN"),
    ("auth_mechanisms.3", "EXTERNAL"),
    ("auth_mechanisms.4", "ANONYMOUS"),
];

#[test]
fn every_python_client_test_passes() {
    if std::env::var_os("RABBITMQADMIN_V2").is_none() {
        skip("rabbitmqadmin", "RABBITMQADMIN_V2 is not set");
    }
    pytest(&TestNode::start(SETTINGS), "python", &[]);
}

#[test]
fn the_python_of_all_suites_passes_its_lints() {
    let Some(python) = python("python") else {
        return;
    };
    let mut ruff = Command::new(python);
    // An imported pytest fixture looks unused, and looks redefined by the tests that use it.
    let args = "-m ruff check --no-cache --isolated --select E9,F --ignore F401,F541,F811";
    ruff.args(args.split(' ')).arg(source_dir("clients"));
    let (succeeded, text) = run(&install_dir("python"), ruff);
    assert!(succeeded, "{text}");
}
