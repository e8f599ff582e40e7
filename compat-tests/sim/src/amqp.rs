//! The simulation's AMQP client, with one channel and one consumer.

use std::io;

use bytes::{Bytes, BytesMut};
use leveret::amqp::PERSISTENT;
use leveret::broker::pipe::PipeEnd;
use raw_amqp::method::{Method, Properties};
use raw_amqp::value::{Arg, Table, Value};
use raw_amqp::{Login, Stream};
use tokio::io::Interest;

const CHANNEL: u16 = 1;

/// A value in a field table.
pub enum Field {
    Text(String),
    Number(u32),
    True,
}

pub const GET_EMPTY: &str = "basic.get-empty";
pub const CANCEL_OK: &str = "basic.cancel-ok";
pub const COMMIT_OK: &str = "tx.commit-ok";
const CONSUMER_TAG: &str = "consumer";

/// A method or delivery from the broker.
#[derive(Debug)]
pub enum Incoming {
    Delivered {
        tag: u64,
        redelivered: bool,
        body: Bytes,
    },
    /// A publisher confirm: `basic.ack` or `basic.nack`.
    Confirm {
        tag: u64,
        multiple: bool,
        acked: bool,
    },
    /// The broker cancelled the consumer.
    Cancelled,
    /// The broker closed the channel or the connection, for this reason.
    Closed(String),
    /// Any other method, by its name.
    Reply(&'static str),
}

struct Pipe(PipeEnd);

impl Stream for Pipe {
    /// Never blocks, because the pipe is unbounded in this direction. Bytes for a dead node are lost.
    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        drop(self.0.try_write(bytes));
        Ok(())
    }

    async fn receive(&mut self, input: &mut Vec<u8>) -> io::Result<usize> {
        self.0.ready(Interest::READABLE).await?;
        let mut bytes = BytesMut::new();
        let count = self.0.try_read_buf(&mut bytes)?;
        input.extend_from_slice(&bytes);
        Ok(count)
    }
}

/// A connection.
pub struct Client(raw_amqp::Client<Pipe>);

fn table(fields: &[(&str, Field)]) -> Table {
    let entry = |(name, field): &(&str, Field)| {
        let value = match field {
            Field::Text(text) => Value::Text(text.clone()),
            Field::Number(number) => Value::I64((*number).into()),
            Field::True => Value::Bool(true),
        };
        ((*name).to_owned(), value)
    };
    fields.iter().map(entry).collect()
}

impl Client {
    /// Logs in and opens a channel. Returns `None` if the connection ends first.
    pub async fn open(end: PipeEnd) -> Option<Self> {
        let login = Login {
            user: "sim",
            password: "sim",
            vhost: "/",
            capabilities: &[
                ("consumer_cancel_notify", true),
                ("publisher_confirms", true),
                ("basic.nack", true),
            ],
            heartbeat_seconds: 0,
        };
        let mut client = Self(raw_amqp::Client::open(Pipe(end), &login).await.ok()?);
        client.call(Method::new("channel.open")).await?;
        Some(client)
    }

    fn send(&self, method: Method) {
        drop(self.0.send(CHANNEL, &method));
    }

    /// Sends a method and waits for its reply.
    async fn call(&mut self, method: Method) -> Option<()> {
        let reply = format!("{}-ok", method.name());
        self.send(method);
        self.await_reply(&reply).await
    }

    async fn await_reply(&mut self, name: &str) -> Option<()> {
        loop {
            match self.receive().await? {
                Incoming::Reply(reply) if reply == name => return Some(()),
                Incoming::Closed(_) => return None,
                _ => {}
            }
        }
    }

    /// confirm.select.
    pub async fn enable_confirms(&mut self) -> Option<()> {
        self.call(Method::new("confirm.select")).await
    }

    /// tx.select.
    pub async fn enable_transactions(&mut self) -> Option<()> {
        self.call(Method::new("tx.select")).await
    }

    /// tx.commit. Returns `None` if the broker has refused it, or the connection has ended.
    pub async fn commit(&mut self) -> Option<()> {
        self.call(Method::new("tx.commit")).await
    }

    /// Sends tx.commit. Deliveries may arrive before [`COMMIT_OK`].
    pub fn begin_commit(&self) {
        self.send(Method::new("tx.commit"));
    }

    /// connection.close.
    pub async fn close(mut self) -> Option<()> {
        let close = Method::new("connection.close").num("code", 200);
        drop(self.0.send(0, &close));
        self.await_reply("connection.close-ok").await
    }

    /// exchange.declare of a durable exchange.
    pub async fn declare_exchange(
        &mut self,
        name: &str,
        kind: &str,
        arguments: &[(&str, Field)],
    ) -> Option<()> {
        let declare = Method::new("exchange.declare")
            .text("exchange", name)
            .text("type", kind)
            .bit("durable", true);
        self.call(declare.table("arguments", table(arguments)))
            .await
    }

    /// queue.declare of a durable queue.
    pub async fn declare(&mut self, queue: &str, arguments: &[(&str, Field)]) -> Option<()> {
        let declare = Method::new("queue.declare")
            .text("queue", queue)
            .bit("durable", true)
            .table("arguments", table(arguments));
        self.call(declare).await
    }

    /// Adds or removes a binding.
    pub async fn set_binding(
        &mut self,
        (queue, exchange): (&str, &str),
        key: &str,
        exists: bool,
    ) -> Option<()> {
        let method = Method::new(if exists { "queue.bind" } else { "queue.unbind" })
            .text("queue", queue)
            .text("exchange", exchange)
            .text("key", key);
        self.call(method).await
    }

    /// Publishes a mandatory message in confirm mode, and returns whether it was routed.
    pub async fn is_routed(&mut self, exchange: &str, key: &str) -> Option<bool> {
        let publish = Method::new("basic.publish")
            .text("exchange", exchange)
            .text("key", key)
            .bit("mandatory", true);
        let (properties, mut is_routed) = (Properties::default(), true);
        drop(self.0.publish(CHANNEL, &publish, &properties, b"probe"));
        loop {
            match self.receive().await? {
                Incoming::Reply("basic.return") => is_routed = false,
                Incoming::Confirm { .. } => return Some(is_routed),
                _ => return None,
            }
        }
    }

    /// queue.purge.
    pub async fn purge(&mut self, queue: &str) -> Option<()> {
        let purge = Method::new("queue.purge").text("queue", queue);
        self.call(purge).await
    }

    /// basic.consume, with at most `prefetch` unsettled; without acks if that is `None`.
    pub async fn consume(&mut self, queue: &str, prefetch: Option<u16>) -> Option<()> {
        self.consume_with(queue, prefetch, &[]).await
    }

    /// Like [`Self::consume`], with consumer arguments.
    pub async fn consume_with(
        &mut self,
        queue: &str,
        prefetch: Option<u16>,
        arguments: &[(&str, Field)],
    ) -> Option<()> {
        let qos = Method::new("basic.qos").num("count", prefetch.unwrap_or(0).into());
        self.call(qos).await?;
        let consume = Method::new("basic.consume")
            .text("queue", queue)
            .text("consumer", CONSUMER_TAG)
            .bit("no-ack", prefetch.is_none())
            .table("arguments", table(arguments));
        self.call(consume).await
    }

    /// Sends basic.cancel. Deliveries may arrive until [`CANCEL_OK`].
    pub fn cancel(&self) {
        self.send(Method::new("basic.cancel").text("consumer", CONSUMER_TAG));
    }

    /// Sends basic.get with an acknowledgement. The response is a delivery, or [`GET_EMPTY`].
    pub fn get(&self, queue: &str) {
        self.send(Method::new("basic.get").text("queue", queue));
    }

    /// Publishes to a queue by its name. Priority 0 is sent as none.
    pub fn publish(
        &self,
        (exchange, key): (&str, &str),
        id: &str,
        priority: u8,
        headers: &[(&str, Field)],
        body: &str,
    ) {
        let publish = Method::new("basic.publish")
            .text("exchange", exchange)
            .text("key", key);
        let mut properties = Properties::default();
        properties.set("headers", Arg::Table(table(headers)));
        properties.set("delivery-mode", Arg::Num(PERSISTENT.into()));
        if priority > 0 {
            properties.set("priority", Arg::Num(priority.into()));
        }
        properties.set("message-id", Arg::Text(id.into()));
        let body = body.as_bytes();
        drop(self.0.publish(CHANNEL, &publish, &properties, body));
    }

    pub fn ack(&self, tag: u64) {
        self.send(Method::new("basic.ack").num("tag", tag));
    }

    pub fn nack(&self, tag: u64, requeue: bool) {
        let nack = Method::new("basic.nack").num("tag", tag);
        self.send(nack.bit("requeue", requeue));
    }

    /// Waits for the next method or delivery. Returns `None` if the connection has ended. Cancellation safe.
    pub async fn receive(&mut self) -> Option<Incoming> {
        let (method, content) = match self.0.receive().await? {
            raw_amqp::Incoming::Method(_, method, content) => (method, content),
            raw_amqp::Incoming::End(_) => return None,
            raw_amqp::Incoming::Malformed(reason) => panic!("the broker sent {reason}"),
        };
        Some(match method.name() {
            "basic.deliver" | "basic.get-ok" => Incoming::Delivered {
                tag: method.num_of("tag"),
                redelivered: method.has("redelivered"),
                body: content.expect("a delivery has content").1.into(),
            },
            name @ ("basic.ack" | "basic.nack") => Incoming::Confirm {
                tag: method.num_of("tag"),
                multiple: method.has("multiple"),
                acked: name == "basic.ack",
            },
            "basic.cancel" => Incoming::Cancelled,
            "connection.close" | "channel.close" => {
                let (code, text) = (method.num_of("code"), method.text_of("text"));
                Incoming::Closed(format!("{code} {text}"))
            }
            name => Incoming::Reply(name),
        })
    }
}
