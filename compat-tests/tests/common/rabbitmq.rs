//! A private RabbitMQ node from conda-forge, with its own ports, directories and epmd.

use std::fs::File;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use compat_tests::suite::{install_dir, install_once, require_tool};
use compat_tests::{TempDir, eventually, free_port};

use super::site::Site;

const SUITE: &str = "tests/rabbitmq";
const START_TIMEOUT: Duration = Duration::from_secs(300);

pub struct RabbitMq {
    pub site: Site,
    processes: Vec<Child>,
    dir: TempDir,
}

impl RabbitMq {
    /// Installs and starts RabbitMQ with the management and federation plugins. Returns `None` if the test has to be skipped.
    pub fn start() -> Option<Self> {
        if !require_tool("RabbitMQ", &["micromamba", "--version"]) {
            return None;
        }
        let prefix = install_dir(SUITE).join("tools");
        let mut install = Command::new("micromamba");
        let arguments = "create --quiet --yes --override-channels --channel conda-forge --file tools.txt --prefix";
        install.args(arguments.split(' ')).arg(&prefix);
        let bin = prefix.join("bin");
        install_once(
            SUITE,
            &["tools.txt"],
            &bin.join("rabbitmq-server"),
            &mut [install],
        );

        let [amqp, management, epmd, distribution] = [(); 4].map(|()| free_port());
        let mut node = Self {
            site: Site::new("127.0.0.1", amqp, management),
            processes: Vec::new(),
            dir: TempDir::new().unwrap(),
        };
        let dir = node.dir.path().to_owned();
        let config = format!(
            "listeners.tcp.default = 127.0.0.1:{amqp}\nmanagement.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {management}\n\
             cluster_name = rabbitmq\ncollect_statistics_interval = 500\nlog.console = true\n"
        );
        std::fs::write(dir.join("rabbitmq.conf"), config).unwrap();
        std::fs::write(
            dir.join("plugins"),
            "[rabbitmq_management,rabbitmq_federation_management].",
        )
        .unwrap();
        let spawn = |program: &str| {
            let mut command = Command::new(bin.join(program));
            command
                .env(
                    "PATH",
                    format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()),
                )
                .env("HOME", &dir)
                .env("ERL_EPMD_PORT", epmd.to_string())
                .env("RABBITMQ_NODENAME", format!("rabbit{amqp}@localhost"))
                .env("RABBITMQ_DIST_PORT", distribution.to_string())
                .env("RABBITMQ_MNESIA_BASE", dir.join("data"))
                .env("RABBITMQ_LOG_BASE", &dir)
                .env("RABBITMQ_CONFIG_FILE", dir.join("rabbitmq.conf"))
                .env("RABBITMQ_ENABLED_PLUGINS_FILE", dir.join("plugins"))
                .env(
                    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
                    "+sbwt none +sbwtdcpu none +sbwtdio none",
                );
            let log = File::create(dir.join("output")).unwrap();
            command
                .stdin(Stdio::null())
                .stderr(log.try_clone().unwrap())
                .stdout(log)
                .spawn()
                .unwrap()
        };
        // RabbitMQ would start an epmd that outlives the test.
        node.processes.push(spawn("epmd"));
        eventually(START_TIMEOUT, || {
            TcpStream::connect(("127.0.0.1", epmd)).ok()
        });
        node.processes.push(spawn("rabbitmq-server"));
        eventually(START_TIMEOUT, || {
            node.output()
                .contains("Server startup complete")
                .then_some(())
        });
        for port in [amqp, management] {
            eventually(START_TIMEOUT, || {
                TcpStream::connect(("127.0.0.1", port)).ok()
            });
        }
        Some(node)
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("output")).unwrap_or_default()
    }
}

impl Drop for RabbitMq {
    fn drop(&mut self) {
        // The start script passes SIGTERM on to the node.
        for child in self.processes.iter_mut().rev() {
            drop(Command::new("kill").arg(child.id().to_string()).status());
            drop(child.wait());
        }
        if std::thread::panicking() {
            println!(
                "---- log of RabbitMQ ----\n{}---- end of log ----",
                self.output()
            );
        }
    }
}
