//! A raw AMQP 0-9-1 client that sends exactly what a test specifies.
//!
//! It validates nothing that it sends, enforces no order and hides no response except heartbeats. It reads only when the test asks it to.
//! [`Client`] runs over any [`Stream`]: a socket, or the simulation's pipe. The crate has no dependencies, no clock and no threads.
#![allow(clippy::expect_used)]

mod frames;
pub mod method;
pub mod value;

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use frames::{BODY, Decoder, HEADER, METHOD, OVERHEAD};
pub use frames::{HEARTBEAT, Incoming, PROTOCOL_HEADER, frame};
use method::{Method, Properties};
use value::Value;

/// The transport below a [`Client`].
pub trait Stream {
    /// Sends all of `bytes`.
    fn send(&self, bytes: &[u8]) -> io::Result<()>;

    /// Waits for bytes, appends them and returns their number, which is 0 at the end of the stream. Must be cancellation safe.
    fn receive(&mut self, input: &mut Vec<u8>) -> impl Future<Output = io::Result<usize>>;
}

/// A [`Stream`] that blocks its thread, so that its futures are never pending.
pub trait Blocking: Stream {
    /// Sets the time after which [`Stream::receive`] fails with `TimedOut` or `WouldBlock`.
    fn set_timeout(&mut self, timeout: Duration);
}

impl Stream for TcpStream {
    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        Write::write_all(&mut &*self, bytes)
    }

    async fn receive(&mut self, input: &mut Vec<u8>) -> io::Result<usize> {
        let mut buffer = [0; 4096];
        let count = self.read(&mut buffer)?;
        input.extend(&buffer[..count]);
        Ok(count)
    }
}

impl Blocking for TcpStream {
    fn set_timeout(&mut self, timeout: Duration) {
        self.set_read_timeout(Some(timeout)).expect("a timeout");
    }
}

/// What a client says in the handshake. It accepts the limits that the broker proposes.
pub struct Login<'a> {
    pub user: &'a str,
    pub password: &'a str,
    pub vhost: &'a str,
    pub capabilities: &'a [(&'a str, bool)],
    /// The heartbeat timeout, or 0 for none. The test sends each [`HEARTBEAT`] itself.
    pub heartbeat_seconds: u16,
}

/// An open connection. Its errors are texts for a test's output.
pub struct Client<S> {
    stream: S,
    decoder: Decoder,
    frame_max: usize,
    has_ended: bool,
}

impl<S: Stream> Client<S> {
    /// Logs in and opens the virtual host. An error includes the broker's reply, if any.
    pub async fn open(stream: S, login: &Login<'_>) -> Result<Self, String> {
        let mut client = Self {
            stream,
            decoder: Decoder::default(),
            frame_max: 0,
            has_ended: false,
        };
        client.send_bytes(PROTOCOL_HEADER)?;
        client.expect("connection.start").await?;
        let flag = |&(name, is_set): &(&str, bool)| (name.to_owned(), Value::Bool(is_set));
        let capabilities = Value::Table(login.capabilities.iter().map(flag).collect());
        let start = Method::new("connection.start-ok")
            .table("properties", vec![("capabilities".into(), capabilities)])
            .text("mechanism", "PLAIN")
            .text("response", &format!("\0{}\0{}", login.user, login.password))
            .text("locale", "en_US");
        client.send(0, &start)?;
        let tune = client.expect("connection.tune").await?;
        client.frame_max = usize::try_from(tune.num_of("frame-max")).expect("32 bits");
        let tuned = Method::new("connection.tune-ok")
            .num("channel-max", tune.num_of("channel-max"))
            .num("frame-max", tune.num_of("frame-max"))
            .num("heartbeat", login.heartbeat_seconds.into());
        client.send(0, &tuned)?;
        let open = Method::new("connection.open").text("vhost", login.vhost);
        client.send(0, &open)?;
        client.expect("connection.open-ok").await?;
        Ok(client)
    }

    async fn expect(&mut self, name: &str) -> Result<Method, String> {
        match self.receive().await {
            Some(Incoming::Method(0, method, _)) if method.name() == name => Ok(method),
            Some(Incoming::Method(_, method, _)) => Err(format!("{name} awaited, got {method}")),
            Some(Incoming::End(reason) | Incoming::Malformed(reason)) => {
                Err(format!("{name} awaited: {reason}"))
            }
            None => Err(format!("{name} did not come")),
        }
    }

    /// Returns the next event, or `None` if the stream has timed out. Cancellation safe.
    pub async fn receive(&mut self) -> Option<Incoming> {
        if self.has_ended {
            return Some(Incoming::End("ended before".into()));
        }
        let last = loop {
            match self.decoder.next() {
                Ok(None) => {}
                Ok(method) => return method,
                Err(reason) => break Incoming::Malformed(reason),
            }
            let received = self.stream.receive(self.decoder.input()).await;
            match received.map_err(|error| error.kind()) {
                Ok(1..) | Err(ErrorKind::Interrupted) => {}
                Err(ErrorKind::WouldBlock | ErrorKind::TimedOut) => return None,
                Ok(0) | Err(_) => break self.decoder.end(),
            }
        };
        self.has_ended = true;
        Some(last)
    }

    /// Sends a method.
    pub fn send(&self, channel: u16, method: &Method) -> Result<(), String> {
        self.send_bytes(&frame(METHOD, channel, &method.payload()))
    }

    /// Sends a method with content, splitting the body by the negotiated frame size.
    pub fn publish(
        &self,
        channel: u16,
        method: &Method,
        properties: &Properties,
        body: &[u8],
    ) -> Result<(), String> {
        let header = properties.payload(body.len() as u64);
        let mut out = frame(METHOD, channel, &method.payload());
        out.append(&mut frame(HEADER, channel, &header));
        // A `frame_max` of 0 sets no limit.
        for part in body.chunks(self.frame_max.checked_sub(OVERHEAD).unwrap_or(usize::MAX)) {
            out.append(&mut frame(BODY, channel, part));
        }
        self.send_bytes(&out)
    }

    /// Sends bytes, which need not be frames.
    pub fn send_bytes(&self, bytes: &[u8]) -> Result<(), String> {
        self.stream.send(bytes).map_err(|error| error.to_string())
    }
}

impl<S: Blocking> Client<S> {
    /// The blocking form of [`Self::open`].
    pub fn open_within(mut stream: S, login: &Login, timeout: Duration) -> Result<Self, String> {
        stream.set_timeout(timeout);
        complete(Self::open(stream, login))
    }

    /// The blocking form of [`Self::receive`].
    pub fn receive_within(&mut self, timeout: Duration) -> Option<Incoming> {
        self.stream.set_timeout(timeout);
        complete(self.receive())
    }
}

fn complete<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => unreachable!("a blocking stream is never pending"),
    }
}
