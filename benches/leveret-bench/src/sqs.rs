//! An Amazon SQS client for the JSON protocol, with keep-alive connections and AWS Signature Version 4.
//!
//! Publishers send batches of ten and wait for the response. Consumers receive ten messages and delete them immediately. Like `wire`, it
//! assumes that responses are well-formed.
//!
//! It uses little CPU, to leave the host to the server. All connections share a few threads, and a publisher's requests differ only at the
//! end, so most of their digest is computed once.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use chrono::{DateTime, Utc};
use data_encoding::HEXLOWER;
use hdrhistogram::Histogram;
use memchr::memmem;
use ring::digest::{Context, Digest, SHA256, digest};
use ring::hmac::{HMAC_SHA256, Key, sign};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

use crate::connection::Error;
use crate::options::Options;
use crate::run::{Consumed, DRAINED_AFTER, Shared, histogram};

const BATCH: u64 = 10;
const READ_BYTES: usize = 32 * 1024;
const REGION: &str = "us-east-1";
const SIGNED_HEADERS: &str = "host;x-amz-date;x-amz-target";
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Length of the timestamp at the end of the last body in a batch.
const STAMP: usize = 20;

/// Runs a future on the runtime that all connections share, and blocks until it completes.
pub fn block_on<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        let threads = std::thread::available_parallelism()?.get().div_ceil(4);
        Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build()
    });
    let runtime = RUNTIME.as_ref().map_err(io::Error::other)?;
    runtime
        .block_on(runtime.spawn(work))
        .map_err(io::Error::other)?
}

fn sha256(text: &str) -> Digest {
    digest(&SHA256, text.as_bytes())
}

fn hex(bytes: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(bytes.as_ref())
}

/// Derives the Signature Version 4 signing key for a date.
fn signing_key(secret: &str, date: &str) -> Key {
    let key = Key::new(HMAC_SHA256, format!("AWS4{secret}").as_bytes());
    let parts = [date, REGION, "sqs", "aws4_request"].into_iter();
    parts.fold(key, |key, part| {
        Key::new(HMAC_SHA256, sign(&key, part.as_bytes()).as_ref())
    })
}

/// Returns the string values of all JSON fields called `name`. The values must not contain escapes.
fn string_fields<'a>(response: &'a str, name: &str) -> Vec<&'a str> {
    let name = format!("\"{name}\"");
    let values =
        memmem::find_iter(response.as_bytes(), &name).map(|at| &response[at + name.len()..]);
    let values = values.filter_map(|rest| rest.trim_start_matches([':', ' ']).strip_prefix('"'));
    values
        .filter_map(|rest| Some(&rest[..memchr::memchr(b'"', rest.as_bytes())?]))
        .collect()
}

struct Client {
    socket: TcpStream,
    address: String,
    id: String,
    secret: String,
    signing: SigningContext,
    /// Holds the request, and then its response.
    buffer: Vec<u8>,
}

/// The signing inputs shared by all requests within one second.
struct SigningContext {
    second: i64,
    time: String,
    scope: String,
    key: Key,
}

impl SigningContext {
    fn new(now: DateTime<Utc>, secret: &str) -> Self {
        let time = now.format("%Y%m%dT%H%M%SZ").to_string();
        let date = &time[..8];
        Self {
            second: now.timestamp(),
            scope: format!("{date}/{REGION}/sqs/aws4_request"),
            key: signing_key(secret, date),
            time,
        }
    }
}

impl Client {
    async fn open(options: &Options) -> Result<Self, Error> {
        let address = format!("{}:{}", options.host, options.port);
        Ok(Self {
            socket: connect(&address).await?,
            address,
            id: options.user.clone(),
            secret: options.pass.clone(),
            signing: SigningContext::new(SystemTime::now().into(), &options.pass),
            buffer: Vec::new(),
        })
    }

    /// Signs a request whose body has this digest.
    fn signature(&mut self, action: &str, body: Digest) -> String {
        let now = DateTime::<Utc>::from(SystemTime::now());
        if self.signing.second != now.timestamp() {
            self.signing = SigningContext::new(now, &self.secret);
        }
        let SigningContext {
            time, scope, key, ..
        } = &self.signing;
        let canonical = [
            "POST\n/\n\nhost:",
            &self.address,
            "\nx-amz-date:",
            time,
            "\nx-amz-target:AmazonSQS.",
            action,
            "\n\n",
            SIGNED_HEADERS,
            "\n",
            &hex(body),
        ];
        let canonical = hex(sha256(&canonical.concat()));
        let text = ["AWS4-HMAC-SHA256", time, scope, &canonical].join("\n");
        hex(sign(key, text.as_bytes()))
    }

    /// Calls an action and returns the response body.
    async fn call(&mut self, action: &str, body: &str) -> Result<&str, Error> {
        self.call_with_digest(action, body, sha256(body)).await
    }

    async fn call_with_digest(
        &mut self,
        action: &str,
        body: &str,
        digest: Digest,
    ) -> Result<&str, Error> {
        let signature = self.signature(action, digest);
        self.buffer.clear();
        for part in [
            "POST / HTTP/1.1\r\nContent-Type: application/x-amz-json-1.0\r\nHost: ",
            &self.address,
            "\r\nX-Amz-Target: AmazonSQS.",
            action,
            "\r\nX-Amz-Date: ",
            &self.signing.time,
            "\r\nAuthorization: AWS4-HMAC-SHA256 Credential=",
            &self.id,
            "/",
            &self.signing.scope,
            ", SignedHeaders=",
            SIGNED_HEADERS,
            ", Signature=",
            &signature,
            "\r\nContent-Length: ",
            &body.len().to_string(),
            "\r\n\r\n",
            body,
        ] {
            self.buffer.extend_from_slice(part.as_bytes());
        }
        let head = tokio::time::timeout(REPLY_TIMEOUT, self.exchange())
            .await
            .map_err(io::Error::from)??;
        let (head, response) = std::str::from_utf8(&self.buffer)
            .map_err(io::Error::other)?
            .split_at(head);
        if head.contains("connection: close") {
            self.socket = connect(&self.address).await?;
        }
        match head.split(' ').nth(1).and_then(|word| word.parse().ok()) {
            Some(200) => Ok(response),
            status => Err(Error::Response(status.unwrap_or(0), response.to_owned())),
        }
    }

    /// Sends the buffer and reads the response into it. Converts the response head to lower case, and returns its length.
    async fn exchange(&mut self) -> io::Result<usize> {
        self.socket.write_all(&self.buffer).await?;
        self.buffer.clear();
        let mut end = None;
        loop {
            self.buffer.reserve(READ_BYTES);
            if self.socket.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if end.is_none()
                && let Some(at) = memmem::find(&self.buffer, b"\r\n\r\n")
            {
                self.buffer[..at].make_ascii_lowercase();
                end = Some((at + 4, content_length(&self.buffer[..at])));
            }
            if let Some((head, length)) = end
                && self.buffer.len() >= head + length
            {
                return Ok(head);
            }
        }
    }

    /// Creates a queue if it does not exist, and returns its URL.
    async fn create_queue(&mut self, name: &str) -> Result<String, Error> {
        let response = self
            .call("CreateQueue", &format!("{{\"QueueName\":\"{name}\"}}"))
            .await?;
        let url = string_fields(response, "QueueUrl")
            .first()
            .map(|url| (*url).to_owned());
        url.ok_or(Error::Response(200, response.to_owned()))
    }
}

async fn connect(address: &str) -> Result<TcpStream, Error> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

fn content_length(head: &[u8]) -> usize {
    let head = String::from_utf8_lossy(head);
    let mut lines = head.lines();
    let content_length = lines.find_map(|line| line.strip_prefix("content-length:"));
    content_length
        .and_then(|content_length| content_length.trim().parse().ok())
        .unwrap_or(0)
}

async fn each_queue(options: &Options, action: Option<&str>) -> Result<(), Error> {
    let mut client = Client::open(options).await?;
    for number in 0..options.queues {
        let url = client.create_queue(&options.queue(number)).await?;
        if let Some(action) = action {
            client
                .call(action, &format!("{{\"QueueUrl\":\"{url}\"}}"))
                .await?;
        }
    }
    Ok(())
}

/// Creates the queues, and purges them if requested.
pub async fn prepare(options: Options) -> Result<(), Error> {
    each_queue(&options, options.purge.then_some("PurgeQueue")).await
}

/// Deletes the queues.
pub async fn delete(options: Options) -> Result<(), Error> {
    each_queue(&options, Some("DeleteQueue")).await
}

/// Builds a batch request of at most ten entries, each with one string field called `name`.
fn batch(url: &str, name: &str, texts: &[&str]) -> String {
    let mut parts = Vec::with_capacity(4 + 8 * texts.len());
    parts.extend([r#"{"QueueUrl":""#, url, r#"","Entries":["#]);
    for (at, text) in texts.iter().enumerate() {
        let (comma, id) = (if at > 0 { "," } else { "" }, &"0123456789"[at..=at]);
        parts.extend([
            comma,
            r#"{"Id":""#,
            id,
            r#"",""#,
            name,
            r#"":""#,
            text,
            r#""}"#,
        ]);
    }
    parts.push("]}");
    parts.concat()
}

/// A reusable `SendMessageBatch` request in which only the timestamp changes.
struct BatchTemplate {
    count: u64,
    text: String,
    /// The offset of the timestamp. `before` is the digest state of the preceding bytes.
    at: usize,
    before: Context,
}

impl BatchTemplate {
    fn new(url: &str, count: u64, size_of: impl Fn(u64) -> usize) -> Self {
        let bodies =
            Vec::from_iter((0..count).map(|number| "x".repeat(size_of(number).max(STAMP))));
        let text = batch(
            url,
            "MessageBody",
            &Vec::from_iter(bodies.iter().map(String::as_str)),
        );
        let at = text.len() - r#""}]}"#.len() - STAMP;
        let mut before = Context::new(&SHA256);
        before.update(&text.as_bytes()[..at]);
        Self {
            count,
            text,
            at,
            before,
        }
    }

    /// Writes the timestamp, and returns the digest of the whole request.
    fn stamp(&mut self, now: u64) -> Digest {
        let range = self.at..self.at + STAMP;
        self.text.replace_range(range, &format!("{now:0STAMP$}"));
        let mut context = self.before.clone();
        context.update(&self.text.as_bytes()[self.at..]);
        context.finish()
    }
}

/// Returns the send time in a body, if it has one.
fn parse_stamp(body: &str) -> Option<u64> {
    body.get(body.len().checked_sub(STAMP)?..)?.parse().ok()
}

/// Sends until the run stops or the quota is reached. Returns the response latencies.
pub async fn publish(
    options: Options,
    shared: Arc<Shared>,
    number: u32,
    quota: Option<u64>,
) -> Result<Histogram<u64>, Error> {
    let mut client = Client::open(&options).await?;
    let url = client.create_queue(&options.queue(number)).await?;
    let (mut histogram, begin, mut sent) = (histogram(), Instant::now(), 0);
    let size_of = |message| options.body_size(number, message);
    let mut request = BatchTemplate::new(&url, BATCH, size_of);
    while !shared.stopped() && quota.is_none_or(|quota| sent < quota) {
        let due = (begin.elapsed().as_secs_f64() * options.rate as f64) as u64;
        if options.rate > 0 && due < sent + BATCH {
            tokio::time::sleep(Duration::from_millis(1)).await;
            continue;
        }
        let now = shared.now_us();
        let count = quota.map_or(BATCH, |quota| BATCH.min(quota - sent));
        if count != request.count {
            request = BatchTemplate::new(&url, count, size_of);
        }
        let digest = request.stamp(now);
        let response = client
            .call_with_digest("SendMessageBatch", &request.text, digest)
            .await?;
        let accepted = string_fields(response, "MD5OfMessageBody").len() as u64;
        sent += count;
        shared.published.fetch_add(count, Ordering::Relaxed);
        shared.confirmed.fetch_add(accepted, Ordering::Relaxed);
        shared
            .refused
            .fetch_add(count - accepted.min(count), Ordering::Relaxed);
        if shared.measuring.load(Ordering::Relaxed) {
            histogram.saturating_record_n((shared.now_us() - now).max(1), accepted);
        }
    }
    Ok(histogram)
}

/// Receives and deletes until the run stops or, with `--consume-only`, until the queue is empty.
pub async fn consume(
    options: Options,
    shared: Arc<Shared>,
    number: u32,
) -> Result<Consumed, Error> {
    let mut client = Client::open(&options).await?;
    let url = client.create_queue(&options.queue(number)).await?;
    let receive_request =
        format!("{{\"QueueUrl\":\"{url}\",\"MaxNumberOfMessages\":{BATCH},\"WaitTimeSeconds\":1}}");
    let (mut latency, mut last_received) = (histogram(), Instant::now());
    while !shared.stopped() {
        let response = client.call("ReceiveMessage", &receive_request).await?;
        let now = shared.now_us();
        let handles = string_fields(response, "ReceiptHandle");
        if handles.is_empty() {
            if options.consume_only && last_received.elapsed() > DRAINED_AFTER {
                break;
            }
            continue;
        }
        last_received = Instant::now();
        if shared.measuring.load(Ordering::Relaxed) {
            for sent in string_fields(response, "Body")
                .into_iter()
                .filter_map(parse_stamp)
            {
                latency.saturating_record(now.saturating_sub(sent).max(1));
            }
        }
        let (count, deletion) = (handles.len() as u64, batch(&url, "ReceiptHandle", &handles));
        client.call("DeleteMessageBatch", &deletion).await?;
        let consumed = shared.consumed.fetch_add(count, Ordering::Relaxed) + count;
        if options.consume_only && options.count > 0 && consumed >= options.count {
            break;
        }
    }
    Ok(Consumed {
        latency,
        out_of_order: 0,
        duplicates: 0,
        gaps: 0,
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn reused_request_has_a_fresh_digest_and_timestamp() {
        let mut request = BatchTemplate::new("url", 3, |number| 98 + number as usize);
        for now in [123_456_789, 7] {
            let digest = request.stamp(now);
            assert_eq!(digest.as_ref(), sha256(&request.text).as_ref());
            let bodies = string_fields(&request.text, "MessageBody").into_iter();
            let bodies: Vec<_> = bodies.map(|body| (body.len(), parse_stamp(body))).collect();
            assert_eq!(bodies, [(98, None), (99, None), (100, Some(now))]);
        }
    }

    #[test]
    fn string_fields_are_found_with_and_without_spaces() {
        let response =
            r#"{"Messages": [{"Body": "a", "ReceiptHandle":"h1"}, {"ReceiptHandle": "h2"}]}"#;
        assert_eq!(string_fields(response, "ReceiptHandle"), ["h1", "h2"]);
        assert_eq!(string_fields(response, "MessageId"), [""; 0]);
    }
}
