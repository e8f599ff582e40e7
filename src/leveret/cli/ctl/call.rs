//! One invocation of a CLI command: its arguments, its target node, and helpers for requests and banners.

use std::cell::OnceCell;
use std::io::Write;
use std::time::Duration;

use clap::ArgMatches;
use leveret::config::Config;
use leveret::config::environment::plugins::EnabledPlugins;
use leveret_api_types::control::NodeStatus;
use leveret_api_types::node::QueueHealth;
use leveret_api_types::rows::NodeRow;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::client::{ControlClient, ControlError, ControlResponse, decode, node_status};
use super::output::{CommandFailure, OutputFormat, OutputOptions, exit};
use super::spec::Tool;

/// Options that every command accepts.
#[derive(Clone, Debug)]
pub struct GlobalOptions {
    /// `-n`. The default is the node of the data directory.
    pub node: Option<String>,
    /// `-p`.
    pub vhost: String,
    /// `-t`.
    pub timeout: Option<u64>,
    /// `-t infinity`.
    pub no_timeout: bool,
    /// The output format and options.
    pub output_options: OutputOptions,
    /// `--dry-run`.
    pub dry_run: bool,
}

/// The context in which a command runs.
pub struct Invocation {
    /// The tool that was called.
    pub tool: Tool,
    /// The command.
    pub name: &'static str,
    /// Options that every command accepts.
    pub global: GlobalOptions,
    /// The local node's configuration.
    pub config: Config,
    /// The plugins that the local node's configuration enables.
    pub plugins: EnabledPlugins,
    /// The client for the local node's control socket.
    pub client: ControlClient,
    /// This command's own arguments.
    pub matches: ArgMatches,
    /// The node's description, fetched on first use.
    pub about: OnceCell<NodeStatus>,
    /// The result of [`Self::peek_status`].
    pub peeked: OnceCell<Option<NodeStatus>>,
    /// Set once the target node is known to be a member of the cluster.
    pub member: OnceCell<()>,
}

/// The default timeout of a command, in seconds.
pub const TIMEOUT_S: u64 = 60;
/// Time limit of [`Invocation::peek_status`].
const PEEK_TIMEOUT: Duration = Duration::from_secs(5);
/// The usual pause between two attempts of [`Invocation::poll`].
pub const POLL_PAUSE: Duration = Duration::from_millis(100);
/// The longest timeout, and the wait for `--timeout infinity`, in seconds: one year.
pub const LONGEST_WAIT_S: u64 = 365 * 24 * 3600;

impl Invocation {
    /// Returns an optional argument.
    pub fn optional_arg(&self, name: &str) -> Option<&str> {
        let value = self.matches.try_get_one::<String>(name);
        value.ok().flatten().map(String::as_str)
    }

    /// Returns a required argument.
    pub fn arg(&self, name: &str) -> &str {
        self.optional_arg(name).unwrap_or_default()
    }

    /// Returns all values of a repeatable argument.
    pub fn repeated_arg(&self, name: &str) -> Vec<&str> {
        let values = self.matches.try_get_many::<String>(name).ok().flatten();
        values.unwrap_or_default().map(String::as_str).collect()
    }

    /// Whether a flag is set.
    pub fn is_set(&self, name: &str) -> bool {
        let value = self.matches.try_get_one::<bool>(name);
        value.ok().flatten().copied().unwrap_or(false)
    }

    /// Returns the value of a numeric option, or `None` if it is absent or `infinity`.
    ///
    /// # Errors
    /// The value is not a whole number.
    pub fn number(&self, option: &str) -> Result<Option<u32>, CommandFailure> {
        let value = self
            .optional_arg(option)
            .filter(|value| *value != "infinity");
        let number = value.map(str::parse).transpose();
        number.map_err(|_| CommandFailure::usage(format!("--{option} must be a whole number")))
    }

    /// The vhost.
    pub fn vhost(&self) -> &str {
        &self.global.vhost
    }

    /// Returns the name of the target node. The node knows it best, because this shell may lack the variables that it was started with.
    pub fn node(&self) -> &str {
        let own = || {
            self.peek_status()
                .map_or(self.config.node_name.as_str(), |status| &status.node)
        };
        self.global.node.as_deref().unwrap_or_else(own)
    }

    /// Returns the node's description if it responds promptly. The time counts towards `--timeout`.
    pub fn peek_status(&self) -> Option<&NodeStatus> {
        let fetch = || {
            let limit = self
                .global
                .timeout
                .map_or(PEEK_TIMEOUT, Duration::from_secs);
            node_status(&self.config.data_dir, limit.min(PEEK_TIMEOUT))
        };
        self.about
            .get()
            .or_else(|| self.peeked.get_or_init(fetch).as_ref())
    }

    /// Returns how long a command waits for a condition, in seconds.
    pub fn wait_seconds(&self, default: u64) -> u64 {
        match self.global.no_timeout {
            true => LONGEST_WAIT_S,
            false => self.global.timeout.unwrap_or(default),
        }
    }

    /// Prints a warning on standard error. `--quiet` and `--silent` suppress it, because the tools that pass them often parse both streams
    /// together.
    pub fn warn(&self, text: &str) {
        if !self.global.output_options.silent {
            drop(writeln!(std::io::stderr(), "Warning: {text}"));
        }
    }

    /// Warns that something has no effect.
    pub fn warn_no_effect(&self, what: &str, reason: &str) {
        self.warn(&format!("{what} has no effect: {reason}"));
    }

    /// Returns the timeout in seconds, for banners.
    pub fn timeout_seconds(&self) -> u64 {
        self.global.timeout.unwrap_or(TIMEOUT_S)
    }

    /// Prints what the command is about to do, unless the output is quiet or machine-readable.
    pub fn banner(&self, text: impl AsRef<str>) {
        let output_options = self.global.output_options;
        if output_options.silent || output_options.format.is_machine_readable() {
            return;
        }
        // A banner is optional, so ignore write errors such as a closed pipe.
        drop(writeln!(std::io::stdout(), "{}", text.as_ref()));
    }

    /// A banner with the timeout above it.
    pub fn banner_with_timeout(&self, text: impl AsRef<str>) {
        self.banner(format!(
            "Timeout: {}.0 seconds ...\n{}",
            self.timeout_seconds(),
            text.as_ref()
        ));
    }

    /// Whether the output format is JSON.
    pub fn is_json(&self) -> bool {
        matches!(
            self.global.output_options.format,
            OutputFormat::Json | OutputFormat::JsonStream
        )
    }

    /// Sends a request to a serving node, and returns the response whatever its status.
    ///
    /// # Errors
    /// The node is unreachable or not serving.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<ControlResponse, CommandFailure> {
        self.check_member()?;
        let body = body.map(Value::to_string).unwrap_or_default();
        let reply = self.raw_request(method, path, body.as_bytes())?;
        if reply.status == 503 && reply.error().not_serving().is_some() {
            return Err(CommandFailure::new(
                exit::USAGE,
                "Error: this command requires the 'rabbit' app to be running on the target node. Start it with 'rabbitmqctl start_app'.",
            ));
        }
        for warning in &reply.warnings {
            self.warn(warning);
        }
        Ok(reply)
    }

    /// Sends a request, even if the node is not serving.
    ///
    /// # Errors
    /// The node does not respond.
    pub fn raw_request(
        &self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<ControlResponse, CommandFailure> {
        let response = self.client.request(method, path, body);
        response.map_err(|error| self.socket_error(&error))
    }

    /// Converts a control socket error to RabbitMQ's error text and exit code.
    pub fn socket_error(&self, socket_error: &ControlError) -> CommandFailure {
        let node = self.node();
        if let ControlError::Timeout = socket_error {
            let text = format!(
                "Error: operation {} on node {node} timed out. Timeout value used: {}",
                self.name,
                self.timeout_seconds() * 1000
            );
            return CommandFailure::new(exit::TEMPORARY, text);
        }
        let socket = self.client.socket().display();
        let found = match socket_error {
            ControlError::Unreachable(error) if error.kind() == std::io::ErrorKind::NotFound => {
                format!("there is no control socket {socket}")
            }
            ControlError::Unreachable(error) => format!("{socket}: {error}"),
            ControlError::Forbidden => {
                format!(
                    "{socket}: permission denied; run the command as the broker's user or as root"
                )
            }
            ControlError::Timeout | ControlError::Malformed => {
                format!("{socket}: the node's response is malformed")
            }
        };
        CommandFailure::new(
            exit::UNAVAILABLE,
            format!(
                "Error: unable to perform an operation on node '{node}'. Please see diagnostics information and suggestions below.\n\n\
                 Most common reasons for this are:\n\n \
                 * Target node is not running\n \
                 * It uses another data directory: set RABBITMQ_MNESIA_DIR, or use `leveret --data-dir DIR ctl ...`\n \
                 * It runs on another host: run the command on that host\n\n\
                 DIAGNOSTICS\n===========\n\n{found}"
            ),
        )
    }

    /// Returns the node's description, which is available in every phase.
    ///
    /// # Errors
    /// The node is unreachable.
    pub fn about(&self) -> Result<&NodeStatus, CommandFailure> {
        if let Some(about) = self.about.get() {
            return Ok(about);
        }
        let reply = self.raw_request("GET", "/control/node", b"")?;
        let about = decode_body(&reply.value)?;
        Ok(self.about.get_or_init(|| about))
    }

    /// Checks that the target node is the local node.
    ///
    /// # Errors
    /// `-n` names another node.
    pub fn check_node(&self) -> Result<(), CommandFailure> {
        let Some(wanted) = &self.global.node else {
            return Ok(());
        };
        let own = &self.about()?.node;
        // A name without `@host` refers to this host.
        let short = own.split('@').next().unwrap_or_default();
        // A node whose own name has no host part is addressed with any.
        if wanted == own || wanted == short || wanted.split('@').next() == Some(own) {
            return Ok(());
        }
        let wrong_node = std::io::Error::other(format!("the local node is {own}, not {wanted}"));
        Err(self.socket_error(&ControlError::Unreachable(wrong_node)))
    }

    /// Prints the banner of a command that runs only on the local node, then calls [`Self::check_node`].
    ///
    /// # Errors
    /// `-n` names another node.
    pub fn begin_on_node(&self, banner: impl AsRef<str>) -> Result<(), CommandFailure> {
        self.banner(banner);
        self.check_node()
    }

    /// Checks that the target node is a member of the local node's cluster. Success is cached.
    fn check_member(&self) -> Result<(), CommandFailure> {
        let Some(wanted) = &self.global.node else {
            return Ok(());
        };
        if self.member.get().is_some() || self.check_node().is_ok() {
            return Ok(());
        }
        let reply = self.raw_request("GET", "/api/nodes?columns=name", b"")?;
        let nodes: Vec<NodeRow> = decode(&reply.value).unwrap_or_default();
        if nodes.iter().any(|row| row.name == *wanted) {
            self.member.get_or_init(|| ());
            return Ok(());
        }
        self.check_node()
    }

    /// Fetches a resource.
    ///
    /// # Errors
    /// The request failed, with the node's reason.
    pub fn get(&self, path: &str) -> Result<Value, CommandFailure> {
        self.send("GET", path, None)
    }

    /// Fetches a resource, or returns `None` for status 404.
    ///
    /// # Errors
    /// The request failed, with the node's reason.
    pub fn find(&self, path: &str) -> Result<Option<Value>, CommandFailure> {
        self.send_if_found("GET", path)
    }

    /// Sends a request without a body. Returns the response body, or `None` for status 404.
    ///
    /// # Errors
    /// The request failed, with the node's reason.
    pub fn send_if_found(&self, method: &str, path: &str) -> Result<Option<Value>, CommandFailure> {
        let reply = self.request(method, path, None)?;
        reply
            .into_body_if_found()
            .map_err(CommandFailure::unavailable)
    }

    /// Fetches a list.
    ///
    /// # Errors
    /// The request failed, with the node's reason.
    pub fn list(&self, path: &str) -> Result<Vec<Value>, CommandFailure> {
        match self.get(path)? {
            Value::Array(rows) => Ok(rows),
            _ => Err(CommandFailure::error(
                exit::SOFTWARE,
                "the node's response is not a list",
            )),
        }
    }

    /// Fetches a resource as a `T`.
    ///
    /// # Errors
    /// The request failed, or the response is malformed.
    pub fn get_as<T: DeserializeOwned>(&self, path: &str) -> Result<T, CommandFailure> {
        decode_body(&self.get(path)?)
    }

    /// Creates or updates a resource.
    ///
    /// # Errors
    /// The request failed, with the node's reason.
    pub fn put(&self, path: &str, body: &Value) -> Result<(), CommandFailure> {
        self.send("PUT", path, Some(body)).map(drop)
    }

    /// Sends a request that must succeed, and returns the response body.
    ///
    /// # Errors
    /// The request failed, with the node's reason.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, CommandFailure> {
        let reply = self.request(method, path, body)?;
        reply.into_body().map_err(CommandFailure::unavailable)
    }

    /// Sends a command to the node's process, such as a request to stop.
    ///
    /// # Errors
    /// The process is unreachable or refuses the command.
    pub fn send_process_command(&self, verb: &str, body: &str) -> Result<(), CommandFailure> {
        let reply = self.raw_request("POST", &format!("/control/wish/{verb}"), body.as_bytes())?;
        reply
            .into_body()
            .map(drop)
            .map_err(CommandFailure::unavailable)
    }

    /// Polls `condition`, with `pause` between two attempts, until it is true or `limit` has passed, and returns its last value.
    ///
    /// # Errors
    /// The first error that `condition` returns.
    pub fn poll(
        &self,
        limit: Duration,
        pause: Duration,
        mut condition: impl FnMut() -> Result<bool, CommandFailure>,
    ) -> Result<bool, CommandFailure> {
        let deadline = std::time::Instant::now() + limit;
        loop {
            if condition()? {
                return Ok(true);
            }
            if std::time::Instant::now() + pause > deadline {
                return Ok(false);
            }
            std::thread::sleep(pause);
        }
    }
}

/// Returns why a health check has failed. The quorum check lists what it waits for.
pub fn failure_reason(reply: &ControlResponse) -> String {
    let QueueHealth { waiting_for, .. } = decode(&reply.value).unwrap_or_default();
    waiting_for.map_or_else(|| reply.reason(), |reasons| reasons.join("; "))
}

/// Converts an error response to a failure in RabbitMQ's format.
pub fn api_failure(reply: &ControlResponse) -> CommandFailure {
    CommandFailure::unavailable(reply.reason())
}

/// Reads a response body that has a fixed shape.
///
/// # Errors
/// The body has another shape.
pub fn decode_body<T: DeserializeOwned>(body: &Value) -> Result<T, CommandFailure> {
    decode(body).map_err(|reason| CommandFailure::error(exit::SOFTWARE, reason))
}

/// No such vhost.
pub fn no_vhost(name: &str) -> CommandFailure {
    CommandFailure::new(exit::DATA, format!("Virtual host '{name}' does not exist"))
}

/// No such user.
pub fn no_user(name: &str) -> CommandFailure {
    CommandFailure::error(exit::NO_USER, format!("User \"{name}\" does not exist"))
}
