//! Export of spans to an OpenTelemetry collector.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use compat_tests::{Broker, Certificates, binary, eventually, skip_on_external_broker};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::common::{RESPONSE_TIMEOUT, web};

/// A request that the collector received.
struct Request {
    at: Instant,
    /// The request line and the headers.
    head: String,
    spans: Vec<Value>,
}

/// A collector on localhost. Each of its responses is a status line with optional headers, and a body.
struct Collector {
    port: u16,
    requests: mpsc::Receiver<Request>,
}

impl Collector {
    /// Starts a collector that sends `responses` in order, and then accepts everything.
    fn start(responses: Vec<(&'static str, &'static str)>, tls: Option<Arc<ServerConfig>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, requests) = mpsc::channel();
        let mut responses = responses.into_iter();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let response = responses.next().unwrap_or(("200 OK", "{}"));
                let request = match tls.clone().map(ServerConnection::new) {
                    Some(session) => serve(StreamOwned::new(session.unwrap(), stream), response),
                    None => serve(stream, response),
                };
                if request.is_ok_and(|request| sender.send(request).is_err()) {
                    return;
                }
            }
        });
        Self { port, requests }
    }

    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    fn next(&self) -> Request {
        self.requests.recv_timeout(RESPONSE_TIMEOUT).unwrap()
    }
}

fn serve(stream: impl Read + Write, (status, response): (&str, &str)) -> io::Result<Request> {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while stream.read_line(&mut head)? > 2 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body)?;
    let body: Value = serde_json::from_slice(&body)?;
    let spans = body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array();
    let (at, spans, length) = (Instant::now(), spans.unwrap().clone(), response.len());
    let text = format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{response}"
    );
    stream.get_mut().write_all(text.as_bytes())?;
    Ok(Request { at, head, spans })
}

/// Returns a TLS configuration that requires a client certificate.
fn mutual_tls(files: &Certificates) -> Arc<ServerConfig> {
    let certificate = |name| CertificateDer::from_pem_file(files.path(name)).unwrap();
    let provider = web::tls_provider();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.pem")).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let key = PrivateKeyDer::from_pem_file(files.path("server.key")).unwrap();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![certificate("server.pem")], key);
    Arc::new(config.unwrap())
}

/// Calls the management API, and returns the body of its successful response.
pub fn api(broker: &Broker, method: &str, path: &str, body: &Value) -> Value {
    let port = broker.management_url().rsplit(':').next().unwrap().parse();
    let (stream, path) = (web::connect_tcp(port.unwrap()), format!("/api/{path}"));
    let (status, body) = web::send(
        stream,
        method,
        &path,
        Some("guest:guest"),
        &body.to_string(),
    );
    assert!(status < 300, "{path}: {status} {body}");
    serde_json::from_str(&body).unwrap_or_default()
}

/// Publishes a message to a traced queue.
fn publish(broker: &Broker, headers: &Value) {
    let queue = json!({"durable": true, "arguments": {"x-trace": true}});
    api(broker, "PUT", "queues/%2F/traced", &queue);
    let message = json!({"routing_key": "traced", "payload": "m", "payload_encoding": "string", "properties": {"headers": headers}});
    api(
        broker,
        "POST",
        "exchanges/%2F/amq.default/publish",
        &message,
    );
}

fn wait_for_counts(broker: &Broker, sent: u64, dropped: u64) {
    let lines = [
        format!("\nleveret_spans_sent_total {sent}\n"),
        format!("\nleveret_spans_dropped_total {dropped}\n"),
    ];
    eventually(RESPONSE_TIMEOUT, || {
        let metrics = broker.metrics();
        lines
            .iter()
            .all(|line| metrics.contains(line))
            .then_some(())
    });
}

fn wait_for_log(broker: &Broker, text: &str) {
    eventually(RESPONSE_TIMEOUT, || {
        broker.log().contains(text).then_some(())
    });
}

#[test]
fn temporary_failures_are_retried_and_rejected_spans_are_counted() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let partial = r#"{"partialSuccess": {"rejectedSpans": "1", "errorMessage": "too old"}}"#;
    let responses = vec![
        ("200 OK", partial),
        ("400 Bad Request", ""),
        ("429 Too Many Requests\r\nRetry-After: 2", ""),
        ("502 Bad Gateway", ""),
    ];
    let collector = Collector::start(responses, None);
    let broker = Broker::start_with(&[("leveret.otlp.endpoint", &collector.url("http"))]);
    for dropped in [1, 2] {
        publish(&broker, &json!({}));
        collector.next();
        wait_for_counts(&broker, 0, dropped);
    }
    wait_for_log(&broker, "too old");
    publish(&broker, &json!({}));
    let [first, second, third] = [(); 3].map(|()| collector.next());
    assert!(second.at - first.at >= Duration::from_secs(2));
    assert_eq!([&second.spans, &third.spans], [&first.spans; 2]);
    wait_for_counts(&broker, 1, 2);
}

#[test]
fn republished_message_gets_a_span_of_its_own_and_invalid_traceparent_is_ignored() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let collector = Collector::start(Vec::new(), None);
    let broker = Broker::start_with(&[("leveret.otlp.endpoint", &collector.url("http"))]);
    // The flags would mean "not sampled", but version 00 allows no further field.
    let invalid = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00-more";
    publish(&broker, &json!({"traceparent": invalid}));
    let get = json!({"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"});
    let messages = api(&broker, "POST", "queues/%2F/traced/get", &get);
    for _ in 0..2 {
        publish(&broker, &messages[0]["properties"]["headers"]);
    }
    let spans = std::iter::repeat_with(|| collector.next().spans).flatten();
    let mut spans = spans.filter(|span| span["name"] == "publish traced");
    let [root, a, b] = [(); 3].map(|()| spans.next().unwrap());
    assert!(root["parentSpanId"].is_null(), "{root}");
    assert_ne!(a["spanId"], b["spanId"]);
    for span in [a, b] {
        assert_eq!(span["traceId"], root["traceId"]);
        assert_eq!(span["parentSpanId"], root["spanId"]);
        assert_ne!(span["spanId"], root["spanId"]);
    }
}

#[test]
fn spans_go_over_mutual_tls_with_headers_that_are_never_shown() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let files = Certificates::new();
    files.client("exporter");
    let path = |name| files.path(name).display().to_string();
    let responses = vec![("401 Unauthorized", "Bearer s3cret-1 is unknown")];
    let collector = Collector::start(responses, Some(mutual_tls(&files)));
    let key = path("exporter.key");
    let environment = [
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=s3cret%2D2"),
        ("OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", &key),
    ];
    let settings = [
        ("leveret.otlp.endpoint", &*collector.url("https")),
        ("leveret.otlp.headers.Authorization", "Bearer s3cret-1"),
        ("leveret.otlp.ssl.cacertfile", &path("ca.pem")),
        ("leveret.otlp.ssl.certfile", &path("exporter.pem")),
        ("log.console.level", "debug"),
    ];
    let broker = Broker::start_with_env(&environment, &settings);
    for sent in [0, 1] {
        publish(&broker, &json!({}));
        let head = collector.next().head;
        assert!(
            head.contains("authorization: Bearer s3cret-1\r\n"),
            "{head}"
        );
        assert!(head.contains("x-tenant: s3cret-2\r\n"), "{head}");
        wait_for_counts(&broker, sent, 1);
    }
    wait_for_log(&broker, "401 Unauthorized");
    let mut show = Command::new(binary());
    show.envs(environment).args(["config", "show"]);
    show.arg("--config")
        .arg(broker.data_dir().join("test.conf"));
    show.arg("--data-dir").arg(broker.data_dir().join("data"));
    let shown = String::from_utf8(show.output().unwrap().stdout).unwrap();
    for name in ["headers.Authorization", "OTEL_EXPORTER_OTLP_HEADERS"] {
        assert!(shown.contains(name), "{shown}");
    }
    assert!(!(shown + &broker.log()).contains("s3cret"));
}

#[test]
fn untrusted_collector_gets_nothing_and_unusable_files_stop_the_start() {
    if skip_on_external_broker("configuring the broker") {
        return;
    }
    let files = Certificates::new();
    let collector = Collector::start(Vec::new(), Some(mutual_tls(&files)));
    let url = collector.url("https");
    let broker = Broker::start_with_env(&[("OTEL_EXPORTER_OTLP_ENDPOINT", &url)], &[]);
    publish(&broker, &json!({}));
    wait_for_log(&broker, "it is from a CA that is not trusted");
    assert!(collector.requests.try_recv().is_err());

    let missing = files.path("missing.pem").display().to_string();
    let settings = [
        ("leveret.otlp.endpoint", &*url),
        ("leveret.otlp.ssl.cacertfile", &missing),
    ];
    let started = Broker::try_start_in_dir(tempfile::tempdir().unwrap(), &settings);
    let error = started.err().unwrap().stderr;
    assert!(
        error.contains("leveret.otlp.ssl") && error.contains(&missing),
        "{error}"
    );
}
