//! The parts that the AMQP 1.0 and stream clients share: a socket with length-prefixed frames, and the loops of a publisher and a consumer.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::connection::Error;
use crate::options::Options;
use crate::run::{Consumed, DRAINED_AFTER, POLL_INTERVAL, Shared, histogram};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BYTES: usize = 256 * 1024;

pub struct FramedSocket {
    socket: TcpStream,
    /// 4 if a frame's size does not count itself, or else 0.
    size_offset: usize,
    input: Vec<u8>,
    /// The part of `input` that has been read and not parsed.
    unparsed: std::ops::Range<usize>,
    pub output: Vec<u8>,
}

impl FramedSocket {
    pub fn connect(options: &Options, size_offset: usize) -> Result<Self, Error> {
        let socket = TcpStream::connect((options.host.as_str(), options.port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        socket.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self {
            socket,
            size_offset,
            input: vec![0; READ_BYTES],
            unparsed: 0..0,
            output: Vec::new(),
        })
    }

    /// Appends a frame to the output.
    pub fn put(&mut self, parts: &[&[u8]]) {
        let size = parts.iter().map(|part| part.len()).sum::<usize>() + 4 - self.size_offset;
        self.output
            .extend_from_slice(&size.to_be_bytes()[size_of::<usize>() - 4..]);
        parts
            .iter()
            .for_each(|part| self.output.extend_from_slice(part));
    }

    /// Sends the output, and reads once. Returns without input after [`POLL_INTERVAL`].
    pub fn exchange(&mut self) -> Result<(), Error> {
        self.socket.write_all(&self.output)?;
        self.output.clear();
        self.input.copy_within(self.unparsed.clone(), 0);
        self.unparsed = 0..self.unparsed.len();
        self.input
            .resize(self.input.len().max(self.unparsed.end + READ_BYTES), 0);
        match self.socket.read(&mut self.input[self.unparsed.end..]) {
            Ok(0) => return Err(Error::Io(io::ErrorKind::UnexpectedEof.into())),
            Ok(count) => self.unparsed.end += count,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                ) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Returns the next complete frame without its size. A protocol header of AMQP is a frame of four bytes.
    pub fn next_frame(&mut self) -> Option<&[u8]> {
        let rest = &self.input[self.unparsed.clone()];
        let size = match rest.first_chunk()? {
            b"AMQP" => 8,
            size => u32::from_be_bytes(*size) as usize + self.size_offset,
        };
        let frame = rest.get(4..size)?;
        self.unparsed.start += size;
        Some(frame)
    }

    /// Sends the output, and skips frames until `is_awaited` accepts one.
    pub fn wait(
        &mut self,
        mut is_awaited: impl FnMut(&[u8]) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let start = Instant::now();
        while start.elapsed() < RESPONSE_TIMEOUT {
            while let Some(frame) = self.next_frame() {
                if is_awaited(frame)? {
                    return Ok(());
                }
            }
            self.exchange()?;
        }
        Err(Error::Io(io::ErrorKind::TimedOut.into()))
    }
}

pub fn refusal(frame: &[u8]) -> Error {
    Error::Response(0, frame[..frame.len().min(300)].escape_ascii().to_string())
}

/// Generates the AMQP 1.0 messages that both protocols carry. Each body ends with a time stamp.
pub struct Messages<'a> {
    options: &'a Options,
    /// The sections up to the body, which end with its length, and then the largest body.
    bytes: Vec<u8>,
    body_at: usize,
    now: u64,
}

impl<'a> Messages<'a> {
    fn new(options: &'a Options) -> Self {
        let header: &[u8] = if options.stream || options.transient {
            b""
        } else {
            b"\0\x53\x70\xc0\x02\x01\x41"
        };
        let mut bytes = [header, b"\0\x53\x75\xb0\0\0\0\0"].concat();
        let body_at = bytes.len();
        bytes.resize(body_at + options.largest_size().max(8), b'x');
        Self {
            options,
            bytes,
            body_at,
            now: 0,
        }
    }

    /// Returns the size of the largest message.
    pub fn largest_size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the message with this number.
    pub fn get(&mut self, number: u64) -> &[u8] {
        let size = self.options.body_size(0, number).max(8);
        let message = &mut self.bytes[..self.body_at + size];
        message[self.body_at - 4..self.body_at]
            .copy_from_slice(&size.to_be_bytes()[size_of::<usize>() - 4..]);
        message[self.body_at + size - 8..].copy_from_slice(&self.now.to_be_bytes());
        message
    }
}

pub trait FramedPublisher {
    /// Appends up to `count` messages, and returns their number.
    fn put_messages(&mut self, messages: &mut Messages<'_>, count: u64) -> u64;
    /// Sends them, reads once, and returns the number of new confirms.
    fn exchange(&mut self) -> Result<u64, Error>;
}

/// Publishes until the run stops or the quota is confirmed. Returns the confirm latencies.
pub fn publish(
    mut publisher: impl FramedPublisher,
    options: &Options,
    shared: &Shared,
    quota: Option<u64>,
) -> Result<Histogram<u64>, Error> {
    let mut messages = Messages::new(options);
    let (mut latency, mut writes, mut sent, mut confirmed) = (histogram(), VecDeque::new(), 0, 0);
    let start = Instant::now();
    while !shared.stopped() && quota != Some(confirmed) {
        if options.rate > 0 && sent == confirmed {
            std::thread::sleep(
                Duration::from_secs_f64(sent as f64 / options.rate as f64)
                    .saturating_sub(start.elapsed()),
            );
        }
        let due = (options.rate > 0).then(|| {
            u64::try_from(start.elapsed().as_micros()).unwrap_or(0) * options.rate / 1_000_000 + 1
        });
        let until = [quota, due]
            .into_iter()
            .flatten()
            .fold(confirmed + options.confirm.max(1), u64::min);
        let now = shared.now_us();
        messages.now = now;
        let count = publisher.put_messages(&mut messages, until.saturating_sub(sent));
        sent += count;
        writes.extend((count > 0).then_some((sent, now)));
        shared.published.fetch_add(count, Relaxed);
        let count = publisher.exchange()?;
        confirmed += count;
        shared.confirmed.fetch_add(count, Relaxed);
        while let Some((_, at)) = writes
            .front()
            .copied()
            .filter(|(last, _)| *last <= confirmed)
        {
            writes.pop_front();
            if shared.measuring.load(Relaxed) {
                latency.saturating_record(shared.now_us().saturating_sub(at).max(1));
            }
        }
    }
    Ok(latency)
}

/// Consumes until the run stops. `exchange` reads once, and returns the number of messages and the time stamp in the last one's body.
pub fn consume(
    options: &Options,
    shared: &Shared,
    mut exchange: impl FnMut() -> Result<(u64, Option<u64>), Error>,
) -> Result<Consumed, Error> {
    let (mut latency, mut last_message) = (histogram(), Instant::now());
    while !shared.stopped() {
        let (count, sent_at) = exchange()?;
        let total = shared.consumed.fetch_add(count, Relaxed) + count;
        if let Some(at) =
            sent_at.filter(|_| shared.measuring.load(Relaxed) && !options.consume_only)
        {
            latency.saturating_record(shared.now_us().saturating_sub(at).max(1));
        }
        if count > 0 {
            last_message = Instant::now();
        }
        if options.consume_only
            && ((1..=total).contains(&options.count) || last_message.elapsed() > DRAINED_AFTER)
        {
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

/// Returns the time stamp of a message that ends these bytes.
pub fn sent_at(bytes: &[u8]) -> Option<u64> {
    bytes.last_chunk().copied().map(u64::from_be_bytes)
}
