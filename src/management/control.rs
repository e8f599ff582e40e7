//! The node's control socket, through which a local operator manages the node without a user account.
//!
//! The RabbitMQ-compatible command-line tools must work before the node has formed a cluster, without a password, and only for the node's
//! operating system user. The socket is therefore a Unix socket in the data directory that only its owner and root can open. It speaks
//! HTTP/1: `/api/…` is the management API with operator permissions, and `/control/…` has the operations that the API lacks. Commands for
//! the process itself (stop, restart, reset) are passed to it as a [`ProcessRequest`].
//!
//! Only the holder of the data directory's lock creates the socket. Secrets sent over it are never logged. Request bodies are limited as in
//! the API. Command names and output formats belong to the command line.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, Request as HttpRequest, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tokio::net::UnixListener;
use tokio::sync::{broadcast, mpsc};
use tokio::time::Instant;

use super::api::{self, Api};
pub use super::host::{ProcessCommand, ProcessInfo, ProcessRequest};
use super::host::{ProcessError, ProcessHandle};
use super::tail::{LINES_MAX, LogTail};
pub use leveret_api_types::control::Phase;
use leveret_api_types::control::{
    AuthenticateRequest, ClusterCommandOutput, ErrorBody, ForgetRequest, NodeStatus,
};
use leveret_control::peer;
use leveret_control::peer::control::{PeerRequest, PeerResponse};
use leveret_http::http_runtime::spawn_on_http_runtime;
use leveret_http::web::client_presence;
use leveret_runtime::Supervisor;
use leveret_runtime::audit::{self, Name};

/// The socket's file name in the data directory.
pub const SOCKET: &str = "control.sock";
/// The maximum length of a Unix socket's path, leaving room for the terminating zero.
const SOCKET_PATH_MAX: usize = if cfg!(target_os = "linux") { 107 } else { 103 };
const BODY_BYTES_MAX: usize = 1 << 20;

struct Shared {
    host: Arc<ProcessHandle>,
    state: Mutex<(Phase, Option<Arc<Api>>)>,
    awaits_founders: AtomicBool,
    supervisor: Supervisor,
    bound: Mutex<Option<PathBuf>>,
}

/// A handle to the control socket's server.
#[derive(Clone)]
pub struct ControlSocket(Arc<Shared>);

impl ControlSocket {
    /// Creates the server, and the receiver for the process commands that arrive through it.
    #[must_use]
    pub fn new(about: ProcessInfo, tail: Arc<LogTail>) -> (Self, mpsc::Receiver<ProcessRequest>) {
        let (host, received) = ProcessHandle::new(about, tail);
        let shared = Shared {
            host,
            state: Mutex::new((Phase::Booting, None)),
            awaits_founders: AtomicBool::new(false),
            supervisor: Supervisor::default(),
            bound: Mutex::new(None),
        };
        (Self(Arc::new(shared)), received)
    }

    /// Starts listening in the data directory, whose lock the caller must hold. Later calls do nothing.
    ///
    /// # Errors
    /// Fails if the socket cannot be bound.
    pub fn listen(&self) -> io::Result<()> {
        let mut bound = self.0.bound.lock();
        if bound.is_some() {
            return Ok(());
        }
        let path = self.0.host.info(|about| about.data_dir.join(SOCKET));
        let listener = bind(&path)?;
        *bound = Some(path);
        let app = Router::new()
            .fallback(handle)
            .with_state(Arc::clone(&self.0));
        let supervisor = self.0.supervisor.clone();
        self.0.supervisor.spawn("control", async move {
            let stopping = async move { supervisor.stopping().await };
            let served = axum::serve(listener, app).with_graceful_shutdown(stopping);
            if let Err(error) = served.await {
                tracing::error!(%error, "the control socket listener failed");
            }
        });
        Ok(())
    }

    /// Marks the node as running, and routes requests to `api` from now on.
    pub fn set_running(&self, api: Arc<Api>) {
        *self.0.state.lock() = (Phase::Running, Some(api));
    }

    /// Sets whether the node waits for the other nodes of its list, with which it forms its cluster.
    pub fn set_awaits_founders(&self, awaits: bool) {
        self.0.awaits_founders.store(awaits, Ordering::Relaxed);
    }

    /// Returns what [`Self::set_awaits_founders`] has set.
    #[must_use]
    pub fn awaits_founders(&self) -> bool {
        self.0.awaits_founders.load(Ordering::Relaxed)
    }

    /// Returns the handle to the process, which the management API shares.
    #[must_use]
    pub fn host(&self) -> Arc<ProcessHandle> {
        Arc::clone(&self.0.host)
    }

    /// Replaces the information that is reported about the node.
    pub fn set_info(&self, about: ProcessInfo) {
        self.0.host.set_info(about);
    }

    /// Enters a phase in which the API is unavailable.
    pub fn set_phase(&self, phase: Phase) {
        *self.0.state.lock() = (phase, None);
    }

    /// Stops the server, waiting up to `limit` for requests in progress.
    pub async fn stop(&self, limit: Duration) {
        self.set_phase(Phase::Stopping);
        if let Some(path) = self.0.bound.lock().take() {
            // Errors are harmless: a stale socket only refuses connections, and the next start replaces it.
            drop(std::fs::remove_file(path));
        }
        self.0.supervisor.stop(limit).await;
    }
}

/// Returns a path that fits in a socket address. On Linux, a long path is reached through a descriptor of its directory.
fn short_path(path: &Path) -> io::Result<(PathBuf, Option<std::fs::File>)> {
    if path.as_os_str().len() <= SOCKET_PATH_MAX {
        return Ok((path.to_owned(), None));
    }
    if !cfg!(target_os = "linux") {
        let reason = format!(
            "the socket path is longer than {SOCKET_PATH_MAX} bytes; use a data directory with a shorter path"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
    }
    let (directory, name) = (path.parent(), path.file_name());
    let (Some(directory), Some(name)) = (directory, name) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let directory = std::fs::File::open(directory)?;
    let fd = std::os::fd::AsRawFd::as_raw_fd(&directory);
    let short_path = Path::new("/proc/self/fd").join(fd.to_string()).join(name);
    Ok((short_path, Some(directory)))
}

/// Connects to a control socket.
///
/// # Errors
/// Returns the operating system's error.
pub fn connect(path: &Path) -> io::Result<std::os::unix::net::UnixStream> {
    let (short, _directory) = short_path(path)?;
    std::os::unix::net::UnixStream::connect(short)
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    // Remove a socket left by a killed process. Holding the lock guarantees that no process is serving it.
    match std::fs::remove_file(path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let (short, _directory) = short_path(path)?;
    // Set the permissions before listening, so that no client can connect until they are in place.
    let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
    socket.bind(&socket2::SockAddr::unix(&short)?)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    socket.listen(128)?;
    socket.set_nonblocking(true)?;
    let listener: std::os::unix::net::UnixListener = socket.into();
    UnixListener::from_std(listener)
}

fn json_response(status: StatusCode, body: &impl Serialize) -> Response<Body> {
    let builder = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "application/json");
    builder
        .body(Body::from(json!(body).to_string()))
        .unwrap_or_default()
}

fn error_response(status: StatusCode, error: &str, reason: &str) -> Response<Body> {
    let (error, reason) = (error.to_owned(), reason.into());
    json_response(status, &ErrorBody { error, reason })
}

/// Reads a request's body. One that is incomplete or too large counts as empty.
async fn read_body(request: HttpRequest<Body>) -> Bytes {
    let body = axum::body::to_bytes(request.into_body(), BODY_BYTES_MAX).await;
    body.unwrap_or_default()
}

async fn handle(State(shared): State<Arc<Shared>>, request: HttpRequest<Body>) -> Response<Body> {
    // The request has a task of its own, so that it can outlive its client for a short time and reach the audit log.
    let (supervisor, (_connected, disconnected)) = (shared.supervisor.clone(), client_presence());
    let task = supervisor.spawn(
        "control request",
        spawn_on_http_runtime(control_response(shared, request, disconnected)),
    );
    task.await.and_then(|task| task).unwrap_or_else(|_| {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        error_response(
            status,
            "internal",
            "the request failed with an internal error; see the node's log",
        )
    })
}

async fn control_response(
    shared: Arc<Shared>,
    request: HttpRequest<Body>,
    disconnected: impl Future<Output = ()> + Send,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    if path == "/control/node" {
        return json_response(StatusCode::OK, &shared.node_status());
    }
    if path == "/control/log" {
        let query = request.uri().query().unwrap_or_default();
        return shared.log(query);
    }
    if let Some(verb) = path.strip_prefix("/control/wish/") {
        let body = String::from_utf8_lossy(&read_body(request).await).into_owned();
        return shared.run_command(verb, body).await;
    }
    let (phase, api) = shared.state.lock().clone();
    match api {
        Some(api) if path == "/control/authenticate" && request.method() == Method::POST => {
            let body = read_body(request).await;
            let login: AuthenticateRequest = serde_json::from_slice(&body).unwrap_or_default();
            match api::authenticates(&api, &login.user, &login.password).await {
                true => json_response(StatusCode::OK, &json!({"status": "ok"})),
                false => error_response(StatusCode::UNAUTHORIZED, "refused", "wrong credentials"),
            }
        }
        Some(api) if path == "/control/members/forget" => {
            let body = read_body(request).await;
            let ForgetRequest { node } = serde_json::from_slice(&body).unwrap_or_default();
            let audit_text = format!("forget node {}", Name(&node));
            let forgotten = into_result(
                api::send_cluster_request(&api, PeerRequest::Forget { node }, disconnected).await,
            );
            audited_response(&audit_text, forgotten.map(drop))
        }
        Some(api) if path == "/control/cluster" => {
            let encoded = read_body(request).await;
            let Ok(peer_request) = PeerRequest::decode(&encoded) else {
                return error_response(
                    StatusCode::BAD_REQUEST,
                    "bad_request",
                    "malformed cluster request",
                );
            };
            let control_response =
                api::send_cluster_request(&api, peer_request, disconnected).await;
            peer::control::audit(&encoded, &control_response.encode(), &"control socket");
            let output = match control_response {
                PeerResponse::Status(status) => Ok((String::new(), Some(status))),
                other => into_result(other).map(|text| (text, None)),
            };
            match output {
                Ok((text, status)) => {
                    json_response(StatusCode::OK, &ClusterCommandOutput { text, status })
                }
                Err(reason) => error_response(StatusCode::CONFLICT, "refused", &reason),
            }
        }
        Some(api) if path == "/control/certificates" => {
            json_response(StatusCode::OK, &api::list_certificates(&api))
        }
        Some(api) if path == "/control/message_sizes" => {
            json_response(StatusCode::OK, &api::message_sizes(&api))
        }
        Some(api) => match path.strip_prefix("/control/maintenance/") {
            Some(action) => {
                // Drain the body. Closing a connection with unread bytes gives the client a broken pipe.
                drop(read_body(request).await);
                audited_response(
                    &format!("{action} the node"),
                    api::run_maintenance(&api, action).await,
                )
            }
            None => api::handle_operator_request(api, request, disconnected).await,
        },
        None => error_response(
            StatusCode::SERVICE_UNAVAILABLE,
            phase.name(),
            &format!(
                "the node is {} and cannot handle this request",
                phase.name()
            ),
        ),
    }
}

/// Returns the next log line, or a notice if lines were skipped.
async fn next_log_line(lines: &mut broadcast::Receiver<Arc<str>>) -> Option<String> {
    match lines.recv().await {
        Ok(line) => Some(line.to_string()),
        Err(broadcast::error::RecvError::Lagged(missed)) => {
            Some(format!("({missed} lines were skipped)\n"))
        }
        Err(broadcast::error::RecvError::Closed) => None,
    }
}

/// Converts the cluster's response to its text, or to the reason for a refusal.
fn into_result(response: PeerResponse) -> Result<String, String> {
    match response {
        PeerResponse::Refused(reason) => Err(reason),
        PeerResponse::Text(text) => Ok(text),
        _ => Ok(String::new()),
    }
}

/// Writes an audit event for a command's result, and returns the response.
fn audited_response(audit_text: &str, result: Result<(), String>) -> Response<Body> {
    let refused = result.as_ref().err().map(String::as_str);
    audit::record("rmq-cli", &"control socket", audit_text, refused);
    result_response(result)
}

fn result_response(result: Result<(), String>) -> Response<Body> {
    match result {
        Ok(()) => json_response(StatusCode::OK, &json!({"status": "ok"})),
        Err(reason) => error_response(StatusCode::CONFLICT, "refused", &reason),
    }
}

impl Shared {
    fn node_status(&self) -> NodeStatus {
        let state = self.state.lock().0;
        let text = |path: &PathBuf| path.display().to_string();
        self.host.info(|about| NodeStatus {
            node: about.node.clone(),
            state,
            awaits_founders: self.awaits_founders.load(Ordering::Relaxed),
            pid: std::process::id(),
            data_dir: text(&about.data_dir),
            config_files: about.config_files.iter().map(text).collect(),
            log_files: about.log_files.clone(),
            version: about.version.clone(),
            product: about.product.clone(),
            product_version: env!("CARGO_PKG_VERSION").to_owned(),
            memory_high_watermark: about.memory_high_watermark.clone(),
            environment: about.environment.clone(),
            variables: about.variables.clone(),
        })
    }

    /// Returns the last `lines=N` log lines, or follows the log for `seconds=N` or until the client disconnects.
    fn log(&self, query: &str) -> Response<Body> {
        let number = |name: &str| {
            let mut pairs = api::pairs(query);
            let found = pairs.find(|(key, _)| key == name);
            found.and_then(|(_, value)| value.parse::<u64>().ok())
        };
        let body = match number("lines") {
            Some(count) => Body::from(
                self.host
                    .tail
                    .last(usize::try_from(count).unwrap_or(LINES_MAX)),
            ),
            None => Body::from_stream(self.follow_log(number("seconds"))),
        };
        let builder = Response::builder().header(header::CONTENT_TYPE, "text/plain; charset=utf-8");
        builder.body(body).unwrap_or_default()
    }

    fn follow_log(&self, seconds: Option<u64>) -> impl Stream<Item = Result<String, !>> + use<> {
        let until = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
        let state = (self.host.tail.subscribe(), self.supervisor.clone());
        stream::unfold(state, move |(mut lines, supervisor)| async move {
            let timeout = async {
                match until {
                    Some(until) => tokio::time::sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            let line = tokio::select! {
                line = next_log_line(&mut lines) => line?,
                () = timeout => return None,
                () = supervisor.stopping() => return None,
            };
            Some((Ok(line), (lines, supervisor)))
        })
    }

    async fn run_command(&self, verb: &str, body: String) -> Response<Body> {
        // Log rotation is not audited, so that the new log file starts empty.
        let audit_text = match body.is_empty() {
            _ if verb == "rotate_logs" => None,
            _ if verb == "apply_plugins" => Some("apply the list of enabled plugins".to_owned()),
            true => Some(format!("{verb} the node")),
            false => Some(format!("{verb} {}", Name(&body))),
        };
        let verb = match verb {
            "stop" => ProcessCommand::Stop,
            "stop_app" => ProcessCommand::StopApp,
            "start_app" => ProcessCommand::StartApp,
            "reset" => ProcessCommand::Reset,
            "force_reset" => ProcessCommand::ForceReset,
            "join" => ProcessCommand::Join(body),
            "log_level" => ProcessCommand::LogLevel(body),
            "apply_plugins" => ProcessCommand::ApplyPlugins,
            "rotate_logs" => ProcessCommand::RotateLogs,
            "memory_high_watermark" => ProcessCommand::MemoryHighWatermark(body),
            "disk_free_limit" => ProcessCommand::DiskFreeLimit(body),
            _ => {
                return error_response(
                    StatusCode::NOT_FOUND,
                    "not_found",
                    "unknown control action",
                );
            }
        };
        let result = match self.host.execute(verb).await {
            Ok(()) => Ok(()),
            Err(ProcessError::Refused(reason)) => Err(reason),
            Err(error) => {
                return error_response(StatusCode::SERVICE_UNAVAILABLE, "busy", &error.to_string());
            }
        };
        match audit_text {
            Some(audit_text) => audited_response(&audit_text, result),
            None => result_response(result),
        }
    }
}
