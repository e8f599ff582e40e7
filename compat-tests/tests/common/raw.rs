//! A raw AMQP client that keeps sending when a well-behaved client would wait. Frames, class IDs and method IDs follow the AMQP 0-9-1
//! specification.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::RESPONSE_TIMEOUT;

pub const CLOSE: (u16, u16) = (10, 50);
pub const BLOCKED: (u16, u16) = (10, 60);
pub const UNBLOCKED: (u16, u16) = (10, 61);
pub const ACK: (u16, u16) = (60, 80);

/// One connection with channel 1 open, in confirm mode.
pub struct RawClient {
    socket: TcpStream,
    input: Vec<u8>,
}

/// A method: its class and number, and its arguments.
#[derive(Debug)]
pub struct Method {
    pub id: (u16, u16),
    pub arguments: Vec<u8>,
}

fn short(text: &str) -> Vec<u8> {
    let mut out = vec![u8::try_from(text.len()).unwrap()];
    out.extend(text.as_bytes());
    out
}

fn long(bytes: &[u8]) -> Vec<u8> {
    let mut out = u32::try_from(bytes.len()).unwrap().to_be_bytes().to_vec();
    out.extend(bytes);
    out
}

fn frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    let mut out = vec![kind];
    out.extend(channel.to_be_bytes());
    out.extend(long(payload));
    out.push(0xCE);
    out
}

fn method(channel: u16, (class, number): (u16, u16), arguments: &[&[u8]]) -> Vec<u8> {
    let mut payload = class.to_be_bytes().to_vec();
    payload.extend(number.to_be_bytes());
    payload.extend(arguments.concat());
    frame(1, channel, &payload)
}

impl RawClient {
    /// Connects as guest. `can_be_blocked`: whether it announces that it understands connection.blocked.
    pub fn connect(port: u16, can_be_blocked: bool) -> Self {
        let socket = TcpStream::connect(("127.0.0.1", port)).expect("connected");
        Self::from_socket(socket, can_be_blocked)
    }

    /// Like [`Self::connect`], over an existing socket.
    pub fn from_socket(socket: TcpStream, can_be_blocked: bool) -> Self {
        Self::with_heartbeat(socket, can_be_blocked, 0)
    }

    /// Like [`Self::from_socket`], with a heartbeat timeout in seconds.
    pub fn with_heartbeat(socket: TcpStream, can_be_blocked: bool, timeout: u8) -> Self {
        let mut client = Self {
            socket,
            input: Vec::new(),
        };
        client.send(b"AMQP\x00\x00\x09\x01");
        client.expect((10, 10));
        let mut capabilities = short("connection.blocked");
        capabilities.extend([b't', u8::from(can_be_blocked)]);
        let mut properties = short("capabilities");
        properties.push(b'F');
        properties.extend(long(&capabilities));
        let (mechanism, response) = (short("PLAIN"), long(b"\0guest\0guest"));
        client.send(&method(
            0,
            (10, 11),
            &[&long(&properties), &mechanism, &response, &short("en_US")],
        ));
        let tune = client.expect((10, 30));
        // Accept the proposed limits.
        let tuned = [&tune.arguments[..6], &[0, timeout]].concat();
        client.send(&method(0, (10, 31), &[&tuned]));
        client.send(&method(0, (10, 40), &[&short("/"), &[0, 0]]));
        client.expect((10, 41));
        client.send(&method(1, (20, 10), &[&[0]]));
        client.expect((20, 11));
        client.send(&method(1, (85, 10), &[&[0]]));
        client.expect((85, 11));
        client
    }

    fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).expect("sent");
    }

    /// Publishes a persistent message to a queue by the default exchange.
    pub fn publish(&mut self, queue: &str, body: &[u8]) {
        let mut out = method(1, (60, 40), &[&[0, 0], &short(""), &short(queue), &[0]]);
        let mut header = 60_u16.to_be_bytes().to_vec();
        header.extend([0, 0]);
        header.extend((body.len() as u64).to_be_bytes());
        // Only delivery-mode, 2.
        header.extend([0x10, 0x00, 2]);
        out.extend(frame(2, 1, &header));
        out.extend(frame(3, 1, body));
        self.send(&out);
    }

    /// Declares a durable queue.
    pub fn declare(&mut self, queue: &str) {
        self.declare_with(queue, 2);
    }

    pub fn declare_non_durable(&mut self, queue: &str) {
        self.declare_with(queue, 0);
    }

    /// Returns a queue's numbers of ready messages and of consumers.
    pub fn counts(&mut self, queue: &str) -> (u32, u32) {
        let arguments = self.declare_with(queue, 1).arguments;
        let number = |from_end: usize| {
            u32::from_be_bytes(
                arguments[arguments.len() - from_end..][..4]
                    .try_into()
                    .unwrap(),
            )
        };
        (number(8), number(4))
    }

    fn declare_with(&mut self, queue: &str, flags: u8) -> Method {
        self.send(&method(
            1,
            (50, 10),
            &[&[0, 0], &short(queue), &[flags], &long(&[])],
        ));
        self.expect((50, 11))
    }

    pub fn send_heartbeat(&mut self) {
        self.send(&frame(8, 0, &[]));
    }

    /// Sends `basic.consume` with `no-ack`, and does not wait for the reply.
    pub fn consume_without_ack(&mut self, queue: &str) {
        self.send(&method(
            1,
            (60, 20),
            &[&[0, 0], &short(queue), &short(""), &[2], &long(&[])],
        ));
    }

    /// Sends `queue.purge`, and does not wait for the reply.
    pub fn purge(&mut self, queue: &str) {
        self.send(&method(1, (50, 30), &[&[0, 0], &short(queue), &[0]]));
    }

    /// Sends `basic.get` with `no-ack`, and does not wait for the reply.
    pub fn get_without_ack(&mut self, queue: &str) {
        self.send(&method(1, (60, 70), &[&[0, 0], &short(queue), &[1]]));
    }

    /// The next method, if one comes within `wait`.
    pub fn poll(&mut self, wait: Duration) -> Option<Method> {
        self.socket.set_read_timeout(Some(wait)).expect("a timeout");
        loop {
            if let Some(found) = self.take_method() {
                return Some(found);
            }
            let mut buffer = [0; 4096];
            match self.socket.read(&mut buffer) {
                Ok(0) => panic!("the broker closed the connection"),
                Ok(count) => self.input.extend(&buffer[..count]),
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
                {
                    return None;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    fn take_method(&mut self) -> Option<Method> {
        let head: [u8; 7] = *self.input.first_chunk()?;
        let size = u32::from_be_bytes([head[3], head[4], head[5], head[6]]) as usize;
        let end = 7 + size + 1;
        if self.input.len() < end {
            return None;
        }
        let bytes: Vec<u8> = self.input.drain(..end).collect();
        if bytes == frame(8, 0, &[]) {
            return self.take_method();
        }
        assert_eq!((bytes[0], bytes[end - 1]), (1, 0xCE), "a method frame");
        let word = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        Some(Method {
            id: (word(7), word(9)),
            arguments: bytes[11..end - 1].to_vec(),
        })
    }

    /// Returns the payload of the next content body frame, and skips all frames before it.
    pub fn next_body(&mut self) -> Vec<u8> {
        self.socket
            .set_read_timeout(Some(RESPONSE_TIMEOUT))
            .expect("a timeout");
        loop {
            let head = self.read_exactly(7);
            let mut payload = self.read_exactly(
                u32::from_be_bytes([head[3], head[4], head[5], head[6]]) as usize + 1,
            );
            payload.pop();
            if head[0] == 3 {
                return payload;
            }
        }
    }

    fn read_exactly(&mut self, count: usize) -> Vec<u8> {
        let buffered = count.min(self.input.len());
        let mut bytes = vec![0; count];
        bytes[..buffered].copy_from_slice(self.input.drain(..buffered).as_slice());
        self.socket
            .read_exact(&mut bytes[buffered..])
            .expect("a frame in time");
        bytes
    }

    /// The next method, which must be this one.
    pub fn expect(&mut self, id: (u16, u16)) -> Method {
        let found = self.poll(RESPONSE_TIMEOUT).expect("an answer in time");
        assert_eq!(found.id, id, "{found:?}");
        found
    }

    /// Waits until all messages up to this number are confirmed.
    pub fn wait_confirmed(&mut self, number: u64) {
        let mut seen = 0;
        while seen < number {
            let ack = self.expect(ACK);
            seen = u64::from_be_bytes(*ack.arguments.first_chunk().unwrap());
        }
    }
}
