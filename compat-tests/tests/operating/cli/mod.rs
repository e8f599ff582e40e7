//! RabbitMQ's command-line tools, called by their names against a real broker. The tests check exit codes, effects, and the exact output
//! where scripts parse it. The expected texts were taken from RabbitMQ's own tools.

mod accounts;
mod health;
mod lifecycle;
mod objects;
mod scripts;

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use compat_tests::{Broker, binary, eventually};

use crate::common::RESPONSE_TIMEOUT;

const TOOL_NAMES: [&str; 7] = [
    "leveret",
    "rabbitmqctl",
    "rabbitmq-diagnostics",
    "rabbitmq-queues",
    "rabbitmq-streams",
    "rabbitmq-plugins",
    "rabbitmq-upgrade",
];

/// A broker, and links to its binary under its own name and RabbitMQ's.
struct Tools {
    broker: Broker,
    links: compat_tests::TempDir,
}

/// The exit code and output of a command.
#[derive(Debug, PartialEq, Eq)]
struct CommandOutput {
    code: i32,
    out: String,
    err: String,
}

impl Tools {
    fn start() -> Self {
        Self::start_with(&[])
    }

    fn start_with(settings: &[(&str, &str)]) -> Self {
        let links = tempfile::tempdir().unwrap();
        for name in TOOL_NAMES {
            symlink(binary(), links.path().join(name)).unwrap();
        }
        Self {
            broker: Broker::start_with(settings),
            links,
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.broker.data_dir().join("data")
    }

    /// Runs `tool arguments…`; arguments are separated by spaces, `~` in one stands for a space, `''` for an empty one.
    fn run(&self, line: &str) -> CommandOutput {
        let mut args = line.split(' ');
        let tool = args.next().unwrap();
        let args = args.map(|word| match word {
            "''" => String::new(),
            word => word.replace('~', " "),
        });
        let output = Command::new(self.links.path().join(tool))
            .args(args)
            .env("RABBITMQ_MNESIA_DIR", self.data_dir())
            .env(
                "RABBITMQ_CONFIG_FILE",
                self.broker.data_dir().join("test.conf"),
            )
            .env(
                "RABBITMQ_ENABLED_PLUGINS_FILE",
                self.links.path().join("enabled_plugins"),
            )
            .stdin(Stdio::null())
            .output()
            .unwrap();
        CommandOutput {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Asserts that a command succeeds with exactly this standard output.
    fn assert_output(&self, line: &str, expected: &str) {
        let result = self.run(line);
        assert_eq!(
            (result.code, &*result.out),
            (0, expected),
            "{line}: {}",
            result.err
        );
    }

    /// Repeats a command until it succeeds with exactly this standard output.
    fn wait_for_output(&self, line: &str, expected: &str) {
        eventually(RESPONSE_TIMEOUT, || {
            (self.ok(line) == expected).then_some(())
        });
    }

    /// Asserts that a command succeeds, and returns its standard output.
    fn ok(&self, line: &str) -> String {
        let result = self.run(line);
        assert_eq!(result.code, 0, "{line}: {result:?}");
        result.out
    }

    /// Asserts that a command fails with `code`, and that its standard error contains `expected`.
    fn assert_fails(&self, line: &str, code: i32, expected: &str) {
        let result = self.run(line);
        assert_eq!(result.code, code, "{line}: {result:?}");
        assert!(result.err.contains(expected), "{line}: {result:?}");
    }

    fn node_name(&self) -> String {
        self.ok("rabbitmqctl eval node().").trim().to_owned()
    }
}
