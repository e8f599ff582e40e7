//! The client for a node's control socket. It uses HTTP/1.0 with one request per connection, so it needs no async runtime.
//!
//! The node fails a request that makes no progress (`leveret.http.request_timeout`). The limits here cover a node that does not
//! respond at all, and a download that stalls.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use leveret::base::text::percent_encode;
use leveret::http::control;
use leveret_api_types::control::{ErrorBody, NodeStatus};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Maximum response size in bytes, large enough for a listing of every object.
const RESPONSE_BYTES_MAX: u64 = 1 << 30;

/// Time without data after which a download, such as a backup, fails. The node gives up on an unavailable broker set well before this.
const DOWNLOAD_STALL_LIMIT: Duration = Duration::from_secs(330);

/// A client for a node's control socket.
#[derive(Clone, Debug)]
pub struct ControlClient {
    socket: PathBuf,
    deadline: Option<Instant>,
}

/// A response from the control socket.
#[derive(Clone, Debug, PartialEq)]
pub struct ControlResponse {
    /// HTTP status.
    pub status: u16,
    /// The body; null if there is none.
    pub value: Value,
    /// The settings of the request that have no effect.
    pub warnings: Vec<String>,
    /// The nodes whose data the response lacks, separated by commas.
    pub unreachable_nodes: Option<String>,
}

/// The reason why a request got no valid response.
#[derive(Debug)]
pub enum ControlError {
    /// No process is listening on the socket, or the connection failed.
    Unreachable(io::Error),
    /// This OS user may not open the socket.
    Forbidden,
    /// No response arrived in time.
    Timeout,
    /// The response is malformed.
    Malformed,
}

impl ControlResponse {
    /// Whether the status is 2xx.
    pub const fn is_success(&self) -> bool {
        matches!(self.status, 200..=299)
    }

    /// Reads the body as an error. The fields are empty if it is none.
    pub fn error(&self) -> ErrorBody {
        let object = Some(&self.value).filter(|value| value.is_object());
        object
            .and_then(|value| decode(value).ok())
            .unwrap_or_default()
    }

    /// Returns the reason in an error response, or else a description of the status.
    pub fn reason(&self) -> String {
        match self.error().reason {
            Value::String(text) => text,
            Value::Null => format!("the node responded with HTTP status {}", self.status),
            other => other.to_string(),
        }
    }

    /// Returns the body of a successful response.
    ///
    /// # Errors
    /// The reason in an error response.
    pub fn into_body(self) -> Result<Value, String> {
        match self.is_success() {
            true => Ok(self.value),
            false => Err(self.reason()),
        }
    }

    /// Returns the body of a successful response, or `None` for status 404.
    ///
    /// # Errors
    /// The reason in any other error response.
    pub fn into_body_if_found(self) -> Result<Option<Value>, String> {
        match self.status {
            404 => Ok(None),
            _ => self.into_body().map(Some),
        }
    }
}

impl ControlClient {
    /// Creates a client for the node in `data_dir`. All of its requests together must finish within `limit`.
    pub fn new(data_dir: &Path, limit: Option<Duration>) -> Self {
        Self {
            socket: data_dir.join(control::SOCKET),
            deadline: limit.map(|limit| Instant::now() + limit),
        }
    }

    /// Returns the path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Whether a process is listening on the socket.
    pub fn is_listening(&self) -> bool {
        control::connect(&self.socket).is_ok()
    }

    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// [`ControlError`].
    pub fn request(
        &self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<ControlResponse, ControlError> {
        self.request_with_reason(method, path, body, None)
    }

    /// Sends a request with an optional `X-Reason` header.
    ///
    /// # Errors
    /// [`ControlError`].
    pub fn request_with_reason(
        &self,
        method: &str,
        path: &str,
        body: &[u8],
        reason: Option<&str>,
    ) -> Result<ControlResponse, ControlError> {
        let stream = self.connect()?;
        if let Some(deadline) = self.deadline {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ControlError::Timeout);
            }
            let set = stream
                .set_read_timeout(Some(remaining))
                .and_then(|()| stream.set_write_timeout(Some(remaining)));
            set.map_err(ControlError::Unreachable)?;
        }
        let mut head = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n",
            body.len()
        );
        if let Some(reason) = reason {
            // Replace control characters, to prevent header injection.
            let reason = reason.replace(|c: char| c.is_control() || !c.is_ascii(), "?");
            head += &format!("X-Reason: {reason}\r\n");
        }
        head += "\r\n";
        let mut request = head.into_bytes();
        request.extend_from_slice(body);
        exchange(stream, &request)
    }

    /// Copies the body of a response to `out` as it arrives, for as long as it makes progress.
    ///
    /// # Errors
    /// [`ControlError`]. A write error of `out` ends the copy without an error.
    pub fn copy(&self, path: &str, out: &mut dyn Write) -> Result<(), ControlError> {
        download(self.connect()?, path, DOWNLOAD_STALL_LIMIT, out)
    }

    fn connect(&self) -> Result<UnixStream, ControlError> {
        control::connect(&self.socket).map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => ControlError::Forbidden,
            _ => ControlError::Unreachable(error),
        })
    }
}

/// Returns the description of the node in `data_dir`, if it responds within `limit`.
pub fn node_status(data_dir: &Path, limit: Duration) -> Option<NodeStatus> {
    let client = ControlClient::new(data_dir, Some(limit));
    let response = client.request("GET", "/control/node", b"").ok()?;
    decode(&response.into_body().ok()?).ok()
}

fn is_timeout(error: &io::Error) -> bool {
    use io::ErrorKind::{TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut)
}

fn download(
    mut stream: UnixStream,
    path: &str,
    stall_limit: Duration,
    out: &mut dyn Write,
) -> Result<(), ControlError> {
    let failed = |error: io::Error| match is_timeout(&error) {
        true => ControlError::Timeout,
        false => ControlError::Unreachable(error),
    };
    stream.set_read_timeout(Some(stall_limit)).map_err(failed)?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).map_err(failed)?;
    let mut response = BufReader::new(stream);
    let mut line = String::new();
    let head = response.read_line(&mut line).map_err(failed)?;
    if head == 0 || line.split(' ').nth(1) != Some("200") {
        return Err(ControlError::Malformed);
    }
    while line.trim_end() != "" {
        line.clear();
        response.read_line(&mut line).map_err(failed)?;
        if line.to_lowercase().starts_with("content-type: text/plain") {
            // This is the live log, which is silent for as long as nothing happens.
            response.get_ref().set_read_timeout(None).map_err(failed)?;
        }
    }
    loop {
        let chunk = response.fill_buf().map_err(failed)?;
        let length = chunk.len();
        if length == 0 || out.write_all(chunk).and_then(|()| out.flush()).is_err() {
            return Ok(());
        }
        response.consume(length);
    }
}

fn exchange(mut stream: UnixStream, request: &[u8]) -> Result<ControlResponse, ControlError> {
    let written = stream.write_all(request);
    if written.as_ref().is_err_and(is_timeout) {
        return Err(ControlError::Timeout);
    }
    // A node may respond and close the socket before it has read the whole request. That response is still valid.
    let mut response = Vec::new();
    let read = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response);
    match (written.and(read), parse_response(&response)) {
        (Err(error), _) if is_timeout(&error) => Err(ControlError::Timeout),
        (_, Some(reply)) => Ok(reply),
        (Ok(_), None) => Err(ControlError::Malformed),
        (Err(error), None) => Err(ControlError::Unreachable(error)),
    }
}

fn parse_response(response: &[u8]) -> Option<ControlResponse> {
    let end = response
        .windows(4)
        .position(|window| window == b"\r\n\r\n")?;
    let head = std::str::from_utf8(response.get(..end)?).ok()?;
    let body = response.get(end + 4..)?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    let value = match body.is_empty() {
        true => Value::Null,
        false => serde_json::from_slice(body).ok()?,
    };
    let warnings = head.lines().filter_map(|line| {
        line.strip_prefix(leveret::http::api::WARNING_HEADER)?
            .strip_prefix(": ")
    });
    let warnings = warnings
        .map(|text| {
            percent_encoding::percent_decode_str(text)
                .decode_utf8_lossy()
                .into_owned()
        })
        .collect();
    let unreachable_nodes = head
        .lines()
        .find_map(|line| line.strip_prefix("x-leveret-silent-nodes: "))
        .map(str::to_owned);
    Some(ControlResponse {
        status,
        value,
        warnings,
        unreachable_nodes,
    })
}

/// Reads a response body that has a fixed shape.
///
/// # Errors
/// The body has another shape.
pub fn decode<T: DeserializeOwned>(body: &Value) -> Result<T, String> {
    T::deserialize(body).map_err(|error| format!("the node's response is malformed: {error}"))
}

/// Builds a path under `/api` from these segments, escaping each.
pub fn api_path(segments: &[&str]) -> String {
    let mut path = "/api".to_owned();
    for segment in segments {
        path.push('/');
        path.push_str(&percent_encode(segment));
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_are_escaped() {
        assert_eq!(
            api_path(&["queues", "/", "a b/ü"]),
            "/api/queues/%2F/a%20b%2F%C3%BC"
        );
    }

    #[test]
    fn response_sent_before_the_request_is_written_is_accepted() {
        let (client, mut node) = UnixStream::pair().unwrap();
        node.write_all(b"HTTP/1.0 200 OK\r\n\r\n{}").unwrap();
        drop(node);
        assert_eq!(exchange(client, b"POST / HTTP/1.0").unwrap().status, 200);
        let (client, node) = UnixStream::pair().unwrap();
        drop(node);
        assert!(matches!(
            exchange(client, b"GET /"),
            Err(ControlError::Unreachable(_))
        ));
    }

    #[test]
    fn a_download_that_stalls_fails() {
        let (client, mut node) = UnixStream::pair().unwrap();
        node.write_all(b"HTTP/1.0 200 OK\r\n\r\npart").unwrap();
        let mut out = Vec::new();
        let result = download(client, "/", Duration::from_millis(10), &mut out);
        assert!(matches!(result, Err(ControlError::Timeout)));
        assert_eq!(out, b"part");
    }

    #[test]
    fn parses_unreachable_nodes() {
        let partial = parse_response(b"HTTP/1.0 200 OK\r\nx-leveret-silent-nodes: a, b\r\n\r\n");
        assert_eq!(partial.unwrap().unreachable_nodes.as_deref(), Some("a, b"));
        let complete = parse_response(b"HTTP/1.0 200 OK\r\n\r\n");
        assert_eq!(complete.unwrap().unreachable_nodes, None);
    }

    #[test]
    fn parses_status_and_body() {
        let reply = parse_response(b"HTTP/1.0 200 OK\r\na: b\r\n\r\n{\"x\":1}").unwrap();
        assert_eq!((reply.status, &reply.value["x"]), (200, &Value::from(1)));
        assert_eq!(
            parse_response(b"HTTP/1.0 204 No Content\r\n\r\n")
                .unwrap()
                .status,
            204
        );
        assert_eq!(parse_response(b"HTTP/1.0 200 OK\r\n\r\n{"), None);
        assert_eq!(parse_response(b"nothing"), None);
    }
}
