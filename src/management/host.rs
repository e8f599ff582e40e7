//! The node's process, as the control socket and the management API see it: information about it, its log, and a channel for commands.
//!
//! An administrator can do over HTTP, on any node, what a local operator can do through the control socket. The process itself executes the
//! commands.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leveret_api_types::configuration::ConfigurationRow;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use super::tail::LogTail;

/// Long enough for the longest graceful shutdown.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const PENDING_COMMANDS_MAX: usize = 16;

/// An operator's command to the process itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProcessCommand {
    /// Exit the process.
    Stop,
    /// Stop serving, but keep the process running.
    StopApp,
    /// Resume serving.
    StartApp,
    /// Delete all data. Allowed only while the node is stopped.
    Reset,
    /// The same, even if the other members do not remove the node.
    ForceReset,
    /// Join the named node's cluster. A stopped node does so at its next start.
    Join(String),
    /// Set the log level.
    LogLevel(String),
    /// Start and stop the protocol plugins, as the list of enabled plugins now says.
    ApplyPlugins,
    /// Start a new log file.
    RotateLogs,
    /// Set the memory alarm threshold, such as `relative 0.4` or `absolute 1GB`, until the next start.
    MemoryHighWatermark(String),
    /// Set the free disk space alarm threshold, in the same form.
    DiskFreeLimit(String),
}

/// A [`ProcessCommand`] and the channel for its result.
#[derive(Debug)]
pub struct ProcessRequest {
    /// The command to execute.
    pub command: ProcessCommand,
    /// Receives success, or the reason for the failure.
    pub reply: oneshot::Sender<Result<(), String>>,
}

/// Information about the node that is available before it serves clients.
#[derive(Clone, Debug, Default)]
pub struct ProcessInfo {
    /// The node's name.
    pub node: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The configuration files that were loaded.
    pub config_files: Vec<PathBuf>,
    /// The log destinations.
    pub log_files: Vec<String>,
    /// The RabbitMQ version that the node reports.
    pub version: String,
    /// The product name.
    pub product: String,
    /// The configured memory alarm threshold.
    pub memory_high_watermark: Value,
    /// The configuration, without secrets.
    pub environment: Value,
    /// The environment variables that configure the node, without secrets.
    pub variables: Value,
    /// Every configuration key with its value and source, without secrets.
    pub configuration: Vec<ConfigurationRow>,
}

/// The reason why a command to the process failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProcessError {
    /// Too many commands are pending.
    #[error("the node is still working on an earlier command; retry later")]
    Busy,
    /// The process did not respond in time.
    #[error("the node did not complete the command in time; see its log")]
    Timeout,
    /// The process refused the command, for this reason.
    #[error("{0}")]
    Refused(String),
}

/// A handle to the node's process: its information, log and command channel.
pub struct ProcessHandle {
    info: Mutex<ProcessInfo>,
    requests: mpsc::Sender<ProcessRequest>,
    /// The most recent log lines.
    pub tail: Arc<LogTail>,
}

impl ProcessHandle {
    /// Creates the handle, and the receiver on which the process gets its commands.
    #[must_use]
    pub fn new(
        info: ProcessInfo,
        tail: Arc<LogTail>,
    ) -> (Arc<Self>, mpsc::Receiver<ProcessRequest>) {
        let (requests, received) = mpsc::channel(PENDING_COMMANDS_MAX);
        let info = Mutex::new(info);
        let host = Self {
            info,
            requests,
            tail,
        };
        (Arc::new(host), received)
    }

    /// Reads the information about the node.
    pub fn info<T>(&self, read: impl FnOnce(&ProcessInfo) -> T) -> T {
        read(&self.info.lock())
    }

    /// Replaces the information about the node.
    pub fn set_info(&self, info: ProcessInfo) {
        *self.info.lock() = info;
    }

    /// Sends a command to the process, and waits for its result.
    ///
    /// # Errors
    /// Fails if too many commands are pending, or the process refuses the command or does not respond in time.
    pub async fn execute(&self, command: ProcessCommand) -> Result<(), ProcessError> {
        let (reply, result) = oneshot::channel();
        if self
            .requests
            .try_send(ProcessRequest { command, reply })
            .is_err()
        {
            return Err(ProcessError::Busy);
        }
        match tokio::time::timeout(COMMAND_TIMEOUT, result).await {
            Ok(Ok(result)) => result.map_err(ProcessError::Refused),
            _ => Err(ProcessError::Timeout),
        }
    }
}
