//! pika and aio-pika: pytest does the asking, this makes its environment and reads its verdict.

use std::process::Command;

use compat_tests::suite::{folder, installed, pytest, python, run};
use compat_tests::{Settings, Stage};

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
    pytest(&Stage::start(SETTINGS), "python", &[]);
}

#[test]
fn the_python_of_all_suites_passes_its_lints() {
    let Some(python) = python("python") else {
        return;
    };
    let mut ruff = Command::new(python);
    // A fixture that is imported looks unused, and redefined by who asks for it.
    let words = "-m ruff check --no-cache --isolated --select E9,F --ignore F401,F541,F811";
    ruff.args(words.split(' ')).arg(folder("clients"));
    let (good, text) = run(&installed("python"), ruff);
    assert!(good, "{text}");
}
