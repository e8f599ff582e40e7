//! One process of a test cluster: its directory, configuration and log, and process control.

use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use super::{AMQP_PORT, ClusterSpec, HTTP_PORT, MANAGEMENT_PORT, METRICS_PORT};
use crate::{build, eventually};

const READY_LINE: &str = "Server startup complete";
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Source of a library that shifts a process's wall clock by the offset in a file: eight bytes, nanoseconds, native byte order.
const SKEW_SOURCE: &str = include_str!("skew.c");

pub(super) struct Node {
    dir: PathBuf,
    data: PathBuf,
    name: String,
    host: String,
    child: Option<Child>,
    /// The log offset of the latest start.
    log_start: u64,
    preload: Option<PathBuf>,
    binary: PathBuf,
}

impl Node {
    pub(super) fn new(
        dir: PathBuf,
        data: Option<PathBuf>,
        hosts: &[String],
        number: usize,
        spec: &ClusterSpec<'_>,
    ) -> Self {
        let host = hosts[number].clone();
        let mut text = format!(
            "listeners.tcp.1 = {host}:{AMQP_PORT}\nprometheus.tcp.ip = {host}\nprometheus.tcp.port = {METRICS_PORT}\n\
             management.tcp.ip = {host}\nmanagement.tcp.port = {MANAGEMENT_PORT}\n\
             leveret.cluster.listener = {host}:25672\nleveret.cluster.secret = {}\nloopback_users = none\n\
             leveret.cluster.sets_per_node = 1\n\
             cluster_formation.peer_discovery_backend = classic_config\n",
            spec.secret
        );
        for (index, host) in (1..).zip(hosts) {
            writeln!(
                text,
                "cluster_formation.classic_config.nodes.{index} = rabbit@{host}"
            )
            .expect("writing to a string");
        }
        let node_settings = spec.node_settings.get(number).into_iter().flatten();
        for (key, value) in spec.settings.iter().chain(node_settings) {
            writeln!(text, "{key} = {value}").expect("writing to a string");
        }
        std::fs::write(dir.join("conf"), text).expect("the configuration is written");
        File::create(dir.join("log")).expect("a log");
        std::fs::write(dir.join("skew"), [0; 16]).expect("a skew");
        Self {
            data: data.unwrap_or_else(|| dir.join("data")),
            dir,
            name: format!("rabbit@{host}"),
            host,
            child: None,
            log_start: 0,
            preload: None,
            binary: build::binary().to_owned(),
        }
    }

    pub(super) fn set_binary(&mut self, binary: PathBuf) {
        self.binary = binary;
    }

    pub(super) fn spawn(&mut self, prefix: &[String]) {
        assert!(self.child.is_none(), "{} runs already", self.host);
        let mut args = prefix.to_vec();
        args.push(self.binary.display().to_string());
        self.log_start = std::fs::metadata(self.dir.join("log"))
            .expect("a log")
            .len();
        let log = OpenOptions::new()
            .append(true)
            .open(self.dir.join("log"))
            .expect("the log opens");
        let mut command = Command::new(&args[0]);
        command
            .args(&args[1..])
            .arg("--data-dir")
            .arg(&self.data)
            .arg("--config")
            .arg(self.dir.join("conf"))
            .env("RABBITMQ_NODENAME", &self.name)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log);
        // By default this listener binds all addresses, including those of other nodes. Release 0.1.0 does not have it.
        let has_http_option = || {
            let help = Command::new(&self.binary).arg("--help").output();
            String::from_utf8_lossy(&help.expect("the binary starts").stdout).contains("--http")
        };
        if self.binary == build::binary() || has_http_option() {
            command.args(["--http", &format!("{}:{HTTP_PORT}", self.host)]);
        }
        if let Some(library) = &self.preload {
            command
                .env("LD_PRELOAD", library)
                .env("SKEW_FILE", self.dir.join("skew"));
        }
        self.child = Some(command.spawn().expect("the broker's binary starts"));
    }

    pub(super) fn run_cluster_command(
        &self,
        prefix: &[String],
        address: &str,
        args: &[&str],
    ) -> Result<String, String> {
        let mut line = prefix.to_vec();
        line.push(build::binary().display().to_string());
        let out = Command::new(&line[0])
            .args(&line[1..])
            .arg("--config")
            .arg(self.dir.join("conf"))
            .args(["cluster", "--node", address])
            .args(args)
            .env("RABBITMQ_NODENAME", &self.name)
            .output()
            .expect("the binary starts");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match out.status.success() {
            true => Ok(text(&out.stdout)),
            false => Err(text(&out.stderr)),
        }
    }

    pub(super) fn run_tool(&self, line: &str) -> Result<String, String> {
        let (run_tool, args) = line.split_once(' ').unwrap_or((line, ""));
        let out = Command::new(build::binary())
            .arg0(run_tool)
            .args(args.split_whitespace())
            .env("RABBITMQ_NODENAME", &self.name)
            .env("RABBITMQ_MNESIA_DIR", &self.data)
            .env("RABBITMQ_CONFIG_FILE", self.dir.join("conf"))
            .stdin(Stdio::null())
            .output()
            .expect("the binary starts");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match out.status.code() {
            Some(0) => Ok(text(&out.stdout)),
            code => Err(format!("{code:?}: {}", text(&out.stderr))),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn wait_ready(&mut self) {
        let exit = eventually(READY_TIMEOUT, || {
            if self.is_ready() {
                return Some(None);
            }
            let child = self.child.as_mut().expect("a spawned node");
            child.try_wait().expect("wait").map(Some)
        });
        if let Some(status) = exit {
            panic!("{} ended with {status} before it was ready", self.host);
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        let log = self.log();
        let from = usize::try_from(self.log_start).expect("a log of moderate size");
        log.get(from..)
            .is_some_and(|current_log| current_log.contains(READY_LINE))
    }

    pub(super) const fn is_running(&self) -> bool {
        self.child.is_some()
    }

    pub(super) fn kill(&mut self) {
        let mut child = self.child.take().expect("a running node");
        child.kill().expect("SIGKILL");
        child.wait().expect("the process is reaped");
    }

    pub(super) fn signal(&self, name: &str) {
        let child = self.child.as_ref().expect("a running node");
        let is_sent = crate::signal::send_signal(name, child.id().into());
        assert!(is_sent, "SIG{name} was not sent");
    }

    /// Sends SIGSTOP and waits until all threads have stopped. One thread takes the signal and stops the others when it next runs, which on
    /// a busy host may be several requests later.
    pub(super) fn pause(&self) {
        self.signal("STOP");
        let child = self.child.as_ref().expect("a running node");
        let tasks = format!("/proc/{}/task", child.id());
        eventually(STOP_TIMEOUT, || {
            let mut threads = std::fs::read_dir(&tasks).ok()?.flatten();
            let stopped = threads.all(|thread| {
                let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
                // The thread name is in parentheses and may contain anything. A thread that has just exited has no line.
                let state = stat.rsplit_once(") ").map(|(_, rest)| rest.chars().next());
                matches!(state, None | Some(Some('T')))
            });
            stopped.then_some(())
        });
    }

    pub(super) fn wait_for_exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("a running node");
        eventually(STOP_TIMEOUT, || child.try_wait().expect("wait"))
    }

    pub(super) fn has_exited(&mut self) -> bool {
        let child = self.child.as_mut().expect("a started node");
        child.try_wait().expect("wait").is_some()
    }

    pub(super) fn reap(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already; it must be reaped either way.
            drop(child.kill());
            drop(child.wait());
        }
    }

    pub(super) fn preload(&mut self, library: PathBuf) {
        self.preload = Some(library);
    }

    pub(super) fn skew(&self, seconds: i64) {
        self.write_clock_setting(0, seconds * 1_000_000_000);
    }

    pub(super) fn set_clock_drift(&self, percent: u8) {
        assert!(self.child.is_none(), "{} runs", self.host);
        self.write_clock_setting(8, percent.into());
    }

    /// Writes in place, because the process maps the file.
    fn write_clock_setting(&self, offset: u64, value: i64) {
        let file = OpenOptions::new()
            .write(true)
            .open(self.dir.join("skew"))
            .expect("the skew opens");
        std::os::unix::fs::FileExt::write_all_at(&file, &value.to_ne_bytes(), offset)
            .expect("the clock is changed");
    }

    pub(super) fn data_dir(&self) -> &Path {
        &self.data
    }

    pub(super) fn set_data_dir(&mut self, dir: PathBuf) {
        assert!(self.child.is_none(), "{} runs", self.host);
        self.data = dir;
    }

    pub(super) fn log(&self) -> String {
        let bytes = std::fs::read(self.dir.join("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// A library that changes the clocks of the process that preloads it.
pub fn build_skew(dir: &Path) -> Result<PathBuf, String> {
    let (source, library) = (dir.join("skew.c"), dir.join("skew.so"));
    std::fs::write(&source, SKEW_SOURCE).map_err(|error| error.to_string())?;
    let out = Command::new("cc")
        .args(["-std=c23", "-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &source])
        .output()
        .map_err(|error| format!("cc: {error}"))?;
    if out.status.success() {
        Ok(library)
    } else {
        Err(String::from_utf8_lossy(&out.stderr).into_owned())
    }
}
