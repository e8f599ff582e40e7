//! The AMQP publisher and consumer threads.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::connection::{CHANNEL, Connection, Error};
use crate::options::{Options, Value};
use crate::wire::{ArgReader, BODY, Frame, HEADER, METHOD, method_id};

/// Bytes a publisher gathers before it writes.
const WRITE_BYTES: usize = 64 * 1024;
/// Read timeout, so that a blocked thread notices when the run stops.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A queue counts as drained when it delivers nothing for this long.
pub const DRAINED_AFTER: Duration = Duration::from_secs(2);

/// Counters and flags shared by all threads.
pub struct Shared {
    pub published: AtomicU64,
    pub confirmed: AtomicU64,
    pub refused: AtomicU64,
    pub consumed: AtomicU64,
    pub measuring: AtomicBool,
    pub stop: AtomicBool,
    pub start: Instant,
}

impl Shared {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            published: AtomicU64::new(0),
            confirmed: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            consumed: AtomicU64::new(0),
            measuring: AtomicBool::new(false),
            stop: AtomicBool::new(false),
            start: Instant::now(),
        })
    }

    pub fn now_us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// A histogram of microseconds up to ten minutes, three digits.
pub fn histogram() -> Histogram<u64> {
    match Histogram::new_with_bounds(1, 600_000_000, 3) {
        Ok(histogram) => histogram,
        Err(error) => unreachable!("bounds are constants: {error}"),
    }
}

/// Declares a queue.
pub fn declare(connection: &mut Connection, options: &Options, queue: &str) -> Result<u32, Error> {
    connection.out.method(CHANNEL, 50, 10, |out| {
        out.u16(0);
        out.short(queue);
        out.u8(0b10);
        out.table(|out| {
            out.short("x-queue-type");
            out.u8(b'S');
            out.long(options.queue_type.as_bytes());
            for (key, value) in &options.arguments {
                out.short(key);
                match value {
                    Value::Int(value) => {
                        out.u8(b'l');
                        out.u64(value.cast_unsigned());
                    }
                    Value::Bool(value) => {
                        out.u8(b't');
                        out.u8(u8::from(*value));
                    }
                    Value::Text(value) => {
                        out.u8(b'S');
                        out.long(value.as_bytes());
                    }
                }
            }
        });
    });
    connection.wait((50, 11), |mut args| {
        args.short();
        args.u32()
    })
}

/// A publisher's link to its confirm reader: the sequence number and time of each write, and the last confirmed number.
struct Confirms {
    sent: Sender<(u64, u64)>,
    last: Arc<AtomicU64>,
}

/// Publishes until the run stops or the quota is reached. Returns the confirm latencies.
pub fn publish(
    options: &Options,
    shared: &Arc<Shared>,
    number: u32,
    quota: Option<u64>,
) -> Result<Histogram<u64>, Error> {
    if options.tx > 0 || options.confirm == 1 {
        return crate::waiting::publish(options, shared, number, quota);
    }
    let mut connection = Connection::open(options)?;
    let queue = options.queue(number);
    let mut confirms = None;
    let mut reader = None;
    if options.confirm > 0 {
        connection.out.method(CHANNEL, 85, 10, |out| out.u8(0));
        connection.wait((85, 11), |_| ())?;
        let (sent, marks) = channel();
        let last = Arc::new(AtomicU64::new(0));
        confirms = Some(Confirms {
            sent,
            last: Arc::clone(&last),
        });
        reader = Some(confirm_reader(&connection, options, shared, &last, marks)?);
    }
    let sent = publish_loop(
        &mut connection,
        options,
        shared,
        number,
        &queue,
        quota,
        confirms,
    )?;
    let Some(reader) = reader else {
        return Ok(histogram());
    };
    // The reader ends when everything that was sent has been confirmed.
    drop(connection);
    match reader.join() {
        Ok((histogram, last)) => {
            assert!(
                last >= sent || shared.stopped(),
                "{sent} sent, {last} confirmed"
            );
            Ok(histogram)
        }
        Err(_) => Err(Error::Unexpected((60, 80))),
    }
}

fn publish_loop(
    connection: &mut Connection,
    options: &Options,
    shared: &Shared,
    number: u32,
    queue: &str,
    quota: Option<u64>,
    confirms: Option<Confirms>,
) -> Result<u64, Error> {
    let mut body = vec![b'x'; options.largest_size()];
    let write_bytes = if options.write_each { 1 } else { WRITE_BYTES };
    let mut sent = 0u64;
    let begin = Instant::now();
    while !shared.stopped() && quota.is_none_or(|quota| sent < quota) {
        let mut allowed = quota.map_or(u64::MAX, |quota| quota - sent);
        if let Some(confirms) = &confirms {
            let out = sent - confirms.last.load(Ordering::Acquire);
            allowed = allowed.min(options.confirm.saturating_sub(out));
            if allowed == 0 {
                // Wait until half the window is free, so that neither thread is woken for every message.
                while !shared.stopped()
                    && sent - confirms.last.load(Ordering::Acquire) > options.confirm / 2
                {
                    std::thread::park_timeout(Duration::from_millis(1));
                }
                continue;
            }
        }
        if options.rate > 0 {
            let due = (begin.elapsed().as_secs_f64() * options.rate as f64) as u64;
            allowed = allowed.min(due.saturating_sub(sent));
            if allowed == 0 {
                std::thread::sleep(Duration::from_micros(200));
                continue;
            }
        }
        let now = shared.now_us();
        let mut batch = 0;
        while batch < allowed && connection.out.0.len() < write_bytes {
            append_message(
                connection,
                options,
                queue,
                &mut body,
                (now, number, sent + 1),
            );
            sent += 1;
            batch += 1;
        }
        if let Some(confirms) = &confirms
            && confirms.sent.send((sent, now)).is_err()
        {
            return Ok(sent);
        }
        connection.flush()?;
        shared.published.fetch_add(batch, Ordering::Relaxed);
    }
    Ok(sent)
}

/// Appends a message's frames to the connection's output. Its body carries the time, the publisher and the message's number.
pub fn append_message(
    connection: &mut Connection,
    options: &Options,
    queue: &str,
    body: &mut [u8],
    (now, publisher, number): (u64, u32, u64),
) {
    let random = scramble(publisher, number);
    let body = &mut body[..options.body_size(publisher, number)];
    if options.random {
        for (word, at) in body.as_chunks_mut::<8>().0.iter_mut().zip(0..) {
            *word = scramble(0, random.wrapping_add(at)).to_le_bytes();
        }
    }
    stamp(body, now, publisher, number);
    let in_turn = options.interleave.then(|| options.queue(number as u32));
    let queue = in_turn.as_deref().unwrap_or(queue);
    let delay = options
        .delay
        .map(|delay| ("x-delay", delay + (random >> 16) % delay.max(1)));
    let header = options.header.as_deref().map(|name| {
        (
            name,
            options
                .header_values
                .map_or(random, |values| (random >> 16) % values),
        )
    });
    let out = &mut connection.out;
    out.method(CHANNEL, 60, 40, |out| {
        out.u16(0);
        out.short("");
        out.short(queue);
        out.u8(0);
    });
    let id = options.message_ids.then(|| message_id(publisher, number));
    out.header(
        CHANNEL,
        body.len() as u64,
        !options.transient,
        id.as_deref(),
        delay.or(header),
    );
    out.body(CHANNEL, connection.frame_max, body);
}

/// Returns a number for a message that looks random.
pub fn scramble(publisher: u32, number: u64) -> u64 {
    let mixed = (number ^ u64::from(publisher) << 40).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed ^ mixed >> 31).wrapping_mul(0xBF58_476D_1CE4_E5B9)
}

/// Generates a message ID that has the length of a UUID and looks as random.
fn message_id(publisher: u32, number: u64) -> String {
    let mixed = scramble(publisher, number);
    format!("{mixed:016x}-{publisher:03x}-{number:015x}")
}

fn stamp(body: &mut [u8], now: u64, publisher: u32, number: u64) {
    if let Some(at) = body.get_mut(..8) {
        at.copy_from_slice(&now.to_be_bytes());
    }
    if let Some(at) = body.get_mut(8..20) {
        at[..4].copy_from_slice(&publisher.to_be_bytes());
        at[4..].copy_from_slice(&number.to_be_bytes());
    }
}

type ConfirmReader = std::thread::JoinHandle<(Histogram<u64>, u64)>;

fn confirm_reader(
    connection: &Connection,
    options: &Options,
    shared: &Arc<Shared>,
    last: &Arc<AtomicU64>,
    marks: Receiver<(u64, u64)>,
) -> Result<ConfirmReader, Error> {
    let mut reader = Connection::from_socket(connection.socket.try_clone()?, POLL_INTERVAL)?;
    let (shared, last) = (Arc::clone(shared), Arc::clone(last));
    let window = options.confirm;
    let publisher = std::thread::current();
    Ok(std::thread::spawn(move || {
        let mut histogram = histogram();
        let mut pending = std::collections::VecDeque::new();
        let (mut confirmed, mut singles) = (0u64, std::collections::BTreeSet::new());
        loop {
            let mut seen = 0;
            let read = reader.pump(|frame| {
                if let Some((tag, multiple, acked)) = parse_confirm(&frame) {
                    if !acked {
                        shared.refused.fetch_add(1, Ordering::Relaxed);
                    }
                    if multiple {
                        seen = seen.max(tag);
                    } else {
                        singles.insert(tag);
                    }
                }
            });
            let before = confirmed;
            confirmed = confirmed.max(seen);
            while singles.first().is_some_and(|tag| *tag <= confirmed + 1) {
                if let Some(tag) = singles.pop_first() {
                    confirmed = confirmed.max(tag);
                }
            }
            let open = collect_marks(&marks, &mut pending);
            let now = shared.now_us();
            while pending.front().is_some_and(|(to, _)| *to <= confirmed) {
                let Some((_, at)) = pending.pop_front() else {
                    break;
                };
                if shared.measuring.load(Ordering::Relaxed) {
                    histogram.saturating_record(now.saturating_sub(at).max(1));
                }
            }
            shared
                .confirmed
                .fetch_add(confirmed - before, Ordering::Relaxed);
            last.store(confirmed, Ordering::Release);
            if confirmed - before > 0 && (window < 64 || pending.len() < 64) {
                publisher.unpark();
            }
            let done = !open && pending.is_empty();
            let disconnected = read.is_err()
                || (shared.stopped() && !open && read.is_ok_and(|received| !received));
            if done || disconnected {
                return (histogram, confirmed);
            }
        }
    }))
}

/// Moves the publisher's new marks to `pending`. Returns whether it is still publishing.
fn collect_marks(
    marks: &Receiver<(u64, u64)>,
    pending: &mut std::collections::VecDeque<(u64, u64)>,
) -> bool {
    loop {
        match marks.try_recv() {
            Ok(mark) => pending.push_back(mark),
            Err(std::sync::mpsc::TryRecvError::Empty) => return true,
            Err(std::sync::mpsc::TryRecvError::Disconnected) => return false,
        }
    }
}

/// Returns the delivery tag, `multiple`, and whether the frame is an ack and not a nack.
pub fn parse_confirm(frame: &Frame<'_>) -> Option<(u64, bool, bool)> {
    if frame.kind != METHOD {
        return None;
    }
    let acked = match method_id(frame.payload) {
        (60, 80) => true,
        (60, 120) => false,
        _ => return None,
    };
    let mut args = ArgReader::of(frame.payload);
    Some((args.u64(), args.u8() & 1 != 0, acked))
}

/// A consumer's results.
pub struct Consumed {
    pub latency: Histogram<u64>,
    pub out_of_order: u64,
    pub duplicates: u64,
    pub gaps: u64,
}

/// Consumes until the run stops or, with `--consume-only`, until the queue is empty.
pub fn consume(options: &Options, shared: &Arc<Shared>, number: u32) -> Result<Consumed, Error> {
    if options.get {
        return crate::waiting::poll(options, shared, number);
    }
    let mut connection = Connection::open(options)?;
    let queue = options.queue(number);
    connection.out.method(CHANNEL, 60, 10, |out| {
        out.u32(0);
        out.u16(options.prefetch);
        out.u8(0);
    });
    connection.wait((60, 11), |_| ())?;
    let no_ack = options.ack_every == 0;
    connection.out.method(CHANNEL, 60, 20, |out| {
        out.u16(0);
        out.short(&queue);
        out.short("bench");
        out.u8(if no_ack { 0b10 } else { 0 });
        out.table(|_| ());
    });
    connection.wait((60, 21), |_| ())?;
    connection.socket.set_read_timeout(POLL_INTERVAL)?;
    let mut state = Consuming::new(options);
    let mut last_received = Instant::now();
    while !shared.stopped() {
        let before = state.tag;
        // Read the clock once per socket read, after the data has arrived.
        let (mut now, measuring) = (None, shared.measuring.load(Ordering::Relaxed));
        let received = connection.pump(|frame| {
            let now = *now.get_or_insert_with(|| shared.now_us());
            state.on_frame(&frame, now, measuring);
        })?;
        if received {
            last_received = Instant::now();
        } else if options.consume_only && last_received.elapsed() > DRAINED_AFTER {
            break;
        }
        let complete_tag = state.complete_tag;
        if !no_ack
            && !options.requeue
            && (complete_tag - state.acked >= options.ack_every
                || (!received && complete_tag > state.acked))
        {
            let acks_each = options.write_each && options.ack_every == 1;
            let first = if acks_each {
                state.acked + 1
            } else {
                complete_tag
            };
            for tag in first..=complete_tag {
                connection.ack(tag, !acks_each)?;
            }
            state.acked = complete_tag;
        }
        let consumed = shared
            .consumed
            .fetch_add(state.tag - before, Ordering::Relaxed);
        if options.consume_only
            && options.count > 0
            && consumed + state.tag - before >= options.count
        {
            break;
        }
    }
    Ok(state.found)
}

/// Follows the frames of a consumer's messages.
pub struct Consuming {
    pub found: Consumed,
    last: HashMap<u32, u64>,
    /// Body bytes still to come.
    body: u64,
    got: usize,
    tag: u64,
    /// The tag of the last completely received message.
    pub complete_tag: u64,
    acked: u64,
    verify: bool,
}

impl Consuming {
    pub fn new(options: &Options) -> Self {
        Self {
            found: Consumed {
                latency: histogram(),
                out_of_order: 0,
                duplicates: 0,
                gaps: 0,
            },
            last: HashMap::new(),
            body: 0,
            got: 0,
            tag: 0,
            complete_tag: 0,
            acked: 0,
            verify: options.verify && options.size >= 20,
        }
    }

    pub fn on_frame(&mut self, frame: &Frame<'_>, now: u64, measuring: bool) {
        match frame.kind {
            METHOD if method_id(frame.payload) == (60, 71) => {
                self.tag = ArgReader::of(frame.payload).u64()
            }
            METHOD if method_id(frame.payload) == (60, 60) => {
                let mut args = ArgReader::of(frame.payload);
                args.short();
                self.tag = args.u64();
            }
            HEADER => {
                let mut args = ArgReader::of(frame.payload);
                self.body = args.u64();
                self.got = 0;
                if self.body == 0 {
                    self.complete_tag = self.tag;
                }
            }
            BODY => {
                if self.got == 0 {
                    self.inspect_body(frame.payload, now, measuring);
                }
                self.got += frame.payload.len();
                self.body -= frame.payload.len() as u64;
                if self.body == 0 {
                    self.complete_tag = self.tag;
                }
            }
            _ => {}
        }
    }

    fn inspect_body(&mut self, body: &[u8], now: u64, measuring: bool) {
        let mut args = ArgReader(body);
        if body.len() >= 8 && measuring {
            let at = args.u64();
            self.found
                .latency
                .saturating_record(now.saturating_sub(at).max(1));
        }
        if self.verify {
            let mut args = ArgReader(body.get(8..).unwrap_or_default());
            let (publisher, number) = (args.u32(), args.u64());
            let last = self.last.entry(publisher).or_insert(0);
            match number.cmp(&(*last + 1)) {
                std::cmp::Ordering::Equal => {}
                std::cmp::Ordering::Greater => self.found.gaps += number - *last - 1,
                std::cmp::Ordering::Less if number == *last => self.found.duplicates += 1,
                std::cmp::Ordering::Less => self.found.out_of_order += 1,
            }
            *last = number.max(*last);
        }
    }
}
