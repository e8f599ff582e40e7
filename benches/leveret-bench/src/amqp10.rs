//! A publisher and a consumer for AMQP 1.0. Their queues are declared over AMQP 0-9-1, on the same port.

use hdrhistogram::Histogram;

use crate::connection::Error;
use crate::framed::{self, FramedPublisher, FramedSocket, refusal};
use crate::options::Options;
use crate::run::{Consumed, Shared};

const OPEN: u8 = 0x10;
const BEGIN: u8 = 0x11;
const ATTACH: u8 = 0x12;
const FLOW: u8 = 0x13;
const TRANSFER: u8 = 0x14;
const DISPOSITION: u8 = 0x15;
const ACCEPTED: u8 = 0x24;
const SASL_INIT: u8 = 0x41;
const SASL_OUTCOME: u8 = 0x44;
const NULL: &[u8] = b"\x40";
const TRUE: &[u8] = b"\x41";
const FALSE: &[u8] = b"\x42";
const ZERO: &[u8] = b"\x43";
const WINDOW: u32 = 1 << 30;
/// The largest body that fits one frame of RabbitMQ's default size.
const BODY_BYTES_MAX: usize = 128_000;

fn uint(number: u32) -> [u8; 5] {
    let [a, b, c, d] = number.to_be_bytes();
    [0x70, a, b, c, d]
}

/// Encodes a binary (0xb0), a string (0xb1), a symbol (0xb3), or the content of a list (0xd0).
fn sized(code: u8, bytes: &[u8]) -> Vec<u8> {
    [
        &[code],
        &uint(u32::try_from(bytes.len()).unwrap_or(u32::MAX))[1..],
        bytes,
    ]
    .concat()
}

fn composite(descriptor: u8, fields: &[&[u8]]) -> Vec<u8> {
    let count = uint(u32::try_from(fields.len()).unwrap_or(u32::MAX));
    [
        vec![0, 0x53, descriptor],
        sized(0xd0, &[&count[1..], &fields.concat()].concat()),
    ]
    .concat()
}

/// Takes a value. Returns it if it is a boolean or an unsigned integer, and its descriptor if it has one.
fn take_value(bytes: &mut &[u8]) -> Option<u32> {
    let code = *bytes.split_off_first()?;
    let mut take = |length: usize| {
        Some(
            bytes
                .split_off(..length)?
                .iter()
                .fold(0, |number: u32, byte| number << 8 | u32::from(*byte)),
        )
    };
    match code >> 4 {
        0 => (take_value(bytes), take_value(bytes)).0,
        4 => (code != NULL[0]).then_some((code == TRUE[0]).into()),
        width @ 5..=9 => take(1 << (width - 5)),
        kind => {
            let length = take(if kind % 2 == 0 { 1 } else { 4 })?;
            bytes.split_off(..length as usize).and(None)
        }
    }
}

/// Returns the performative of a frame, and its first fields. `detach`, `end` and `close` are errors.
fn performative(frame: &[u8]) -> Result<(u8, [Option<u32>; 7]), Error> {
    let (code, count, mut rest) = match frame.get(4..).unwrap_or_default() {
        [0, 0x53, 0x16..=0x18, ..] => return Err(refusal(frame)),
        [0, 0x53, code, 0xc0, _, count, rest @ ..]
        | [0, 0x53, code, 0xd0, _, _, _, _, _, _, _, count, rest @ ..] => (*code, *count, rest),
        _ => return Ok((0, [None; 7])),
    };
    Ok((
        code,
        std::array::from_fn(|index| (index < usize::from(count)).then(|| take_value(&mut rest))?),
    ))
}

fn put(socket: &mut FramedSocket, descriptor: u8, fields: &[&[u8]]) {
    socket.put(&[
        &[2, u8::from(descriptor == SASL_INIT), 0, 0],
        &composite(descriptor, fields),
    ]);
}

/// Opens a connection with one session and one link.
fn attach(options: &Options, number: u32, is_consumer: bool) -> Result<FramedSocket, Error> {
    if options.largest_size() > BODY_BYTES_MAX {
        return Err(Error::Response(
            0,
            format!("--amqp10 sends bodies of at most {BODY_BYTES_MAX} bytes"),
        ));
    }
    let (mut socket, text) = (FramedSocket::connect(options, 0)?, |text: &str| {
        sized(0xb1, text.as_bytes())
    });
    socket.output.extend_from_slice(b"AMQP\x03\x01\0\0");
    put(
        &mut socket,
        SASL_INIT,
        &[
            &sized(0xb3, b"PLAIN"),
            &sized(
                0xb0,
                format!("\0{}\0{}", options.user, options.pass).as_bytes(),
            ),
        ],
    );
    socket.wait(|frame| match performative(frame)? {
        (SASL_OUTCOME, [Some(1..), ..]) => Err(refusal(frame)),
        (code, _) => Ok(code == SASL_OUTCOME),
    })?;
    socket.output.extend_from_slice(b"AMQP\0\x01\0\0");
    put(
        &mut socket,
        OPEN,
        &[
            &text("leveret-bench"),
            &text(&format!("vhost:{}", options.vhost)),
        ],
    );
    put(
        &mut socket,
        BEGIN,
        &[NULL, ZERO, &uint(WINDOW), &uint(WINDOW)],
    );
    let address = text(&format!("/queues/{}", options.queue(number)));
    let (role, source, target) = if is_consumer {
        (TRUE, &address[..], NULL)
    } else {
        (FALSE, NULL, &address[..])
    };
    let settle_mode = [0x50, u8::from(is_consumer && options.ack_every == 0)];
    let (source, target) = (composite(0x28, &[source]), composite(0x29, &[target]));
    put(
        &mut socket,
        ATTACH,
        &[
            &text("link"),
            ZERO,
            role,
            &settle_mode,
            NULL,
            &source,
            &target,
            NULL,
            NULL,
            ZERO,
        ],
    );
    socket.wait(|frame| Ok(performative(frame)?.0 == ATTACH))?;
    Ok(socket)
}

struct Publisher {
    socket: FramedSocket,
    sent: u32,
    /// The numbers of transfers that the session's window and the link's credit allow in all.
    limits: [u32; 2],
}

impl FramedPublisher for Publisher {
    fn put_messages(&mut self, messages: &mut framed::Messages<'_>, count: u64) -> u64 {
        let count = self
            .limits
            .iter()
            .map(|limit| u64::from(limit.saturating_sub(self.sent)))
            .fold(count, u64::min);
        for _ in 0..count {
            let id = self.sent.to_be_bytes();
            self.socket.put(&[
                &[2, 0, 0, 0, 0, 0x53, TRANSFER, 0xc0, 15, 5, 0x43, 0x70],
                &id,
                &[0xa0, 4],
                &id,
                &[0x43, 0x42],
                messages.get(self.sent.into()),
            ]);
            self.sent += 1;
        }
        count
    }

    fn exchange(&mut self) -> Result<u64, Error> {
        self.socket.exchange()?;
        let mut confirmed = 0;
        while let Some(frame) = self.socket.next_frame() {
            match performative(frame)? {
                (FLOW, [next, Some(window), _, _, _, count, credit]) => {
                    let link = credit.map_or(self.limits[1], |credit| count.unwrap_or(0) + credit);
                    self.limits = [next.unwrap_or(0).saturating_add(window), link];
                }
                (DISPOSITION, [_, Some(first), last, _, state, ..])
                    if state == Some(ACCEPTED.into()) =>
                {
                    confirmed += u64::from(last.unwrap_or(first) - first + 1);
                }
                (DISPOSITION, _) => return Err(refusal(frame)),
                _ => {}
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
    framed::publish(
        Publisher {
            socket: attach(options, number, false)?,
            sent: 0,
            limits: [0; 2],
        },
        options,
        shared,
        quota,
    )
}

/// Accepts every `--ack-every` messages, and then restores the credit to `--prefetch`.
pub fn consume(options: &Options, shared: &Shared, number: u32) -> Result<Consumed, Error> {
    let mut socket = attach(options, number, true)?;
    let credit = if options.prefetch == 0 {
        WINDOW
    } else {
        options.prefetch.into()
    };
    let batch = u32::try_from(options.ack_every)
        .ok()
        .filter(|every| *every > 0)
        .unwrap_or(credit / 2)
        .clamp(1, credit);
    let grant = |socket: &mut FramedSocket, count: u32| {
        put(
            socket,
            FLOW,
            &[
                &uint(count),
                &uint(WINDOW),
                ZERO,
                &uint(WINDOW),
                ZERO,
                &uint(count),
                &uint(credit),
            ],
        );
    };
    grant(&mut socket, 0);
    let (mut received, mut settled) = (0, 0);
    framed::consume(options, shared, || {
        socket.exchange()?;
        let (before, mut sent_at) = (received, None);
        while let Some(frame) = socket.next_frame() {
            if performative(frame)?.0 == TRANSFER {
                (received, sent_at) = (received + 1, framed::sent_at(frame));
            }
            if received - settled >= batch {
                if options.ack_every > 0 {
                    put(
                        &mut socket,
                        DISPOSITION,
                        &[
                            TRUE,
                            &uint(settled),
                            &uint(received - 1),
                            TRUE,
                            &composite(ACCEPTED, &[]),
                        ],
                    );
                }
                grant(&mut socket, received);
                settled = received;
            }
        }
        Ok(((received - before).into(), sent_at))
    })
}
