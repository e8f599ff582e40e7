//! A publisher and a consumer for the stream protocol.

use std::hash::{BuildHasher, RandomState};
use std::io::Write;

use flate2::write::GzEncoder;
use hdrhistogram::Histogram;

use crate::connection::Error;
use crate::framed::{self, FramedPublisher, FramedSocket, refusal};
use crate::options::Options;
use crate::run::{Consumed, Shared};

const DECLARE_PUBLISHER: u8 = 1;
const PUBLISH: u8 = 2;
const PUBLISH_CONFIRM: u8 = 3;
const SUBSCRIBE: u8 = 7;
const DELIVER: u8 = 8;
const CREDIT: u8 = 9;
const CREATE: u8 = 13;
const DELETE: u8 = 14;
const PEER_PROPERTIES: u8 = 17;
const SASL_HANDSHAKE: u8 = 18;
const SASL_AUTHENTICATE: u8 = 19;
const TUNE: u8 = 20;
const OPEN: u8 = 21;
const HEARTBEAT: u8 = 23;
const OK: u8 = 1;
const NO_STREAM: u8 = 2;
const STREAM_EXISTS: u8 = 5;
const EMPTY_MAP: &[u8] = &[0; 4];
/// The messages of a Publish frame and the chunks of a consumer's credit, as in the Java client.
const BATCH_MAX: u64 = 100;
const CHUNK_CREDIT: u8 = 10;

fn length(count: usize) -> [u8; 4] {
    u32::try_from(count).unwrap_or(u32::MAX).to_be_bytes()
}

fn text(text: &str) -> Vec<u8> {
    [&length(text.len())[2..], text.as_bytes()].concat()
}

/// Sends a request, and waits for a response with `OK` or the `tolerated` code.
fn request(
    socket: &mut FramedSocket,
    key: u8,
    fields: &[&[u8]],
    tolerated: u8,
) -> Result<(), Error> {
    socket.put(&[&[0, key, 0, 1, 0, 0, 0, key], &fields.concat()]);
    socket.wait(|frame| match frame {
        [0x80, _, _, _, _, _, _, _, 0, code, ..] if [OK, tolerated].contains(code) => Ok(true),
        [0, HEARTBEAT, ..] => Ok(false),
        _ => Err(refusal(frame)),
    })
}

fn connect(options: &Options) -> Result<FramedSocket, Error> {
    let (mut socket, login) = (
        FramedSocket::connect(options, 4)?,
        format!("\0{}\0{}", options.user, options.pass),
    );
    request(&mut socket, PEER_PROPERTIES, &[EMPTY_MAP], OK)?;
    request(&mut socket, SASL_HANDSHAKE, &[], OK)?;
    request(
        &mut socket,
        SASL_AUTHENTICATE,
        &[&text("PLAIN"), &length(login.len()), login.as_bytes()],
        OK,
    )?;
    socket.wait(|frame| Ok(frame.starts_with(&[0, TUNE])))?;
    socket.put(&[&[0, TUNE, 0, 1], &length(1 << 20), &length(0)]);
    request(&mut socket, OPEN, &[&text(&options.vhost)], OK)?;
    Ok(socket)
}

/// Deletes the streams, creates them, or both.
pub fn reset(options: &Options, deletes: bool, creates: bool) -> Result<(), Error> {
    let mut socket = connect(options)?;
    for name in (0..options.queues).map(|number| text(&options.queue(number))) {
        if deletes {
            request(&mut socket, DELETE, &[&name], NO_STREAM)?;
        }
        if creates {
            request(&mut socket, CREATE, &[&name, EMPTY_MAP], STREAM_EXISTS)?;
        }
    }
    Ok(())
}

/// Returns the head and the data of a sub-entry batch with log lines.
fn gzip_batch() -> std::io::Result<(Vec<u8>, Vec<u8>)> {
    const GZIP_BATCH: u8 = 0x90;
    const LINES: u16 = 500;
    let (random, mut plain) = (RandomState::new(), Vec::new());
    for number in 0..u32::from(LINES) {
        let (at, trace) = (1_700_000_000 + number, random.hash_one(number));
        let fields = r#""level": "INFO", "service": "checkout", "text": "request handled", "path": "/api/v1/orders""#;
        let line = format!(r#"{{"at": {at}, {fields}, "trace": "{trace:016x}"}}"#);
        plain.extend(
            [
                &length(line.len() + 8),
                b"\0\x53\x75\xb0",
                &length(line.len()),
                line.as_bytes(),
            ]
            .concat(),
        );
    }
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(&plain)?;
    Ok((
        [
            &[GZIP_BATCH][..],
            &LINES.to_be_bytes(),
            &length(plain.len()),
        ]
        .concat(),
        encoder.finish()?,
    ))
}

struct Publisher {
    /// The sub-entry batch that is sent in place of each message.
    batch: Option<(Vec<u8>, Vec<u8>)>,
    socket: FramedSocket,
    sent: u64,
    entries: Vec<u8>,
}

impl FramedPublisher for Publisher {
    fn put_messages(&mut self, messages: &mut framed::Messages<'_>, count: u64) -> u64 {
        let largest = self
            .batch
            .as_ref()
            .map_or(messages.largest_size(), |(_, data)| data.len());
        let (end, batch) = (
            self.sent + count,
            BATCH_MAX.min(1 + 500_000 / largest as u64),
        );
        while self.sent < end {
            let ids = self.sent..end.min(self.sent + batch);
            self.entries.clear();
            for id in ids.clone() {
                let (head, message) = match &self.batch {
                    Some((head, data)) => (&head[..], &data[..]),
                    None => (&[][..], messages.get(id)),
                };
                [&id.to_be_bytes(), head, &length(message.len())[..], message]
                    .iter()
                    .for_each(|part| self.entries.extend_from_slice(part));
            }
            self.socket.put(&[
                &[0, PUBLISH, 0, 1, 0],
                &(ids.end - ids.start).to_be_bytes()[4..],
                &self.entries,
            ]);
            self.sent = ids.end;
        }
        count
    }

    fn exchange(&mut self) -> Result<u64, Error> {
        self.socket.exchange()?;
        let mut confirmed = 0;
        while let Some(frame) = self.socket.next_frame() {
            match *frame {
                [0, PUBLISH_CONFIRM, _, _, _, a, b, c, d, ..] => {
                    confirmed += u64::from(u32::from_be_bytes([a, b, c, d]))
                }
                [0, HEARTBEAT, ..] => {}
                _ => return Err(refusal(frame)),
            }
        }
        Ok(confirmed)
    }
}

pub fn publish(
    options: &Options,
    shared: &Shared,
    number: u32,
    quota: Option<u64>,
) -> Result<Histogram<u64>, Error> {
    let mut socket = connect(options)?;
    request(
        &mut socket,
        DECLARE_PUBLISHER,
        &[&[0], &text(""), &text(&options.queue(number))],
        OK,
    )?;
    framed::publish(
        Publisher {
            batch: options.gzip.then(gzip_batch).transpose()?,
            socket,
            sent: 0,
            entries: Vec::new(),
        },
        options,
        shared,
        quota,
    )
}

/// Reads a stream from its first message, and returns one credit for each chunk.
pub fn consume(options: &Options, shared: &Shared, number: u32) -> Result<Consumed, Error> {
    let mut socket = connect(options)?;
    request(
        &mut socket,
        SUBSCRIBE,
        &[
            &[0],
            &text(&options.queue(number)),
            &[0, 1, 0, CHUNK_CREDIT],
            EMPTY_MAP,
        ],
        OK,
    )?;
    let mut is_first = true;
    framed::consume(options, shared, || {
        // Chunks may have arrived with the response to Subscribe.
        if !std::mem::take(&mut is_first) {
            socket.exchange()?;
        }
        let (mut count, mut sent_at) = (0, None);
        while let Some(frame) = socket.next_frame() {
            match *frame {
                [0, DELIVER, _, _, _, _, _, _, _, a, b, c, d, ..] => {
                    count += u64::from(u32::from_be_bytes([a, b, c, d]))
                }
                [0, HEARTBEAT, ..] => continue,
                _ => return Err(refusal(frame)),
            }
            sent_at = framed::sent_at(frame);
            socket.put(&[&[0, CREDIT, 0, 1, 0, 0, 1]]);
        }
        Ok((count, sent_at))
    })
}
