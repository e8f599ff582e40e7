//! A minimal AMQP client for the simulation, with one channel and one consumer.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use leveret::amqp::{PERSISTENT, encode};
use leveret::base::ChannelId;
use leveret::broker::pipe::PipeEnd;
use tokio::io::Interest;

const CHANNEL: ChannelId = ChannelId(1);
const FRAME_MAX: u32 = 131_072;
/// The property flags of a message with headers, a delivery mode and a message id.
const PROPERTY_FLAGS: u16 = 0x3080;
const PRIORITY_FLAG: u16 = 0x0800;

type MethodId = (u16, u16);

/// A value in a field table.
pub enum Field {
    Text(String),
    Number(u32),
    True,
}

pub const GET_EMPTY: MethodId = (60, 72);
pub const CANCEL_OK: MethodId = (60, 31);
pub const COMMIT_OK: MethodId = (90, 21);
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
    Reply(MethodId),
}

/// A delivery whose body has not completely arrived.
struct PartialDelivery {
    tag: u64,
    redelivered: bool,
    size: usize,
    body: BytesMut,
}

/// A connection.
pub struct Client {
    end: PipeEnd,
    input: BytesMut,
    partial: Option<PartialDelivery>,
}

fn short(out: &mut BytesMut, text: &str) {
    out.put_u8(text.len() as u8);
    out.put_slice(text.as_bytes());
}

fn long(out: &mut BytesMut, text: &[u8]) {
    out.put_u32(text.len() as u32);
    out.put_slice(text);
}

fn table(out: &mut BytesMut, fields: &[(&str, Field)]) {
    let mut table = BytesMut::new();
    for (name, value) in fields {
        short(&mut table, name);
        match value {
            Field::Text(text) => {
                table.put_u8(b'S');
                long(&mut table, text.as_bytes());
            }
            Field::Number(number) => {
                table.put_u8(b'l');
                table.put_i64(i64::from(*number));
            }
            Field::True => table.put_slice(b"t\x01"),
        }
    }
    long(out, &table);
}

fn take_short(from: &mut Bytes) -> Bytes {
    let length = usize::from(from.get_u8());
    from.split_to(length)
}

/// Builds the client properties, which contain only the `capabilities` table.
fn capabilities() -> BytesMut {
    let mut flags = BytesMut::new();
    for name in ["consumer_cancel_notify", "publisher_confirms", "basic.nack"] {
        short(&mut flags, name);
        flags.put_slice(b"t\x01");
    }
    let mut table = BytesMut::new();
    short(&mut table, "capabilities");
    table.put_u8(b'F');
    long(&mut table, &flags);
    table
}

impl Client {
    /// Logs in and opens a channel. Returns `None` if the connection ends first.
    pub async fn open(end: PipeEnd) -> Option<Self> {
        let mut client = Self {
            end,
            input: BytesMut::new(),
            partial: None,
        };
        client.write(b"AMQP\0\0\x09\x01");
        client.await_reply((10, 10)).await?;
        let mut start = BytesMut::new();
        long(&mut start, &capabilities());
        short(&mut start, "PLAIN");
        long(&mut start, b"\0sim\0sim");
        short(&mut start, "en_US");
        client.send(ChannelId(0), (10, 11), &start);
        client.await_reply((10, 30)).await?;
        let mut tune = BytesMut::new();
        tune.put_u16(10);
        tune.put_u32(FRAME_MAX);
        tune.put_u16(0);
        client.send(ChannelId(0), (10, 31), &tune);
        client.send(ChannelId(0), (10, 40), b"\x01/\0\0");
        client.await_reply((10, 41)).await?;
        client.send(CHANNEL, (20, 10), &[0]);
        client.await_reply((20, 11)).await?;
        Some(client)
    }

    /// Writes without blocking, because the pipe is unbounded in this direction. Bytes for a dead node are lost.
    fn write(&self, bytes: &[u8]) {
        drop(self.end.try_write(bytes));
    }

    fn send(&self, channel: ChannelId, (class, method): MethodId, arguments: &[u8]) {
        let mut frame = BytesMut::new();
        frame.put_u8(1);
        frame.put_u16(channel.0);
        frame.put_u32(arguments.len() as u32 + 4);
        frame.put_u16(class);
        frame.put_u16(method);
        frame.put_slice(arguments);
        frame.put_u8(0xCE);
        self.write(&frame);
    }

    /// Sends a method and waits for its reply, which has the next method ID.
    async fn call(&mut self, ids: MethodId, arguments: &[u8]) -> Option<()> {
        self.send(CHANNEL, ids, arguments);
        self.await_reply((ids.0, ids.1 + 1)).await
    }

    async fn await_reply(&mut self, ids: MethodId) -> Option<()> {
        loop {
            match self.receive().await? {
                Incoming::Reply(reply) if reply == ids => return Some(()),
                Incoming::Closed(_) => return None,
                _ => {}
            }
        }
    }

    /// confirm.select.
    pub async fn enable_confirms(&mut self) -> Option<()> {
        self.call((85, 10), &[0]).await
    }

    /// tx.select.
    pub async fn enable_transactions(&mut self) -> Option<()> {
        self.call((90, 10), &[]).await
    }

    /// tx.commit. Returns `None` if the broker has refused it, or the connection has ended.
    pub async fn commit(&mut self) -> Option<()> {
        self.call((90, 20), &[]).await
    }

    /// Sends tx.commit. Deliveries may arrive before [`COMMIT_OK`].
    pub fn begin_commit(&self) {
        self.send(CHANNEL, (90, 20), &[]);
    }

    /// connection.close.
    pub async fn close(mut self) -> Option<()> {
        self.send(ChannelId(0), (10, 50), &[0, 200, 0, 0, 0, 0, 0]);
        self.await_reply((10, 51)).await
    }

    /// exchange.declare of a durable exchange.
    pub async fn declare_exchange(
        &mut self,
        name: &str,
        kind: &str,
        arguments: &[(&str, Field)],
    ) -> Option<()> {
        let mut declare = BytesMut::new();
        declare.put_u16(0);
        short(&mut declare, name);
        short(&mut declare, kind);
        declare.put_u8(0b10);
        table(&mut declare, arguments);
        self.call((40, 10), &declare).await
    }

    /// queue.declare of a durable queue.
    pub async fn declare(&mut self, queue: &str, arguments: &[(&str, Field)]) -> Option<()> {
        let mut declare = BytesMut::new();
        declare.put_u16(0);
        short(&mut declare, queue);
        declare.put_u8(0b10);
        table(&mut declare, arguments);
        self.call((50, 10), &declare).await
    }

    /// Adds or removes a binding.
    pub async fn set_binding(
        &mut self,
        (queue, exchange): (&str, &str),
        key: &str,
        exists: bool,
    ) -> Option<()> {
        let mut bind = BytesMut::new();
        bind.put_u16(0);
        [queue, exchange, key]
            .iter()
            .for_each(|name| short(&mut bind, name));
        bind.extend(exists.then_some(0));
        table(&mut bind, &[]);
        self.call((50, if exists { 20 } else { 50 }), &bind).await
    }

    /// Publishes a mandatory message in confirm mode, and returns whether it was routed.
    pub async fn is_routed(&mut self, exchange: &str, key: &str) -> Option<bool> {
        let (mut publish, mut content, mut is_routed) = (BytesMut::new(), BytesMut::new(), true);
        publish.put_u16(0);
        short(&mut publish, exchange);
        short(&mut publish, key);
        publish.put_u8(1);
        self.send(CHANNEL, (60, 40), &publish);
        encode::content(&mut content, CHANNEL, FRAME_MAX, &[0, 0], b"probe");
        self.write(&content);
        loop {
            match self.receive().await? {
                Incoming::Reply((60, 50)) => is_routed = false,
                Incoming::Confirm { .. } => return Some(is_routed),
                _ => return None,
            }
        }
    }

    /// queue.purge.
    pub async fn purge(&mut self, queue: &str) -> Option<()> {
        let mut purge = BytesMut::new();
        purge.put_u16(0);
        short(&mut purge, queue);
        purge.put_u8(0);
        self.call((50, 30), &purge).await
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
        let mut qos = BytesMut::new();
        qos.put_u32(0);
        qos.put_u16(prefetch.unwrap_or(0));
        qos.put_u8(0);
        self.call((60, 10), &qos).await?;
        let mut consume = BytesMut::new();
        consume.put_u16(0);
        short(&mut consume, queue);
        short(&mut consume, CONSUMER_TAG);
        consume.put_u8(u8::from(prefetch.is_none()) << 1);
        table(&mut consume, arguments);
        self.call((60, 20), &consume).await
    }

    /// Sends basic.cancel. Deliveries may arrive until [`CANCEL_OK`].
    pub fn cancel(&self) {
        let mut cancel = BytesMut::new();
        short(&mut cancel, CONSUMER_TAG);
        cancel.put_u8(0);
        self.send(CHANNEL, (60, 30), &cancel);
    }

    /// Sends basic.get with an acknowledgement. The response is a delivery, or [`GET_EMPTY`].
    pub fn get(&self, queue: &str) {
        let mut get = BytesMut::new();
        get.put_u16(0);
        short(&mut get, queue);
        get.put_u8(0);
        self.send(CHANNEL, (60, 70), &get);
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
        let mut publish = BytesMut::new();
        publish.put_u16(0);
        short(&mut publish, exchange);
        short(&mut publish, key);
        publish.put_u8(0);
        self.send(CHANNEL, (60, 40), &publish);
        let mut properties = BytesMut::new();
        properties.put_u16(PROPERTY_FLAGS | if priority > 0 { PRIORITY_FLAG } else { 0 });
        table(&mut properties, headers);
        properties.put_u8(PERSISTENT);
        properties.extend((priority > 0).then_some(priority));
        short(&mut properties, id);
        let mut content = BytesMut::new();
        encode::content(
            &mut content,
            CHANNEL,
            FRAME_MAX,
            &properties,
            body.as_bytes(),
        );
        self.write(&content);
    }

    pub fn ack(&self, tag: u64) {
        let mut ack = BytesMut::new();
        encode::ack(&mut ack, CHANNEL, tag, false);
        self.write(&ack);
    }

    pub fn nack(&self, tag: u64, requeue: bool) {
        let mut nack = BytesMut::new();
        encode::nack(&mut nack, CHANNEL, tag, false, requeue);
        self.write(&nack);
    }

    /// Waits for the next method or delivery. Returns `None` if the connection has ended. Cancellation safe.
    pub async fn receive(&mut self) -> Option<Incoming> {
        loop {
            while let Some((kind, payload)) = self.frame() {
                if let Some(incoming) = self.handle_frame(kind, payload) {
                    return Some(incoming);
                }
            }
            self.end.ready(Interest::READABLE).await.ok()?;
            if self.end.try_read_buf(&mut self.input).ok()? == 0 {
                return None;
            }
        }
    }

    /// Returns the type and payload of the next frame, if it is complete.
    fn frame(&mut self) -> Option<(u8, Bytes)> {
        let size = self.input.get(3..7)?.get_u32() as usize;
        if self.input.len() < size + 8 {
            return None;
        }
        let frame = self.input.split_to(size + 8).freeze();
        Some((frame[0], frame.slice(7..7 + size)))
    }

    fn handle_frame(&mut self, kind: u8, mut payload: Bytes) -> Option<Incoming> {
        match kind {
            1 => return self.handle_method((payload.get_u16(), payload.get_u16()), payload),
            2 => {
                payload.advance(4);
                if let Some(partial) = &mut self.partial {
                    partial.size = payload.get_u64() as usize;
                }
            }
            3 => {
                if let Some(partial) = &mut self.partial {
                    partial.body.extend_from_slice(&payload);
                }
            }
            _ => return None,
        }
        let is_complete = |partial: &mut PartialDelivery| partial.body.len() == partial.size;
        let PartialDelivery {
            tag,
            redelivered,
            body,
            ..
        } = self.partial.take_if(is_complete)?;
        let body = body.freeze();
        Some(Incoming::Delivered {
            tag,
            redelivered,
            body,
        })
    }

    fn handle_method(&mut self, ids: MethodId, mut arguments: Bytes) -> Option<Incoming> {
        match ids {
            (60, 60 | 71) => {
                if ids.1 == 60 {
                    take_short(&mut arguments);
                }
                self.partial = Some(PartialDelivery {
                    tag: arguments.get_u64(),
                    redelivered: arguments.get_u8() == 1,
                    size: usize::MAX,
                    body: BytesMut::new(),
                });
                None
            }
            (60, 80 | 120) => Some(Incoming::Confirm {
                tag: arguments.get_u64(),
                multiple: arguments.get_u8() & 1 == 1,
                acked: ids.1 == 80,
            }),
            (60, 30) => Some(Incoming::Cancelled),
            (10, 50) | (20, 40) => {
                let code = arguments.get_u16();
                let text = take_short(&mut arguments);
                let text = String::from_utf8_lossy(&text);
                Some(Incoming::Closed(format!("{code} {text}")))
            }
            _ => Some(Incoming::Reply(ids)),
        }
    }
}
