//! One broker process that a test can start, query, kill, and restart on the same data and ports.
//!
//! [`Broker`] owns the child process, its data directory and its captured log. The broker counts as ready once it has logged the startup
//! line. Dropping it kills the process, and prints the log if the test is failing. The process has 120 s to start and 60 s to stop.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::{build, eventually, external_broker_url};

const READY_LINE: &str = "Server startup complete";
const LOG_BYTES_MAX: u64 = 1 << 20;
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Configuration lines in addition to the ports and the user, as `(key, value)`.
pub type Settings<'a> = &'a [(&'a str, &'a str)];

/// A process that exited before it was ready.
#[derive(Clone, Debug)]
pub struct StartupFailure {
    /// The exit status.
    pub status: ExitStatus,
    /// The standard error output.
    pub stderr: String,
}

/// The broker under test: a Leveret process, or the external broker named by `COMPAT_AMQP_URL`.
pub struct Broker {
    url: String,
    data: tempfile::TempDir,
    amqp_port: u16,
    metrics_port: u16,
    management_port: u16,
    http_port: u16,
    environment: Vec<(String, String)>,
    child: Option<Child>,
    stdout: OutputFile,
    stderr: OutputFile,
    startup: Duration,
}

impl Broker {
    /// Starts a broker with the default settings, or uses the external broker.
    #[must_use]
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a broker with additional configuration lines.
    ///
    /// # Panics
    /// If the process exits or does not become ready in time.
    #[must_use]
    pub fn start_with(settings: Settings<'_>) -> Self {
        let data = tempfile::tempdir().expect("a temporary directory");
        let mut broker = Self::prepare(data, settings);
        if external_broker_url().is_none() {
            broker.launch();
        }
        broker
    }

    /// Starts a Leveret broker with environment variables.
    ///
    /// # Panics
    /// As [`Self::start_with`].
    #[must_use]
    pub fn start_with_env(environment: &[(&str, &str)], settings: Settings<'_>) -> Self {
        let data = tempfile::tempdir().expect("a temporary directory");
        let mut broker = Self::prepare(data, settings);
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        broker.environment = environment.iter().map(owned).collect();
        broker.launch();
        broker
    }

    /// Starts a Leveret broker in a directory prepared by the test. The data directory is its `data` subdirectory.
    ///
    /// # Errors
    /// [`StartupFailure`] if the process exits before it is ready.
    pub fn try_start_in_dir(
        dir: tempfile::TempDir,
        settings: Settings<'_>,
    ) -> Result<Self, StartupFailure> {
        let mut broker = Self::prepare(dir, settings);
        broker.try_launch().map(|()| broker)
    }

    fn prepare(data: tempfile::TempDir, settings: Settings<'_>) -> Self {
        let (amqp_port, metrics_port) = (free_port(), free_port());
        let foreign = external_broker_url();
        let broker = Self {
            url: foreign
                .clone()
                .unwrap_or_else(|| format!("amqp://guest:guest@127.0.0.1:{amqp_port}/%2f")),
            data,
            amqp_port,
            metrics_port,
            management_port: free_port(),
            http_port: free_port(),
            environment: Vec::new(),
            child: None,
            stdout: OutputFile::new(),
            stderr: OutputFile::new(),
            startup: Duration::ZERO,
        };
        if foreign.is_none() {
            broker.write_config(settings);
        }
        broker
    }

    /// The AMQP URL, with user, password and vhost.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The AMQP port of a Leveret broker.
    #[must_use]
    pub const fn amqp_port(&self) -> u16 {
        self.amqp_port
    }

    /// The address of the metrics, as an HTTP URL.
    #[must_use]
    pub fn metrics_url(&self) -> String {
        format!("http://127.0.0.1:{}/metrics", self.metrics_port)
    }

    /// The address of the management API, without user and path.
    #[must_use]
    pub fn management_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.management_port)
    }

    /// The URL of the HTTP queue APIs.
    #[must_use]
    pub fn http_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.http_port)
    }

    /// The directory that contains the broker's configuration file and data.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        self.data.path()
    }

    /// The last megabyte of the process's standard output, followed by that of its standard error.
    #[must_use]
    pub fn log(&self) -> String {
        self.stdout.tail() + &self.stderr.tail()
    }

    fn clear_log(&self) {
        self.stdout.clear();
        self.stderr.clear();
    }

    /// Prints and clears the log. Call this before printing failure details, so that they are not buried under the log.
    pub fn print_log(&self) {
        let log = self.log();
        self.clear_log();
        if !log.is_empty() {
            println!("---- log of the broker ----\n{log}---- end of log ----");
        }
    }

    /// The exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let child = self.child.as_mut().expect("a Leveret process");
        child.try_wait().expect("wait")
    }

    /// The process ID. Panics if no Leveret process is running.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("a running Leveret process").id()
    }

    /// How long the last start took, from exec to the ready line.
    #[must_use]
    pub const fn startup(&self) -> Duration {
        self.startup
    }

    /// Resident memory now, bytes, as the kernel counts it (`VmRSS`).
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))
            .expect("a live process");
        let line = status
            .lines()
            .find(|line| line.starts_with("VmRSS:"))
            .expect("VmRSS");
        let kib: u64 = line
            .split_whitespace()
            .nth(1)
            .expect("a value")
            .parse()
            .expect("a number");
        kib * 1024
    }

    /// Kills the process with SIGKILL, so that it cannot write anything more.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("a running Leveret process");
        child.kill().expect("SIGKILL");
        child.wait().expect("the process is reaped");
    }

    /// Starts again on the same data and ports; kills first when still running.
    pub fn restart(&mut self) {
        if self.child.is_some() {
            self.kill();
        }
        self.launch();
    }

    /// Restarts on the same data and ports after the process has exited.
    ///
    /// # Errors
    /// [`StartupFailure`] if the process exits before it is ready.
    pub fn try_restart(&mut self) -> Result<(), StartupFailure> {
        assert!(
            self.child.is_none() || self.exit_status().is_some(),
            "the process still runs"
        );
        self.try_launch()
    }

    /// Stops gracefully with SIGTERM.
    ///
    /// # Panics
    /// If the process does not exit with status 0 within a minute.
    pub fn stop(&mut self) {
        self.terminate();
        let status = self.wait_for_exit();
        assert!(status.success(), "a graceful stop ended with {status}");
    }

    /// Sends SIGTERM and returns at once, so that a test can watch what clients see. Call [`Broker::wait_for_exit`] next.
    pub fn terminate(&self) {
        self.signal("TERM");
    }

    /// Sends a signal, by its name without SIG.
    pub fn signal(&self, name: &str) {
        let is_sent = crate::signal::send_signal(name, self.pid().into());
        assert!(is_sent, "SIG{name} was not sent");
    }

    /// Waits for a terminated process to exit.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("a running Leveret process");
        eventually(STOP_TIMEOUT, || child.try_wait().expect("wait"))
    }

    /// The text of `/metrics`, by a plain HTTP/1.1 request.
    #[must_use]
    pub fn metrics(&self) -> String {
        let mut socket =
            TcpStream::connect(("127.0.0.1", self.metrics_port)).expect("the metrics port listens");
        socket
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .expect("request");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("answer");
        assert!(
            response.starts_with("HTTP/1.1 200"),
            "metrics answered: {response}"
        );
        response
    }

    /// Replaces the settings. They take effect at the next start.
    pub fn reconfigure(&self, settings: Settings<'_>) {
        self.write_config(settings);
    }

    fn write_config(&self, settings: Settings<'_>) {
        let mut text = format!(
            "listeners.tcp.default = 127.0.0.1:{}\nprometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = {}\n\
             management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {}\n\
             leveret.http.tcp.ip = 127.0.0.1\nleveret.http.tcp.port = {}\n\
             default_user = guest\ndefault_pass = guest\n",
            self.amqp_port, self.metrics_port, self.management_port, self.http_port
        );
        for (key, value) in settings {
            writeln!(text, "{key} = {value}").expect("writing to a string");
        }
        std::fs::write(self.data.path().join("test.conf"), text)
            .expect("the configuration is written");
    }

    fn launch(&mut self) {
        let launched = self.try_launch();
        assert!(
            launched.is_ok(),
            "the broker ended before it was ready: {launched:?}"
        );
    }

    fn try_launch(&mut self) -> Result<(), StartupFailure> {
        let begin = Instant::now();
        self.clear_log();
        let child = Command::new(build::binary())
            .arg("--data-dir")
            .arg(self.data.path().join("data"))
            .arg("--config")
            .arg(self.data.path().join("test.conf"))
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(self.stdout.writer())
            .stderr(self.stderr.writer())
            .spawn()
            .expect("the broker's binary starts");
        // From here on a panic drops `self`, and with it the process.
        self.child = Some(child);
        let exit_status = eventually(READY_TIMEOUT, || {
            if self.log().contains(READY_LINE) {
                return Some(None);
            }
            self.exit_status().map(Some)
        });
        self.startup = begin.elapsed();
        let Some(status) = exit_status else {
            return Ok(());
        };
        Err(StartupFailure {
            status,
            stderr: self.stderr.tail(),
        })
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already; it must be reaped either way.
            drop(child.kill());
            drop(child.wait());
        }
        if std::thread::panicking() {
            self.print_log();
            self.data.disable_cleanup(true);
            println!("its data is kept in {}", self.data.path().display());
        }
    }
}

/// A temporary file for one of the process's output streams. Unlike with a pipe, a test can read a line as soon as it has been written.
struct OutputFile(tempfile::NamedTempFile);

impl OutputFile {
    fn new() -> Self {
        let file = tempfile::Builder::new().append(true).tempfile();
        Self(file.expect("a temporary file"))
    }

    fn writer(&self) -> File {
        self.0.as_file().try_clone().expect("a second handle")
    }

    fn clear(&self) {
        self.0.as_file().set_len(0).expect("the file is emptied");
    }

    /// The last [`LOG_BYTES_MAX`] of the output.
    fn tail(&self) -> String {
        let mut file = self.0.reopen().expect("the file opens");
        let length = file.metadata().expect("its length").len();
        let start = SeekFrom::Start(length.saturating_sub(LOG_BYTES_MAX));
        file.seek(start).expect("a position in the file");
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).expect("the output");
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Returns a free port below the ephemeral range. An outgoing connection could take an ephemeral port before the broker binds it.
///
/// # Panics
/// If no port is free.
#[must_use]
pub fn free_port() -> u16 {
    const FIRST: u32 = 12_000;
    const COUNT: u32 = 20_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(97);
    for _ in 0..COUNT {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = FIRST + begin.wrapping_add(step) % COUNT;
        let port = u16::try_from(port).expect("below 32000");
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
    panic!("no port is free");
}
