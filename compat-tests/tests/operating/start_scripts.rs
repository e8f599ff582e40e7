//! Start scripts and configuration management tools that were written for RabbitMQ.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use compat_tests::{TempDir, binary, eventually, free_port};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(120);
const PROGRAMS: [&str; 5] = [
    "rabbitmq-server",
    "rabbitmqctl",
    "rabbitmq-diagnostics",
    "rabbitmq-plugins",
    "rabbitmq-upgrade",
];

/// A directory with RabbitMQ's programs, a configuration and the node's files.
struct Host {
    directory: TempDir,
    amqp_port: u16,
    management_port: u16,
    metrics_port: u16,
}

impl Host {
    fn new() -> Self {
        let host = Self {
            directory: tempfile::tempdir().unwrap(),
            amqp_port: free_port(),
            management_port: free_port(),
            metrics_port: free_port(),
        };
        fs::create_dir(host.path("bin")).unwrap();
        for name in PROGRAMS {
            symlink(binary(), host.path("bin").join(name)).unwrap();
        }
        let config = format!(
            "listeners.tcp.default = 127.0.0.1:{}\nmanagement.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {}\n\
             prometheus.tcp.listener = 127.0.0.1:{}\nleveret.http.tcp.listener = 127.0.0.1:{}\n",
            host.amqp_port,
            host.management_port,
            host.metrics_port,
            free_port()
        );
        fs::write(host.path("rabbitmq.conf"), config).unwrap();
        let variables = "CONFIG_FILE=$HOME/rabbitmq\nMNESIA_DIR=\"$HOME/data\"\nLOG_BASE=~/log\nENABLED_PLUGINS_FILE=$HOME/plugins\n";
        fs::write(host.path("rabbitmq-env.conf"), variables).unwrap();
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Runs a line of shell, and returns its exit code, standard output and standard error.
    fn run(&self, line: &str) -> (Option<i32>, String, String) {
        let output = Command::new("/bin/sh")
            .args(["-c", line])
            .env_clear()
            .env(
                "PATH",
                format!("{}:/usr/bin:/bin", self.path("bin").display()),
            )
            .env("HOME", self.directory.path())
            .env("RABBITMQ_CONF_ENV_FILE", self.path("rabbitmq-env.conf"))
            .current_dir(self.directory.path())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (
            output.status.code(),
            text(output.stdout),
            text(output.stderr),
        )
    }

    fn ok(&self, line: &str) -> String {
        let (code, out, err) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {out}{err}");
        out
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --formatter json"))).unwrap()
    }

    fn assert_fails(&self, line: &str, code: i32, expected: &str) {
        let (got, out, err) = self.run(line);
        assert!(
            got == Some(code) && err.contains(expected),
            "{line}: {got:?}: {out}{err}"
        );
    }

    /// Starts a node named `hare@box`. The tools do not get this name from their environment.
    fn start(&self, variables: &str, arguments: &str) {
        self.ok(&format!(
            "{variables} RABBITMQ_NODENAME=hare@box rabbitmq-server -detached {arguments}"
        ));
        self.ok("rabbitmqctl wait data.pid --timeout 120");
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.run("rabbitmqctl stop --idempotent");
    }
}

/// Sends bytes to a local port, and returns the response up to `end`, or all of it.
fn exchange(port: u16, request: &str, end: Option<&str>) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let (mut response, mut chunk) = (Vec::new(), [0; 4096]);
    loop {
        let length = stream.read(&mut chunk).unwrap();
        response.extend_from_slice(&chunk[..length]);
        let text = String::from_utf8_lossy(&response);
        if length == 0 || end.is_some_and(|end| text.contains(end)) {
            return text.into_owned();
        }
    }
}

fn http_get(port: u16, path: &str) -> String {
    let request = format!(
        "GET {path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\r\n"
    );
    exchange(port, &request, None)
        .split_once("\r\n\r\n")
        .unwrap()
        .1
        .to_owned()
}

#[test]
fn detached_node_applies_its_arguments_and_writes_a_log_and_a_pid_file() {
    let host = Host::new();
    let variables = "RABBITMQ_MAX_OPEN_FILES=900 RABBITMQ_QUORUM_DIR=/q RABBITMQ_NODE_PROT=1 RABBITMQ_SERVICE_HOST=h";
    host.start(variables, "start +S 2 -rabbit heartbeat 17");
    let status = host.json("rabbitmqctl status");
    let pid = host.read("data.pid");
    assert_eq!(status["pid"].to_string(), pid);
    assert_eq!(status["file_descriptors"]["total_limit"], 900);
    assert_eq!(
        host.json("rabbitmqctl environment")["rabbit"]["heartbeat"],
        17
    );
    assert!(
        host.ok("rabbitmqctl status")
            .starts_with("Status of node hare@box")
    );
    let log = eventually(DEADLINE, || {
        Some(host.read("log/hare@box.log")).filter(|log| log.contains("Server startup complete"))
    });
    for key in ["RABBITMQ_QUORUM_DIR", "RABBITMQ_NODE_PROT", "start", "+S"] {
        assert!(log.contains(&format!("key={key} ")), "{key} in {log}");
    }
    assert!(
        !log.contains("RABBITMQ_SERVICE_HOST") && !log.contains("RABBITMQ_LOG_BASE"),
        "{log}"
    );

    let (_, hint) = log
        .lines()
        .find_map(|line| line.split_once("first access key: "))
        .unwrap();
    host.ok(hint);

    host.ok("rabbitmqctl stop data.pid");
    assert!(!host.path("data.pid").exists());
    host.start(
        "RABBITMQ_PID_FILE=run/pid RABBITMQ_KEEP_PID_FILE_ON_EXIT=yes",
        "",
    );
    let pid = host.json("rabbitmqctl status")["pid"].to_string();
    host.ok("rabbitmqctl shutdown");
    assert_eq!(host.read("run/pid"), pid);
}

#[test]
fn detached_start_reports_startup_errors() {
    let host = Host::new();
    host.assert_fails(
        "RABBITMQ_NODE_PORT=x rabbitmq-server -detached",
        1,
        "RABBITMQ_NODE_PORT",
    );
    host.assert_fails(
        "RABBITMQ_PID_FILE=rabbitmq.conf/pid rabbitmq-server -detached",
        1,
        "cannot write the PID file",
    );
    // The ID of a process that has exited.
    host.assert_fails(
        "rabbitmqctl wait -P $(sh -c 'echo $$') -t 120",
        69,
        "process_not_running",
    );

    // On a busy machine the command may return before the node binds its ports, so only the log is certain to have this error.
    let _taken = TcpListener::bind(("127.0.0.1", host.amqp_port)).unwrap();
    host.run("RABBITMQ_NODENAME=hare@box rabbitmq-server -detached");
    eventually(DEADLINE, || {
        host.read("log/hare@box.log")
            .contains("the node cannot start")
            .then_some(())
    });
}

#[test]
fn every_interface_reports_the_same_rabbitmq_version() {
    let host = Host::new();
    let version = host.ok("RABBITMQ_CONFIG_FILE=missing rabbitmqctl --version");
    let version = version.trim();
    assert!(
        version.starts_with("4.") && version.split('.').count() == 3,
        "{version}"
    );
    host.start("", "");
    for (line, expected) in [
        ("rabbitmq-server --version", "V\n"),
        ("rabbitmq-plugins --version", "V\n"),
        ("rabbitmqctl version", "V\n"),
        ("rabbitmq-diagnostics -q server_version", "V\n"),
        ("rabbitmqctl status", "RabbitMQ version: V\n"),
        ("rabbitmqctl status", "Product: RabbitMQ V\n"),
        (
            "rabbitmqctl status --formatter erlang",
            "{rabbitmq_version,<<\"V\">>}",
        ),
        ("rabbitmqctl cluster_status", "hare@box: RabbitMQ V on"),
        (
            "rabbitmq-plugins list '^rabbitmq_management$'",
            "[E*] rabbitmq_management V\n",
        ),
        ("rabbitmqctl eval 'rabbit_misc:version().'", "\"V\"\n"),
        (
            "rabbitmqctl eval 'application:get_key(rabbit, vsn).'",
            "{ok,\"V\"}\n",
        ),
    ] {
        let output = host.ok(line);
        assert!(
            output.contains(&expected.replace('V', version)),
            "{line}: {output}"
        );
    }
    let api = |path| serde_json::from_str::<Value>(&http_get(host.management_port, path)).unwrap();
    for document in [
        host.json("rabbitmqctl status"),
        api("/api/overview"),
        api("/api/definitions"),
    ] {
        assert_eq!(
            [&document["rabbitmq_version"], &document["product_version"]],
            [version; 2]
        );
        assert_eq!(document["leveret_version"], env!("CARGO_PKG_VERSION"));
    }
    assert_eq!(api("/api/nodes")[0]["applications"][0]["version"], version);
    let metrics = http_get(host.metrics_port, "/metrics");
    for label in ["rabbitmq_version", "product_version"] {
        assert!(
            metrics.contains(&format!("{label}=\"{version}\"")),
            "{label}"
        );
    }
    let start = exchange(host.amqp_port, "AMQP\0\0\x09\x01", Some("en_US"));
    assert!(start.contains(version), "{start}");
}

#[test]
fn plugin_commands_switch_the_listeners_through_the_enabled_plugins_file() {
    let host = Host::new();
    let enabled = |option: &str, name: &str| {
        host.ok(&format!("rabbitmq-plugins list {option} -m -q"))
            .lines()
            .any(|line| line == name)
    };
    assert!(enabled("-e", "rabbitmq_management") && enabled("-E", "rabbitmq_peer_discovery_k8s"));
    fs::write(
        host.path("plugins"),
        "[rabbitmq_shovel_management,'my-own'].",
    )
    .unwrap();
    assert!(enabled("-e", "rabbitmq_management") && !enabled("-e", "rabbitmq_prometheus"));
    host.ok("rabbitmq-plugins enable --offline rabbitmq_prometheus");
    host.ok("rabbitmq-plugins disable --offline rabbitmq_management");
    assert_eq!(host.read("plugins"), "['my-own',rabbitmq_prometheus].\n");
    host.assert_fails(
        "rabbitmq-plugins enable --online rabbitmq_management",
        69,
        "not running",
    );

    host.start("", "");
    assert!(http_get(host.metrics_port, "/metrics").contains("rabbitmq_build_info"));
    host.ok("rabbitmq-plugins is_enabled rabbitmq_prometheus rabbitmq_recent_history_exchange");
    assert!(
        host.ok("rabbitmq-plugins enable rabbitmq_management")
            .contains("take effect at broker restart")
    );
    host.assert_fails(
        "rabbitmq-plugins is_enabled rabbitmq_management",
        69,
        "is not enabled",
    );
    host.ok("rabbitmq-plugins is_enabled --offline rabbitmq_management");
}

#[test]
fn tools_report_options_and_commands_without_effect() {
    let host = Host::new();
    host.start("", "");
    for (line, subject) in [
        (
            "rabbitmqctl --erlang-cookie s3cret list_users",
            "--erlang-cookie",
        ),
        (
            "rabbitmqctl list_users --formatter yaml",
            "--formatter yaml",
        ),
        (
            "rabbitmqctl list_unresponsive_queues --queue_timeout 5",
            "--queue-timeout",
        ),
        ("rabbitmqctl force_gc", "force_gc"),
        (
            "rabbitmq-plugins enable rabbitmq_peer_discovery_aws",
            "rabbitmq_peer_discovery_aws",
        ),
        (
            "rabbitmq-plugins disable rabbitmq_shovel",
            "disabling rabbitmq_shovel",
        ),
    ] {
        let (code, _, err) = host.run(line);
        assert!(
            code == Some(0) && err.starts_with(&format!("Warning: {subject} has no effect: ")),
            "{line}: {err}"
        );
        assert!(!err.contains("s3cret"));
    }
    assert_eq!(
        host.run("rabbitmqctl -q -q -l list_vhosts"),
        (Some(0), "name\n/\n".to_owned(), String::new())
    );
    host.assert_fails(
        "rabbitmq-diagnostics observer -i 5",
        70,
        "observer is not supported: ",
    );
    host.assert_fails(
        "rabbitmqctl close_all_connections --limit few why",
        64,
        "--limit must be a whole number",
    );
    assert_eq!(host.ok("RABBITMQ_MNESIA_DIR=elsewhere rabbitmqctl -s list_vhosts --data-dir data --printer file --file out"), "");
    assert_eq!(host.read("out"), "/\n");
    assert!(host.ok("rabbitmqctl '-?'").contains("list_queues"));
    host.ok("rabbitmq-upgrade has_reached_target_cluster_size");
}

#[test]
fn only_revive_ends_maintenance_mode() {
    let host = Host::new();
    host.start("", "");
    let is_drained = || host.json("rabbitmqctl status")["is_under_maintenance"] == true;
    host.ok("rabbitmqctl suspend_listeners");
    assert!(!is_drained());
    host.ok("rabbitmqctl resume_listeners && rabbitmq-upgrade drain");
    host.assert_fails(
        "rabbitmqctl resume_listeners",
        69,
        "rabbitmq-upgrade revive",
    );
    assert!(is_drained());
    host.ok("rabbitmq-upgrade revive");
    assert!(!is_drained());
}
