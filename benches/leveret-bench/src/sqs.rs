//! Amazon SQS in its JSON form, over connections that are kept alive, each request signed by AWS Signature Version 4.
//!
//! Publishers send batches of ten and wait for the answer; consumers receive as many and delete them at once. Like `wire` it trusts the
//! server's answers to be well-formed. It leaves as much of the machine to the server as it can: all connections share few threads, and
//! a publisher's requests differ only at their end, so that most of their digest is made once.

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
use crate::run::{Consumed, QUIET, Shared, histogram};

const BATCH: u64 = 10;
const READ_BYTES: usize = 32 * 1024;
const REGION: &str = "us-east-1";
const SIGNED_HEADERS: &str = "host;x-amz-date;x-amz-target";
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// A time stamp at the end of the last body of a batch.
const STAMP: usize = 20;

/// Does the work on the threads that all connections share, and waits for it.
pub fn wait_for<T: Send + 'static>(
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

/// What a secret signs with on a day.
fn signing_key(secret: &str, date: &str) -> Key {
    let key = Key::new(HMAC_SHA256, format!("AWS4{secret}").as_bytes());
    let parts = [date, REGION, "sqs", "aws4_request"].into_iter();
    parts.fold(key, |key, part| {
        Key::new(HMAC_SHA256, sign(&key, part.as_bytes()).as_ref())
    })
}

/// The texts that stand behind a name in an answer of JSON; none of them has an escape.
fn texts<'a>(answer: &'a str, name: &str) -> Vec<&'a str> {
    let name = format!("\"{name}\"");
    let values = memmem::find_iter(answer.as_bytes(), &name).map(|at| &answer[at + name.len()..]);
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
    moment: Moment,
    /// The request, then its answer.
    buffer: Vec<u8>,
}

/// What all requests of one second are signed with.
struct Moment {
    second: i64,
    time: String,
    scope: String,
    key: Key,
}

impl Moment {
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
            moment: Moment::new(SystemTime::now().into(), &options.pass),
            buffer: Vec::new(),
        })
    }

    /// Of a request whose body has this digest.
    fn signature(&mut self, action: &str, body: Digest) -> String {
        let now = DateTime::<Utc>::from(SystemTime::now());
        if self.moment.second != now.timestamp() {
            self.moment = Moment::new(now, &self.secret);
        }
        let Moment {
            time, scope, key, ..
        } = &self.moment;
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

    /// What the server answers to an action.
    async fn ask(&mut self, action: &str, body: &str) -> Result<&str, Error> {
        self.ask_digested(action, body, sha256(body)).await
    }

    async fn ask_digested(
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
            &self.moment.time,
            "\r\nAuthorization: AWS4-HMAC-SHA256 Credential=",
            &self.id,
            "/",
            &self.moment.scope,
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
        let (head, answer) = std::str::from_utf8(&self.buffer)
            .map_err(io::Error::other)?
            .split_at(head);
        if head.contains("connection: close") {
            self.socket = connect(&self.address).await?;
        }
        match head.split(' ').nth(1).and_then(|word| word.parse().ok()) {
            Some(200) => Ok(answer),
            status => Err(Error::Answer(status.unwrap_or(0), answer.to_owned())),
        }
    }

    /// Sends the buffer and reads the answer into it; the length of its head, which is in small letters then.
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
                end = Some((at + 4, length(&self.buffer[..at])));
            }
            if let Some((head, length)) = end
                && self.buffer.len() >= head + length
            {
                return Ok(head);
            }
        }
    }

    /// The URL of a queue, which is made if it is not there.
    async fn queue(&mut self, name: &str) -> Result<String, Error> {
        let answer = self
            .ask("CreateQueue", &format!("{{\"QueueName\":\"{name}\"}}"))
            .await?;
        let url = texts(answer, "QueueUrl")
            .first()
            .map(|url| (*url).to_owned());
        url.ok_or(Error::Answer(200, answer.to_owned()))
    }
}

async fn connect(address: &str) -> Result<TcpStream, Error> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

fn length(head: &[u8]) -> usize {
    let head = String::from_utf8_lossy(head);
    let mut lines = head.lines();
    let length = lines.find_map(|line| line.strip_prefix("content-length:"));
    length
        .and_then(|length| length.trim().parse().ok())
        .unwrap_or(0)
}

async fn each_queue(options: &Options, action: Option<&str>) -> Result<(), Error> {
    let mut client = Client::open(options).await?;
    for number in 0..options.queues {
        let url = client.queue(&options.queue(number)).await?;
        if let Some(action) = action {
            client
                .ask(action, &format!("{{\"QueueUrl\":\"{url}\"}}"))
                .await?;
        }
    }
    Ok(())
}

/// Makes the queues, empty if that is wanted.
pub async fn prepare(options: Options) -> Result<(), Error> {
    each_queue(&options, options.purge.then_some("PurgeQueue")).await
}

/// Deletes the queues.
pub async fn delete(options: Options) -> Result<(), Error> {
    each_queue(&options, Some("DeleteQueue")).await
}

/// A batch of at most ten entries, each with one text of this name.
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

/// The request for a batch of messages, which is used again and again.
struct Stamped {
    count: u64,
    text: String,
    /// Where the stamp stands, and the digest of all before it.
    at: usize,
    before: Context,
}

impl Stamped {
    fn new(url: &str, count: u64, size: usize) -> Self {
        let body = "x".repeat(size.max(STAMP));
        let text = batch(url, "MessageBody", &vec![body.as_str(); count as usize]);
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

    /// Puts the time in; the digest of the whole.
    fn stamp(&mut self, now: u64) -> Digest {
        let place = self.at..self.at + STAMP;
        self.text.replace_range(place, &format!("{now:0STAMP$}"));
        let mut whole = self.before.clone();
        whole.update(&self.text.as_bytes()[self.at..]);
        whole.finish()
    }
}

/// When a body was sent, if it says so.
fn stamp_of(body: &str) -> Option<u64> {
    body.get(body.len().checked_sub(STAMP)?..)?.parse().ok()
}

/// Sends until told to stop; how long answers took.
pub async fn publish(
    options: Options,
    shared: Arc<Shared>,
    number: u32,
    quota: Option<u64>,
) -> Result<Histogram<u64>, Error> {
    let mut client = Client::open(&options).await?;
    let url = client.queue(&options.queue(number)).await?;
    let (mut histogram, begin, mut sent) = (histogram(), Instant::now(), 0);
    let mut request = Stamped::new(&url, BATCH, options.size);
    while !shared.stopped() && quota.is_none_or(|quota| sent < quota) {
        let due = (begin.elapsed().as_secs_f64() * options.rate as f64) as u64;
        if options.rate > 0 && due < sent + BATCH {
            tokio::time::sleep(Duration::from_millis(1)).await;
            continue;
        }
        let now = shared.now_us();
        let count = quota.map_or(BATCH, |quota| BATCH.min(quota - sent));
        if count != request.count {
            request = Stamped::new(&url, count, options.size);
        }
        let digest = request.stamp(now);
        let answer = client
            .ask_digested("SendMessageBatch", &request.text, digest)
            .await?;
        let good = texts(answer, "MD5OfMessageBody").len() as u64;
        sent += count;
        shared.published.fetch_add(count, Ordering::Relaxed);
        shared.confirmed.fetch_add(good, Ordering::Relaxed);
        shared
            .refused
            .fetch_add(count - good.min(count), Ordering::Relaxed);
        if shared.measuring.load(Ordering::Relaxed) {
            histogram.saturating_record_n((shared.now_us() - now).max(1), good);
        }
    }
    Ok(histogram)
}

/// Receives and deletes until told to stop, or, alone, until the queue is empty.
pub async fn consume(
    options: Options,
    shared: Arc<Shared>,
    number: u32,
) -> Result<Consumed, Error> {
    let mut client = Client::open(&options).await?;
    let url = client.queue(&options.queue(number)).await?;
    let wish =
        format!("{{\"QueueUrl\":\"{url}\",\"MaxNumberOfMessages\":{BATCH},\"WaitTimeSeconds\":1}}");
    let (mut latency, mut quiet) = (histogram(), Instant::now());
    while !shared.stopped() {
        let answer = client.ask("ReceiveMessage", &wish).await?;
        let now = shared.now_us();
        let handles = texts(answer, "ReceiptHandle");
        if handles.is_empty() {
            if options.consume_only && quiet.elapsed() > QUIET {
                break;
            }
            continue;
        }
        quiet = Instant::now();
        if shared.measuring.load(Ordering::Relaxed) {
            for sent in texts(answer, "Body").into_iter().filter_map(stamp_of) {
                latency.saturating_record(now.saturating_sub(sent).max(1));
            }
        }
        let (count, deletion) = (handles.len() as u64, batch(&url, "ReceiptHandle", &handles));
        client.ask("DeleteMessageBatch", &deletion).await?;
        let consumed = shared.consumed.fetch_add(count, Ordering::Relaxed) + count;
        if options.consume_only && options.count > 0 && consumed >= options.count {
            break;
        }
    }
    Ok(Consumed {
        latency,
        disorder: 0,
        repeats: 0,
        gaps: 0,
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_request_that_is_used_again_has_its_own_digest_and_time() {
        let mut request = Stamped::new("url", 3, 100);
        for now in [123_456_789, 7] {
            let digest = request.stamp(now);
            assert_eq!(digest.as_ref(), sha256(&request.text).as_ref());
            let bodies = texts(&request.text, "MessageBody").into_iter();
            let bodies: Vec<_> = bodies.map(|body| (body.len(), stamp_of(body))).collect();
            assert_eq!(bodies, [(100, None), (100, None), (100, Some(now))]);
        }
    }

    #[test]
    fn texts_are_found_with_and_without_spaces() {
        let answer =
            r#"{"Messages": [{"Body": "a", "ReceiptHandle":"h1"}, {"ReceiptHandle": "h2"}]}"#;
        assert_eq!(texts(answer, "ReceiptHandle"), ["h1", "h2"]);
        assert_eq!(texts(answer, "MessageId"), [""; 0]);
    }
}
