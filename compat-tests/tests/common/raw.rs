//! An AMQP client that keeps sending when a well-behaved client would wait, and reads only when the test asks it to.

use std::net::TcpStream;
use std::time::Duration;

use raw_amqp::method::{Method, Properties};
use raw_amqp::value::Arg;
use raw_amqp::{Client, HEARTBEAT, Incoming, Login};

use super::RESPONSE_TIMEOUT;

pub const CLOSE: &str = "connection.close";
pub const BLOCKED: &str = "connection.blocked";
pub const UNBLOCKED: &str = "connection.unblocked";
pub const ACK: &str = "basic.ack";

/// One connection with channel 1 open, in confirm mode.
pub struct RawClient(Client<TcpStream>);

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
    pub fn with_heartbeat(socket: TcpStream, can_be_blocked: bool, timeout: u16) -> Self {
        let login = Login {
            user: "guest",
            password: "guest",
            vhost: "/",
            capabilities: &[("connection.blocked", can_be_blocked)],
            heartbeat_seconds: timeout,
        };
        let mut client = Self(Client::open_within(socket, &login, RESPONSE_TIMEOUT).unwrap());
        client.call(&Method::new("channel.open"));
        client.call(&Method::new("confirm.select"));
        client
    }

    fn send(&mut self, method: &Method) {
        self.0.send(1, method).expect("sent");
    }

    fn call(&mut self, method: &Method) -> Method {
        self.send(method);
        self.expect(&format!("{}-ok", method.name()))
    }

    /// Publishes a persistent message to a queue by the default exchange.
    pub fn publish(&mut self, queue: &str, body: &[u8]) {
        let publish = Method::new("basic.publish").text("key", queue);
        let mut persistent = Properties::default();
        persistent.set("delivery-mode", Arg::Num(2));
        self.0.publish(1, &publish, &persistent, body).unwrap();
    }

    /// Declares a durable queue.
    pub fn declare(&mut self, queue: &str) {
        self.call(&on_queue("queue.declare", queue).bit("durable", true));
    }

    pub fn declare_non_durable(&mut self, queue: &str) {
        self.call(&on_queue("queue.declare", queue));
    }

    /// Returns a queue's numbers of ready messages and of consumers.
    pub fn counts(&mut self, queue: &str) -> (u64, u64) {
        let reply = self.call(&on_queue("queue.declare", queue).bit("passive", true));
        (reply.num_of("messages"), reply.num_of("consumers"))
    }

    pub fn send_heartbeat(&mut self) {
        self.0.send_bytes(HEARTBEAT).expect("sent");
    }

    /// Sends `basic.consume` with `no-ack`, and does not wait for the reply.
    pub fn consume_without_ack(&mut self, queue: &str) {
        self.send(&on_queue("basic.consume", queue).bit("no-ack", true));
    }

    /// Sends `queue.purge`, and does not wait for the reply.
    pub fn purge(&mut self, queue: &str) {
        self.send(&on_queue("queue.purge", queue));
    }

    /// Sends `basic.get` with `no-ack`, and does not wait for the reply.
    pub fn get_without_ack(&mut self, queue: &str) {
        self.send(&on_queue("basic.get", queue).bit("no-ack", true));
    }

    fn receive(&mut self, wait: Duration) -> Option<(Method, Option<Vec<u8>>)> {
        match self.0.receive_within(wait)? {
            Incoming::Method(_, method, content) => Some((method, content.map(|(_, body)| body))),
            Incoming::End(reason) | Incoming::Malformed(reason) => panic!("{reason}"),
        }
    }

    /// The next method, if one comes within `wait`.
    pub fn poll(&mut self, wait: Duration) -> Option<Method> {
        self.receive(wait).map(|(method, _)| method)
    }

    /// Returns the body of the next message, and skips all methods before it.
    pub fn next_body(&mut self) -> Vec<u8> {
        loop {
            if let (_, Some(body)) = self.receive(RESPONSE_TIMEOUT).expect("a frame in time") {
                return body;
            }
        }
    }

    /// The next method, which must be this one.
    pub fn expect(&mut self, name: &str) -> Method {
        let found = self.poll(RESPONSE_TIMEOUT).expect("an answer in time");
        assert_eq!(found.name(), name, "{found}");
        found
    }

    /// Waits until all messages up to this number are confirmed.
    pub fn wait_confirmed(&mut self, number: u64) {
        let mut seen = 0;
        while seen < number {
            seen = self.expect(ACK).num_of("tag");
        }
    }
}

fn on_queue(method: &str, queue: &str) -> Method {
    Method::new(method).text("queue", queue)
}
