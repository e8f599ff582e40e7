//! Fixed test cases: malformed frames and content frames out of order.
//!
//! Random programs are always well-formed, so [`CASES`] covers invalid framing. The test compares each broker's response: the methods that
//! it sends, or the closing of the socket.

use std::time::Duration;

use super::client::Address;
use super::lockstep::BrokerPair;
use super::{REPETITIONS, known};
use raw_amqp::method::{Method, Properties};
use raw_amqp::{Incoming, PROTOCOL_HEADER, frame};

/// A fixed program.
pub struct Case {
    /// Describes the invalid input.
    pub name: &'static str,
    bytes: fn() -> Vec<u8>,
    /// If set, the reason why Leveret's response may differ from the oracle's.
    pub differs: Option<&'static str>,
}

const fn case(name: &'static str, bytes: fn() -> Vec<u8>) -> Case {
    Case {
        name,
        bytes,
        differs: None,
    }
}

const fn differs(name: &'static str, bytes: fn() -> Vec<u8>, reason: &'static str) -> Case {
    Case {
        name,
        bytes,
        differs: Some(reason),
    }
}

const FRAME_MAX: usize = 131_072;

fn method(channel: u16, method: &Method) -> Vec<u8> {
    frame(1, channel, &method.payload())
}

fn publish() -> Vec<u8> {
    method(1, &Method::new("basic.publish").text("key", "~none"))
}

fn header(size: u64) -> Vec<u8> {
    frame(2, 1, &Properties::default().payload(size))
}

fn joined(parts: &[Vec<u8>]) -> Vec<u8> {
    parts.concat()
}

fn header_with(class: u16, weight: u16) -> Vec<u8> {
    let mut payload = Properties::default().payload(0);
    payload[..2].copy_from_slice(&class.to_be_bytes());
    payload[2..4].copy_from_slice(&weight.to_be_bytes());
    frame(2, 1, &payload)
}

fn declare_with_name(name: &[u8]) -> Vec<u8> {
    let mut payload = vec![0, 50, 0, 10, 0, 0];
    payload.push(u8::try_from(name.len()).expect("a short name"));
    payload.extend(name);
    payload.extend([0, 0, 0, 0, 0]);
    frame(1, 1, &payload)
}

/// In these cases, RabbitMQ may respond to the following `channel.flow` before it reports the error.
const CHANNEL_IS_LATE: &str =
    "RabbitMQ's channel detects the error while its reader continues with later frames";

/// All cases. Channel 1 is opened before each.
pub const CASES: &[Case] = &[
    case("a frame one byte over the limit with its tolerance", || {
        frame(3, 1, &vec![0; FRAME_MAX + 1])
    }),
    case(
        "a body frame of frame_max bytes, eight more than agreed",
        || {
            joined(&[
                publish(),
                header(FRAME_MAX as u64),
                frame(3, 1, &vec![0; FRAME_MAX]),
            ])
        },
    ),
    case("a frame with a wrong frame-end octet", || {
        let mut bytes = method(1, &Method::new("channel.flow").bit("active", true));
        if let Some(end) = bytes.last_mut() {
            *end = 0;
        }
        bytes
    }),
    case("a frame of type 4", || frame(4, 1, b"what")),
    case("a frame of type 0", || {
        frame(0, 1, b"what is this and why is it here")
    }),
    case("a method frame of three bytes", || frame(1, 1, &[0, 60, 0])),
    case("an empty method frame", || frame(1, 1, b"")),
    case("a content header of eleven bytes", || {
        joined(&[publish(), frame(2, 1, &[0; 11])])
    }),
    case("a heartbeat with a payload", || frame(8, 0, b"x")),
    case("a heartbeat on a channel", || frame(8, 1, b"")),
    case("a heartbeat, and then nothing wrong", || frame(8, 0, b"")),
    case("a content header on channel 0", || {
        frame(2, 0, &Properties::default().payload(0))
    }),
    case("a body on channel 0", || frame(3, 0, b"body")),
    case("a content header where a method is due", || header(0)),
    case("a body where a method is due", || frame(3, 1, b"body")),
    case("a method where a content header is due", || {
        joined(&[publish(), method(1, &Method::new("basic.qos"))])
    }),
    case("a body where a content header is due", || {
        joined(&[publish(), frame(3, 1, b"body")])
    }),
    case("a content header with a weight", || {
        joined(&[publish(), header_with(60, 1)])
    }),
    case("a content header of another class", || {
        joined(&[publish(), header_with(50, 0)])
    }),
    case("a method where a body is due", || {
        joined(&[publish(), header(4), method(1, &Method::new("basic.qos"))])
    }),
    case("a content header where a body is due", || {
        joined(&[publish(), header(4), header(4)])
    }),
    differs(
        "a body longer than its declared size",
        || joined(&[publish(), header(4), frame(3, 1, b"longer")]),
        "501 since 4.3",
    ),
    case("a body in three frames, one of them empty", || {
        joined(&[
            publish(),
            header(4),
            frame(3, 1, b"bo"),
            frame(3, 1, b""),
            frame(3, 1, b"dy"),
        ])
    }),
    differs(
        "a body size above 512 MiB",
        || joined(&[publish(), header(536_870_913)]),
        "501 at the header since 4.3; earlier versions fail later and with another text",
    ),
    differs(
        "a body size of 2^63",
        || joined(&[publish(), header(1 << 63)]),
        "501 at the header since 4.3; earlier versions fail later and with another text",
    ),
    case("a message above the configured size", || {
        let size = 16_777_217_usize;
        let mut bytes = joined(&[publish(), header(size as u64)]);
        for part in vec![b'.'; size].chunks(FRAME_MAX - 8) {
            bytes.extend(frame(3, 1, part));
        }
        bytes
    }),
    case("arguments that end too early", || {
        frame(1, 1, &[0, 50, 0, 10, 0, 0])
    }),
    case("trailing bytes after the arguments", || {
        let mut payload = Method::new("basic.qos").payload();
        payload.push(0);
        frame(1, 1, &payload)
    }),
    case("a queue's name that is not UTF-8", || {
        declare_with_name(&[0xFF, 0xFE])
    }),
    case("a routing key that is not UTF-8", || {
        let mut payload = vec![0, 60, 0, 40, 0, 0, 0, 2, 0xFF, 0xFE, 0];
        let header = Properties::default().payload(0);
        let mut bytes = frame(1, 1, &payload);
        payload.clear();
        bytes.extend(frame(2, 1, &header));
        bytes
    }),
    differs(
        "an unknown class",
        || frame(1, 1, &[0, 99, 0, 10]),
        "RabbitMQ's reader crashes and the socket drops; 503 here",
    ),
    differs(
        "an unknown method",
        || frame(1, 1, &[0, 60, 0, 99]),
        "RabbitMQ's reader crashes and the socket drops; 503 here",
    ),
    differs(
        "an unknown tag in a table",
        || {
            let mut payload = vec![0, 50, 0, 10, 0, 0, 1, b'q', 0];
            payload.extend([0, 0, 0, 3, 1, b'k', b'?']);
            frame(1, 1, &payload)
        },
        "RabbitMQ's channel crashes and the socket drops; 501 or 502 here",
    ),
    case("the credit extension", || {
        frame(1, 1, &[0, 60, 0, 200, 1, b'c', 0, 0, 0, 1, 0])
    }),
    differs(
        "a method on a channel that is not open",
        || method(7, &Method::new("basic.qos")),
        CHANNEL_IS_LATE,
    ),
    differs(
        "a close on a channel that is not open",
        || method(7, &Method::new("channel.close").num("code", 200)),
        CHANNEL_IS_LATE,
    ),
    case("a content on a channel that is not open", || {
        frame(3, 7, b"body")
    }),
    case("an unexpected close-ok", || {
        method(1, &Method::new("channel.close-ok"))
    }),
    case("frames after connection.close", || {
        joined(&[
            method(0, &Method::new("connection.close").num("code", 200)),
            method(1, &Method::new("basic.qos")),
            frame(1, 1, &[1]),
        ])
    }),
    case("a second protocol header", || PROTOCOL_HEADER.to_vec()),
];

/// Runs a case on both brokers, and returns the responses of the oracle and of Leveret. A slow broker can seem silent, so a case that
/// differs unexpectedly is repeated.
///
/// # Errors
/// If a connection cannot be opened.
pub fn compare_responses(
    pair: &BrokerPair,
    case: &Case,
) -> Result<(Vec<String>, Vec<String>), String> {
    let mut repetitions = 0..REPETITIONS;
    loop {
        let (theirs, ours) = (responses(&pair.oracle, case)?, responses(&pair.ours, case)?);
        if theirs == ours || case.differs.is_some() || repetitions.next().is_none() {
            return Ok((theirs, ours));
        }
    }
}

/// Runs a case and returns the broker's responses as text.
fn responses(address: &Address, case: &Case) -> Result<Vec<String>, String> {
    let mut timeout = Duration::from_secs(5);
    let mut client = address.connect()?;
    client.send(1, &Method::new("channel.open"))?;
    let mut responses = Vec::new();
    drop(client.receive_within(timeout));
    let flow = Method::new("channel.flow").bit("active", true);
    // Writes fail if the broker has already closed the connection. Its response is read below.
    drop(client.send_bytes(&(case.bytes)()));
    drop(client.send(1, &flow));
    loop {
        match client.receive_within(timeout) {
            Some(Incoming::Method(channel, mut method, _)) => {
                known::normalize(&mut method, &mut Properties::default());
                responses.push(format!("{channel} {method}"));
                match method.name() {
                    // A response on another channel may arrive slightly later.
                    "channel.flow-ok" => timeout = Duration::from_millis(400),
                    "connection.close-ok" => break,
                    "channel.close" => drop(client.send(channel, &Method::new("channel.close-ok"))),
                    "connection.close" => break,
                    _ => {}
                }
                if method.name() == "channel.close" {
                    break;
                }
            }
            Some(Incoming::End(_) | Incoming::Malformed(_)) => {
                responses.push("the socket ends".into());
                break;
            }
            None => {
                responses.push("silence".into());
                break;
            }
        }
    }
    Ok(responses)
}
