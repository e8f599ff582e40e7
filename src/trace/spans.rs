//! Exports traced messages as OpenTelemetry spans, using OTLP over HTTP with JSON.
//!
//! A span is submitted when it ends. One task posts up to [`BATCH_SIZE`] spans at a time, after waiting up to [`BATCH_DELAY`]. A message
//! with a `traceparent` continues its publisher's trace. Other messages get a trace ID derived from their UID, so that every node computes
//! the same one.
//!
//! At most [`PENDING_MAX`] spans wait. Further spans, and batches that the collector does not accept within [`POST_TIMEOUT`], are dropped
//! and counted. TLS is not supported: use a local agent to reach a remote collector.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use leveret_base::Millis;
use leveret_net::http_client::HttpClient;
use leveret_runtime::Supervisor;

use super::Uid;

/// Maximum number of spans waiting to be exported.
const PENDING_MAX: usize = 8192;
/// Maximum number of spans in one request.
const BATCH_SIZE: usize = 1024;
const BATCH_DELAY: Duration = Duration::from_secs(1);
const POST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after the collector fails to accept a batch.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The standard port of OTLP over HTTP.
const DEFAULT_PORT: u16 = 4318;

/// The operation that a span covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// A publish.
    Producer = 4,
    /// A delivery, until it is settled.
    Consumer = 5,
}

/// One span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    kind: SpanKind,
    trace: [u8; 16],
    id: [u8; 8],
    parent: Option<[u8; 8]>,
    /// The queue or exchange.
    destination: String,
    started: Millis,
    ended: Millis,
    attributes: Vec<(&'static str, String)>,
    failed: Option<&'static str>,
}

fn id<const N: usize>(text: &str) -> Option<[u8; N]> {
    let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?;
    bytes.try_into().ok().filter(|id| *id != [0; N])
}

/// Parses a `traceparent` into its trace ID, span ID and sampled flag.
fn parse_traceparent(text: &str) -> Option<([u8; 16], [u8; 8], bool)> {
    let mut parts = text.split('-');
    let version: [&str; 4] = [parts.next()?, parts.next()?, parts.next()?, parts.next()?];
    let [version, trace, span, flags] = version;
    let flags = u8::from_str_radix(flags, 16).ok()?;
    let known = version.len() == 2 && version != "ff";
    Some((id(trace)?, id(span)?, flags & 1 == 1)).filter(|_| known)
}

impl Span {
    /// Starts a span at `now`. Returns `None` if the publisher's `traceparent` is not sampled.
    #[must_use]
    pub fn begin(
        kind: SpanKind,
        uid: &Uid,
        traceparent: Option<&str>,
        now: Millis,
        destination: String,
        attributes: Vec<(&'static str, String)>,
    ) -> Option<Self> {
        let own: [u8; 32] = Sha256::digest(uid.as_bytes()).into();
        let (mut trace, mut first) = ([0; 16], [0; 8]);
        trace.copy_from_slice(&own[..16]);
        first.copy_from_slice(&own[16..24]);
        let (trace, parent, id) = match traceparent.and_then(parse_traceparent) {
            Some((_, _, false)) => return None,
            Some((trace, parent, true)) => (trace, Some(parent), rand::random()),
            None if kind == SpanKind::Producer => (trace, None, first),
            None => (trace, Some(first), rand::random()),
        };
        Some(Self {
            kind,
            trace,
            id,
            parent,
            destination,
            started: now,
            ended: now,
            attributes,
            failed: None,
        })
    }

    /// Ends the span, with an error message if it failed.
    #[must_use]
    pub fn end(mut self, now: Millis, failed: Option<&'static str>) -> Self {
        (self.ended, self.failed) = (now.max(self.started), failed);
        self
    }

    fn to_json(&self) -> Value {
        let operation = match self.kind {
            SpanKind::Producer => "publish",
            SpanKind::Consumer => "process",
        };
        let own = [
            ("messaging.system", "rabbitmq"),
            ("messaging.operation.name", operation),
            ("messaging.destination.name", self.destination.as_str()),
        ];
        let more = self
            .attributes
            .iter()
            .map(|(key, text)| (*key, text.as_str()));
        let attributes = own
            .into_iter()
            .chain(more)
            .map(|(key, text)| attribute(key, text));
        let nanos = |time: Millis| (u128::from(time.0) * 1_000_000).to_string();
        let mut span = json!({
            "traceId": HEXLOWER.encode(&self.trace),
            "spanId": HEXLOWER.encode(&self.id),
            "name": format!("{operation} {}", self.destination),
            "kind": self.kind as u8,
            "startTimeUnixNano": nanos(self.started),
            "endTimeUnixNano": nanos(self.ended),
            "attributes": attributes.collect::<Vec<_>>(),
        });
        if let Some(parent) = &self.parent {
            span["parentSpanId"] = HEXLOWER.encode(parent).into();
        }
        if let Some(reason) = self.failed {
            span["status"] = json!({"code": 2, "message": reason});
        }
        span
    }
}

fn attribute(key: &str, text: &str) -> Value {
    json!({"key": key, "value": {"stringValue": text}})
}

/// A text is not the address of a collector. The message describes the expected format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an address such as http://collector:4318")]
pub struct InvalidEndpoint;

/// The address of an OpenTelemetry collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorEndpoint {
    host: String,
    path: String,
}

impl CollectorEndpoint {
    /// Parses a URL such as `http://collector:4318`, which may have a path.
    ///
    /// # Errors
    /// The text is not such a URL.
    pub fn parse(text: &str) -> Result<Self, InvalidEndpoint> {
        let rest = text.strip_prefix("http://").ok_or(InvalidEndpoint)?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let plain = |c: char| c.is_ascii_graphic() && !"@?#".contains(c);
        if host.is_empty() || !host.chars().all(plain) || !path.chars().all(plain) {
            return Err(InvalidEndpoint);
        }
        let port = host
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'));
        let host = match port {
            Some((name, port)) if !name.is_empty() && port.parse::<u16>().is_ok() => {
                host.to_owned()
            }
            Some(_) => return Err(InvalidEndpoint),
            None => format!("{host}:{DEFAULT_PORT}"),
        };
        let path = path.trim_end_matches('/');
        let path = match path {
            "" => "/v1/traces".to_owned(),
            path => format!("/{path}/v1/traces"),
        };
        Ok(Self { host, path })
    }
}

/// The spans waiting to be exported to a collector.
#[derive(Debug)]
pub struct SpanExporter {
    endpoint: CollectorEndpoint,
    /// The node's name.
    node: String,
    waiting: Mutex<Vec<Span>>,
    wake: Notify,
    sent: AtomicU64,
    dropped: AtomicU64,
}

impl SpanExporter {
    /// Creates an exporter for the collector at `endpoint`.
    #[must_use]
    pub fn new(endpoint: CollectorEndpoint, node: String) -> Self {
        Self {
            endpoint,
            node,
            waiting: Mutex::default(),
            wake: Notify::new(),
            sent: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    /// Queues a finished span for export. Never waits for the collector.
    pub fn submit(&self, span: Span) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= PENDING_MAX {
            drop(waiting);
            self.dropped.fetch_add(1, Relaxed);
            return;
        }
        waiting.push(span);
        let count = waiting.len();
        drop(waiting);
        if count == 1 || count == BATCH_SIZE {
            self.wake.notify_one();
        }
    }

    /// Returns the number of spans that the collector accepted, and the number dropped.
    #[must_use]
    pub fn stats(&self) -> [u64; 2] {
        [&self.sent, &self.dropped].map(|counter| counter.load(Relaxed))
    }

    fn take_batch(&self) -> Vec<Span> {
        let mut waiting = self.waiting.lock();
        let count = waiting.len().min(BATCH_SIZE);
        waiting.drain(..count).collect()
    }

    fn body(&self, spans: &[Span]) -> String {
        let resource = [
            attribute("service.name", "leveret"),
            attribute("service.instance.id", &self.node),
            attribute("service.version", env!("CARGO_PKG_VERSION")),
        ];
        let spans: Vec<Value> = spans.iter().map(Span::to_json).collect();
        let scope = json!({"scope": {"name": "leveret"}, "spans": spans});
        let resource = json!({"resource": {"attributes": resource}, "scopeSpans": [scope]});
        json!({"resourceSpans": [resource]}).to_string()
    }

    async fn post(&self, client: &HttpClient, body: String) -> Result<(), String> {
        let CollectorEndpoint { host, path } = &self.endpoint;
        let url = format!("http://{host}{path}");
        let headers = vec![(CONTENT_TYPE, HeaderValue::from_static("application/json"))];
        match client.post(&url, headers, body.into()).await {
            Ok(status) if status.is_success() => Ok(()),
            Ok(status) => Err(format!("HTTP status {status}")),
            Err(error) => Err(error.to_string()),
        }
    }
}

async fn connect(to: Uri) -> io::Result<TcpStream> {
    let stream =
        TcpStream::connect(to.authority().map_or("", |authority| authority.as_str())).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Posts pending spans until the node stops.
pub async fn export(spans: Arc<SpanExporter>, supervisor: Supervisor) {
    // The connections have their own supervisor, because the last batch is posted after the node has begun to stop.
    let connections = Supervisor::default();
    let client = HttpClient::new(&connections, POST_TIMEOUT, connect);
    post_batches(&spans, &client, &supervisor).await;
    connections.stop(POST_TIMEOUT).await;
}

async fn post_batches(spans: &SpanExporter, client: &HttpClient, supervisor: &Supervisor) {
    let mut failing = false;
    loop {
        tokio::select! {
            () = spans.wake.notified() => {}
            () = supervisor.stopping() => return,
        }
        // Wait until the delay ends or a batch is full.
        tokio::select! {
            () = tokio::time::sleep(BATCH_DELAY) => {}
            () = spans.wake.notified() => {}
            () = supervisor.stopping() => {}
        }
        loop {
            let batch = spans.take_batch();
            if batch.is_empty() {
                break;
            }
            let body = spans.body(&batch);
            let count = batch.len() as u64;
            drop(batch);
            let posted = spans.post(client, body).await;
            let endpoint = &spans.endpoint.host;
            match posted {
                Ok(()) => {
                    spans.sent.fetch_add(count, Relaxed);
                    if std::mem::take(&mut failing) {
                        tracing::info!(endpoint, "the OpenTelemetry collector accepts spans again");
                    }
                }
                Err(error) => {
                    spans.dropped.fetch_add(count, Relaxed);
                    if !std::mem::replace(&mut failing, true) {
                        tracing::warn!(endpoint, %error, "dropping spans: the OpenTelemetry collector does not accept them");
                    }
                    tokio::select! {
                        () = tokio::time::sleep(RETRY_DELAY) => {}
                        () = supervisor.stopping() => return,
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod test {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Reads one request, responds to it, and returns it.
    async fn serve_request(socket: &mut TcpStream) -> String {
        let mut request = Vec::new();
        while !request.ends_with(b"]}]}]}") {
            assert!(socket.read_buf(&mut request).await.unwrap() > 0);
        }
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
        socket.write_all(response).await.unwrap();
        String::from_utf8(request).unwrap()
    }

    #[tokio::test]
    async fn a_pending_batch_is_posted_when_the_node_stops() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/otlp", listener.local_addr().unwrap());
        let spans = Arc::new(SpanExporter::new(
            CollectorEndpoint::parse(&url).unwrap(),
            "n".into(),
        ));
        let uid = Uid::parse(b"m1").unwrap();
        spans.submit(
            Span::begin(
                SpanKind::Producer,
                &uid,
                None,
                Millis(5),
                "q".into(),
                Vec::new(),
            )
            .unwrap(),
        );
        let (supervisor, limit) = (Supervisor::default(), Duration::from_secs(60));
        let mut exporter = Box::pin(export(Arc::clone(&spans), supervisor.clone()));
        // The first poll takes the exporter into the delay before its batch.
        std::future::poll_fn(|cx| std::task::Poll::Ready(exporter.as_mut().poll(cx).is_pending()))
            .await;
        supervisor.stop(limit).await;
        let collector = async { serve_request(&mut listener.accept().await.unwrap().0).await };
        let both = tokio::time::timeout(limit, async { tokio::join!(collector, exporter) });
        let (request, ()) = both.await.unwrap();
        assert!(
            request.starts_with("POST /otlp/v1/traces HTTP/1.1\r\n"),
            "{request}"
        );
        assert!(
            request.contains("content-type: application/json"),
            "{request}"
        );
        assert_eq!(spans.stats(), [1, 0]);
    }

    #[test]
    fn endpoint_is_parsed_with_otlp_defaults() {
        for (text, host, path) in [
            ("http://collector:4318", "collector:4318", "/v1/traces"),
            ("http://collector", "collector:4318", "/v1/traces"),
            ("http://[::1]:80/otlp/", "[::1]:80", "/otlp/v1/traces"),
            ("http://[::1]", "[::1]:4318", "/v1/traces"),
        ] {
            let read = CollectorEndpoint::parse(text).unwrap();
            assert_eq!((&*read.host, &*read.path), (host, path), "{text}");
        }
        for text in [
            "",
            "collector:4318",
            "https://a",
            "http://",
            "http://a:b",
            "http://a b",
            "http://u@a",
        ] {
            assert!(CollectorEndpoint::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn span_joins_the_publishers_trace_or_one_derived_from_the_uid() {
        let uid = Uid::parse(b"m1").unwrap();
        let begin =
            |kind, parent| Span::begin(kind, &uid, parent, Millis(5), "q".into(), Vec::new());
        let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let published = begin(SpanKind::Producer, Some(traceparent))
            .unwrap()
            .to_json();
        assert_eq!(published["traceId"], "0af7651916cd43dd8448eb211c80319c");
        assert_eq!(published["parentSpanId"], "b7ad6b7169203331");
        let unsampled = traceparent.replace("-01", "-00");
        assert!(begin(SpanKind::Producer, Some(&unsampled)).is_none());
        let published = begin(SpanKind::Producer, Some("nonsense"))
            .unwrap()
            .to_json();
        let got = begin(SpanKind::Consumer, None)
            .unwrap()
            .end(Millis(7), Some("rejected"));
        let got = got.to_json();
        assert_eq!(got["traceId"], published["traceId"]);
        assert_eq!(got["parentSpanId"], published["spanId"]);
        assert_eq!(got["endTimeUnixNano"], "7000000");
        assert_eq!(got["status"]["code"], 2);
    }
}
