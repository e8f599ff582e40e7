//! The HTTP request that opens a WebSocket connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BytesMut};
use sha1::{Digest, Sha1};
use tokio::io::Interest;

use leveret_net::wire::Wire;

use leveret_runtime::BoxedTask;

use crate::{ConnectionHandler, IncomingConnection, WebSocketDecoder};

const REQUEST_BYTES_MAX: usize = 32 * 1024;
const HEADERS_MAX: usize = 100;
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The settings of a WebSocket listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebSocketOptions {
    /// The path of the endpoint.
    pub path: String,
    /// The origins from which a browser may connect. Empty allows all.
    pub origins: Vec<String>,
    /// The value of `Strict-Transport-Security`.
    pub hsts: Option<String>,
    /// The longest silence of a client that has no heartbeats of its own.
    pub idle_timeout: Duration,
}

impl Default for WebSocketOptions {
    fn default() -> Self {
        Self {
            path: "/ws".to_owned(),
            origins: Vec::new(),
            hsts: None,
            idle_timeout: Duration::from_secs(60),
        }
    }
}

/// A request that was accepted.
#[derive(Debug, Default)]
pub struct AcceptedUpgrade {
    /// The decoder, with any bytes that followed the request.
    pub decoder: WebSocketDecoder,
    /// The user name and password of a Basic `Authorization` header.
    pub credentials: Option<(String, String)>,
    /// Whether packets that are valid UTF-8 are sent as text.
    pub prefers_text: bool,
    pub(crate) idle_timeout: Duration,
}

/// Returns the response to a request, or the status and the reason for refusing it.
fn respond(
    request: &httparse::Request<'_, '_>,
    options: &WebSocketOptions,
    (protocols, is_required): (&[&str], bool),
    accepted: &mut AcceptedUpgrade,
) -> Result<String, (&'static str, &'static str)> {
    let values = |name: &'static str| {
        let headers = request
            .headers
            .iter()
            .filter(move |header| header.name.eq_ignore_ascii_case(name));
        headers.filter_map(|header| std::str::from_utf8(header.value).ok())
    };
    let lists = |name, word: &str| {
        values(name)
            .flat_map(|value| value.split(','))
            .any(|one| one.trim().eq_ignore_ascii_case(word))
    };
    if request.path.and_then(|path| path.split('?').next()) != Some(&options.path) {
        return Err((
            "404 Not Found",
            "the path is not that of the WebSocket endpoint",
        ));
    }
    let is_upgrade = request.method == Some("GET")
        && lists("upgrade", "websocket")
        && lists("connection", "upgrade");
    let Some(key) = values("sec-websocket-key")
        .next()
        .filter(|_| is_upgrade && lists("sec-websocket-version", "13"))
    else {
        return Err((
            "426 Upgrade Required",
            "the request is no upgrade to WebSocket version 13",
        ));
    };
    if !options.origins.is_empty()
        && values("origin").any(|origin| !options.origins.iter().any(|allowed| allowed == origin))
    {
        return Err(("403 Forbidden", "the origin is not in allow_origins"));
    }
    let protocol = protocols
        .iter()
        .find(|protocol| lists("sec-websocket-protocol", protocol));
    if is_required && protocol.is_none() {
        return Err((
            "400 Bad Request",
            "the request offers no supported subprotocol",
        ));
    }
    accepted.credentials = values("authorization").find_map(|value| {
        let (_, encoded) = value
            .split_once(' ')
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
        let text = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
        text.split_once(':')
            .map(|(user, password)| (user.to_owned(), password.to_owned()))
    });
    let proof = STANDARD.encode(Sha1::digest(format!("{key}{KEY_SUFFIX}")));
    let protocol = protocol
        .map(|protocol| format!("Sec-WebSocket-Protocol: {protocol}\r\n"))
        .unwrap_or_default();
    let hsts = options
        .hsts
        .as_ref()
        .map(|policy| format!("Strict-Transport-Security: {policy}\r\n"))
        .unwrap_or_default();
    let status = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade";
    Ok(format!(
        "{status}\r\nSec-WebSocket-Accept: {proof}\r\n{protocol}{hsts}\r\n"
    ))
}

async fn write_all(wire: &mut Wire, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() || wire.has_pending_output() {
        wire.ready(Some(Interest::WRITABLE)).await?;
        match wire.flush().and_then(|()| wire.write(bytes)) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns a listener's handler. With `options`, it accepts a WebSocket request within `limit` before it calls `serve`. `protocols` has the
/// subprotocols, best first, and whether the client must offer one.
pub fn websocket_handler(
    options: Option<&WebSocketOptions>,
    protocols: (&'static [&'static str], bool),
    limit: Duration,
    serve: impl Fn(IncomingConnection, Option<AcceptedUpgrade>) -> BoxedTask + Send + Sync + 'static,
) -> ConnectionHandler {
    let Some(options) = options else {
        return Arc::new(move |incoming| serve(incoming, None));
    };
    let shared = Arc::new((options.clone(), serve));
    Arc::new(move |mut incoming| {
        let shared = Arc::clone(&shared);
        // Boxed, so that an open connection does not keep the space of the request.
        let opening: BoxedTask<Option<BoxedTask>> = Box::pin(async move {
            let (stopped, peer) = (
                incoming.accepted.broker().supervisor.stopped(),
                incoming.endpoints.peer,
            );
            let upgraded = tokio::select! {
                upgraded = tokio::time::timeout(limit, upgrade(&mut incoming.wire, &shared.0, protocols)) => upgraded.ok()?,
                () = stopped => return None,
            };
            match upgraded {
                Ok(accepted) => return Some(shared.1(incoming, Some(accepted))),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!(%peer, "refused a WebSocket request: {error}")
                }
                Err(error) => {
                    tracing::debug!(%peer, %error, "client disconnected before the WebSocket handshake")
                }
            }
            None
        });
        Box::pin(async {
            let connection = opening.await;
            if let Some(connection) = connection {
                connection.await;
            }
        })
    })
}

/// Reads the request and answers it.
async fn upgrade(
    wire: &mut Wire,
    options: &WebSocketOptions,
    protocols: (&[&str], bool),
) -> io::Result<AcceptedUpgrade> {
    let (mut input, mut accepted) = (
        BytesMut::new(),
        AcceptedUpgrade {
            idle_timeout: options.idle_timeout,
            ..AcceptedUpgrade::default()
        },
    );
    let response = loop {
        wire.ready(Some(Interest::READABLE)).await?;
        match wire.read(&mut input, 4096) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(&input) {
            Ok(httparse::Status::Complete(length)) => {
                break respond(&request, options, protocols, &mut accepted)
                    .map(|text| (text, length));
            }
            Ok(httparse::Status::Partial) if input.len() < REQUEST_BYTES_MAX => {}
            _ => {
                break Err((
                    "400 Bad Request",
                    "the request is not HTTP, or is too large",
                ));
            }
        }
    };
    match response {
        Ok((text, length)) => {
            write_all(wire, text.as_bytes()).await?;
            input.advance(length);
            accepted.decoder.received = input;
            Ok(accepted)
        }
        Err((status, reason)) => {
            let headers = format!(
                "Connection: close\r\nSec-WebSocket-Version: 13\r\nContent-Length: {}",
                reason.len() + 1
            );
            write_all(
                wire,
                format!(
                    "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\n{headers}\r\n\r\n{reason}\n"
                )
                .as_bytes(),
            )
            .await?;
            Err(io::Error::new(io::ErrorKind::InvalidData, reason))
        }
    }
}
