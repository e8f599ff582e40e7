//! Exports spans to an OpenTelemetry collector, using OTLP over HTTP with JSON.
//!
//! A span is submitted when it ends. One task posts up to [`BATCH_SIZE`] spans at a time, after waiting up to [`BATCH_DELAY`]. After a
//! temporary failure, it posts the same batch again, for up to [`RETRY_LIMIT`].
//!
//! Memory holds one batch and at most [`PENDING_MAX`] waiting spans. Further spans are dropped and counted, as are the spans that the
//! collector rejects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::Response;
use http::header::RETRY_AFTER;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;

use leveret_base::{Clock, SystemClock, Timestamp};
use leveret_net::http_client::HttpClient;
use leveret_runtime::{Backoff, Supervisor};

use super::collector::{CollectorEndpoint, connect};
use super::spans::{Span, attribute};

/// Maximum number of spans waiting to be exported.
const PENDING_MAX: usize = 8192;
/// Maximum number of spans in one request.
const BATCH_SIZE: usize = 1024;
const BATCH_DELAY: Duration = Duration::from_secs(1);
const POST_TIMEOUT: Duration = Duration::from_secs(5);
/// The statuses after which OTLP allows a request to be repeated.
const RETRYABLE_STATUSES: [u16; 4] = [429, 502, 503, 504];
/// The pause before the first retry. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The time after its first attempt at which a batch is dropped. It also limits `Retry-After`.
const RETRY_LIMIT: Duration = Duration::from_secs(300);
/// The maximum number of characters of a collector's error message in the log.
const MESSAGE_CHARS_MAX: usize = 200;
/// The minimum time between two log lines about rejected spans.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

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

    /// Removes the next batch, and returns its request body and its number of spans.
    fn take_batch(&self) -> Option<(Bytes, u64)> {
        let mut waiting = self.waiting.lock();
        let count = waiting.len().min(BATCH_SIZE);
        let batch: Vec<Span> = waiting.drain(..count).collect();
        drop(waiting);
        (count > 0).then(|| (self.body(&batch).into(), count as u64))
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
}

/// The result of one request.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The collector accepted the request, except for `rejected` spans.
    Accepted { rejected: u64, message: String },
    /// The request may be repeated, but not sooner than `after`.
    Retry { error: String, after: Duration },
    /// The request must not be repeated.
    Refused { error: String },
}

impl Outcome {
    fn from_response(response: &Response<Bytes>, now: Timestamp) -> Self {
        let status = response.status();
        if status.is_success() {
            let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
            let partial = &body["partialSuccess"];
            // Protobuf's JSON mapping allows a 64-bit integer as a string or as a number.
            let rejected = &partial["rejectedSpans"];
            let rejected = rejected
                .as_u64()
                .or_else(|| rejected.as_str()?.parse().ok());
            let message = partial["errorMessage"].as_str().unwrap_or_default();
            return Self::Accepted {
                rejected: rejected.unwrap_or(0),
                message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
            };
        }
        // The body is left out, because a server may repeat the request's credentials in it.
        let error = format!("HTTP status {status}");
        if !RETRYABLE_STATUSES.contains(&status.as_u16()) {
            return Self::Refused { error };
        }
        let after = retry_after(response, now).unwrap_or_default();
        Self::Retry {
            error,
            after: after.min(RETRY_LIMIT),
        }
    }
}

/// Reads `Retry-After`, which is a number of seconds or a date.
fn retry_after(response: &Response<Bytes>, now: Timestamp) -> Option<Duration> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    let now = UNIX_EPOCH + Duration::from_millis(now.0);
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(text)
            .ok()?
            .duration_since(now)
            .ok(),
    }
}

/// Posts pending spans until the node stops.
pub async fn export(spans: Arc<SpanExporter>, supervisor: Supervisor) {
    // The connections have their own supervisor, because the last batch is posted after the node has begun to stop.
    let connections = Supervisor::default();
    let (files, tls) = (spans.endpoint.tls.clone(), Arc::default());
    let client = HttpClient::new(&connections, POST_TIMEOUT, move |to| {
        connect(to, files.clone(), Arc::clone(&tls))
    });
    ExportTask::new(spans, client, supervisor).run().await;
    connections.stop(POST_TIMEOUT).await;
}

struct ExportTask {
    spans: Arc<SpanExporter>,
    client: HttpClient,
    supervisor: Supervisor,
    retry_limit: Duration,
    /// The last failure that was logged, while the collector fails. Only a change is logged.
    failure: Option<String>,
    rejection_logged_at: Option<Instant>,
}

/// The node began to stop while the collector was unavailable.
struct Stopped;

impl ExportTask {
    fn new(spans: Arc<SpanExporter>, client: HttpClient, supervisor: Supervisor) -> Self {
        Self {
            spans,
            client,
            supervisor,
            retry_limit: RETRY_LIMIT,
            failure: None,
            rejection_logged_at: None,
        }
    }

    async fn run(mut self) {
        loop {
            tokio::select! {
                biased;
                () = self.spans.wake.notified() => {}
                () = self.supervisor.stopping() => return,
            }
            // Wait until the delay ends or a batch is full.
            tokio::select! {
                () = tokio::time::sleep(BATCH_DELAY) => {}
                () = self.spans.wake.notified() => {}
                () = self.supervisor.stopping() => {}
            }
            while let Some((body, count)) = self.spans.take_batch() {
                let Ok(accepted) = self.deliver(body, count).await else {
                    return;
                };
                self.spans.sent.fetch_add(accepted, Relaxed);
                self.spans.dropped.fetch_add(count - accepted, Relaxed);
            }
        }
    }

    /// Posts a batch of `count` spans, with retries. Returns how many of them the collector accepted.
    async fn deliver(&mut self, body: Bytes, count: u64) -> Result<u64, Stopped> {
        let (deadline, mut backoff) = (
            Instant::now() + self.retry_limit,
            Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
        );
        while Instant::now() < deadline {
            let after = match self.post(body.clone()).await {
                Outcome::Accepted { rejected, message } => {
                    self.log_success(rejected, &message);
                    return Ok(count.saturating_sub(rejected));
                }
                Outcome::Refused { error } => {
                    self.log_failure(error, "dropping spans");
                    return Ok(0);
                }
                Outcome::Retry { error, after } => {
                    self.log_failure(error, "delaying spans");
                    after
                }
            };
            // The random part keeps the nodes of a cluster from retrying together.
            let pause = backoff.next_pause();
            let pause = after.max(pause) + pause.mul_f64(rand::random_range(0.0..0.5));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.supervisor.stopping() => return Err(Stopped),
            }
        }
        let (endpoint, seconds) = (self.spans.endpoint.url(), self.retry_limit.as_secs());
        tracing::warn!(
            endpoint,
            spans = count,
            "dropping spans: the OpenTelemetry collector did not accept them within {seconds} s"
        );
        Ok(0)
    }

    async fn post(&self, body: Bytes) -> Outcome {
        let endpoint = &self.spans.endpoint;
        let (url, headers) = (endpoint.url(), endpoint.request_headers());
        match self.client.post_for_response(url, headers, body).await {
            Ok(response) => Outcome::from_response(&response, SystemClock.now()),
            Err(error) => Outcome::Retry {
                error: error.to_string(),
                after: Duration::ZERO,
            },
        }
    }

    fn log_failure(&mut self, error: String, consequence: &str) {
        if self.failure.as_ref() != Some(&error) {
            let endpoint = self.spans.endpoint.url();
            tracing::warn!(endpoint, %error, "{consequence}: the OpenTelemetry collector does not accept them");
            self.failure = Some(error);
        }
    }

    fn log_success(&mut self, rejected: u64, reason: &str) {
        let endpoint = self.spans.endpoint.url();
        if self.failure.take().is_some() {
            tracing::info!(endpoint, "the OpenTelemetry collector accepts spans again");
        }
        let last = self.rejection_logged_at;
        if rejected > 0 && last.is_none_or(|at| at.elapsed() >= REJECTION_LOG_INTERVAL) {
            self.rejection_logged_at = Some(Instant::now());
            tracing::warn!(
                endpoint,
                rejected,
                ?reason,
                "the OpenTelemetry collector rejected some spans"
            );
        }
    }
}

#[cfg(test)]
mod test {
    use std::io;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::net::TcpListener;

    use super::*;
    use crate::{SpanKind, Uid};

    const LIMIT: Duration = Duration::from_secs(60);

    fn span() -> Span {
        let uid = Uid::parse(b"m1").unwrap();
        let kind = SpanKind::Producer;
        Span::begin(kind, &uid, None, Timestamp(5), "q".into(), Vec::new()).unwrap()
    }

    fn exporter(url: &str) -> Arc<SpanExporter> {
        let endpoint = CollectorEndpoint::parse(url).unwrap();
        Arc::new(SpanExporter::new(endpoint, "n".into()))
    }

    #[tokio::test]
    async fn a_pending_batch_is_posted_when_the_node_stops() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let spans = exporter(&format!("http://{}/otlp", listener.local_addr().unwrap()));
        spans.submit(span());
        let supervisor = Supervisor::default();
        supervisor.stop(LIMIT).await;
        let collector = async {
            let (mut socket, mut request) = (listener.accept().await.unwrap().0, Vec::new());
            while !request.ends_with(b"]}]}]}") {
                assert!(socket.read_buf(&mut request).await.unwrap() > 0);
            }
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
            socket.write_all(response).await.unwrap();
            String::from_utf8(request).unwrap()
        };
        let both = async { tokio::join!(collector, export(Arc::clone(&spans), supervisor)) };
        let (request, ()) = tokio::time::timeout(LIMIT, both).await.unwrap();
        assert!(request.starts_with("POST /otlp/v1/traces "), "{request}");
        assert!(request.contains("content-type: application/json"));
        assert_eq!(spans.stats(), [1, 0]);
    }

    #[tokio::test]
    async fn unreachable_collector_costs_bounded_memory_and_time() {
        let (spans, supervisor) = (exporter("http://localhost"), Supervisor::default());
        (0..PENDING_MAX + 5).for_each(|_| spans.submit(span()));
        assert_eq!(spans.stats(), [0, 5]);
        let client = HttpClient::new(&supervisor, POST_TIMEOUT, |_| async {
            Err::<DuplexStream, _>(io::Error::other("unreachable"))
        });
        let mut task = ExportTask::new(spans, client, supervisor);
        task.retry_limit = BACKOFF_MIN;
        let delivered = tokio::time::timeout(LIMIT, task.deliver(Bytes::new(), 1)).await;
        assert!(matches!(delivered, Ok(Ok(0))));
    }

    fn outcome(status: u16, retry_after: &str, body: &'static str) -> Outcome {
        let response = Response::builder().status(status);
        let response = response.header(RETRY_AFTER, retry_after);
        Outcome::from_response(&response.body(body.into()).unwrap(), Timestamp(0))
    }

    #[test]
    fn only_temporary_failures_are_retried_and_not_before_retry_after() {
        for (status, header, seconds) in [
            (429, "7", 7),
            (502, "soon", 0),
            (503, "Thu, 01 Jan 1970 00:01:00 GMT", 60),
            (504, "18446744073709551615", RETRY_LIMIT.as_secs()),
        ] {
            let Outcome::Retry { after, .. } = outcome(status, header, "") else {
                panic!("{status} is not retried");
            };
            assert_eq!(after.as_secs(), seconds, "{status}");
        }
        for status in [301, 400, 401, 404, 413, 500] {
            assert!(matches!(outcome(status, "1", ""), Outcome::Refused { .. }));
        }
    }

    #[test]
    fn partial_success_is_read_in_both_number_formats() {
        for (body, rejected) in [
            (r#"{"partialSuccess": {"rejectedSpans": "2"}}"#, 2),
            (r#"{"partialSuccess": {"rejectedSpans": 3}}"#, 3),
            (r#"{"partialSuccess": {"rejectedSpans": -1}}"#, 0),
            (r#"{"partialSuccess": {}}"#, 0),
            ("[]", 0),
            ("", 0),
        ] {
            let message = String::new();
            let expected = Outcome::Accepted { rejected, message };
            assert_eq!(outcome(200, "", body), expected, "{body}");
        }
    }
}
