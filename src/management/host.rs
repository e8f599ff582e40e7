//! The process around the node, as the control socket and the management API have it: what can be said of it, its log, and the ear
//! of whoever runs it.
//!
//! Need: what an operator may ask or wish beside the node, an administrator may over HTTP, also of another node. Not here: doing it;
//! that is up to the process.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use super::tail::Tail;

/// To stop may take as long as the longest graceful stop.
const ANSWER_LIMIT: Duration = Duration::from_secs(120);
const WISHES_MAX: usize = 16;

/// What the operator wants of the process itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    /// End the process.
    Stop,
    /// Stop serving; the process stays.
    StopApp,
    /// Serve again.
    StartApp,
    /// Forget everything; only while it does not serve.
    Reset,
    /// Join this node's cluster at the next start; only while it does not serve.
    Join(String),
    /// Log from this level on.
    LogLevel(String),
    /// Begin a new log file.
    RotateLogs,
    /// Block publishers from this much memory on, `relative 0.4` or `absolute 1GB`; until the next start.
    MemoryHighWatermark(String),
    /// Block publishers when less than this much disk is free, in the same form.
    DiskFreeLimit(String),
}

/// A [`Verb`], and where its result goes.
#[derive(Debug)]
pub struct HostOrder {
    /// What.
    pub verb: Verb,
    /// Done, or why not.
    pub told: oneshot::Sender<Result<(), String>>,
}

/// What can be said of the node before it serves.
#[derive(Clone, Debug, Default)]
pub struct About {
    /// Its name.
    pub node: String,
    /// Its folder.
    pub data_dir: PathBuf,
    /// The files its configuration came from.
    pub config_files: Vec<PathBuf>,
    /// Where its log goes.
    pub log_files: Vec<String>,
    /// RabbitMQ's version it stands for.
    pub version: String,
    /// What it is.
    pub product: String,
    /// How much memory it may use, as configured.
    pub memory_high_watermark: Value,
    /// Its configuration, without secrets.
    pub environment: Value,
    /// The variables of its environment that configure it, without secrets.
    pub variables: Value,
    /// Every key with its value and who said it, without secrets.
    pub configuration: Value,
}

/// Why there is no answer to a wish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy(pub &'static str);

/// See the module's head.
pub struct Host {
    about: Mutex<About>,
    wishes: mpsc::Sender<HostOrder>,
    /// Its log.
    pub tail: Arc<Tail>,
}

impl Host {
    /// Of a process, and what is wished of it.
    #[must_use]
    pub fn new(about: About, tail: Arc<Tail>) -> (Arc<Self>, mpsc::Receiver<HostOrder>) {
        let (wishes, received) = mpsc::channel(WISHES_MAX);
        let about = Mutex::new(about);
        let host = Self {
            about,
            wishes,
            tail,
        };
        (Arc::new(host), received)
    }

    /// What is said of the node.
    pub fn about<T>(&self, read: impl FnOnce(&About) -> T) -> T {
        read(&self.about.lock())
    }

    /// This is said of it from now on.
    pub fn describe(&self, about: About) {
        *self.about.lock() = about;
    }

    /// Tells whoever runs the process, and waits for what becomes of it.
    ///
    /// # Errors
    /// Nobody answers in time.
    pub async fn wish(&self, verb: Verb) -> Result<Result<(), String>, Busy> {
        let (told, result) = oneshot::channel();
        if self.wishes.try_send(HostOrder { verb, told }).is_err() {
            return Err(Busy(
                "the node is still working on an earlier command; retry later",
            ));
        }
        match tokio::time::timeout(ANSWER_LIMIT, result).await {
            Ok(Ok(result)) => Ok(result),
            _ => Err(Busy(
                "the node did not complete the command in time; see its log",
            )),
        }
    }
}
