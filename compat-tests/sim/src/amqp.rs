//! The client's side of AMQP, as far as the clients here need it: one channel, one consumer, methods as bytes.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use leveret::amqp::{PERSISTENT, encode};
use leveret::base::ChannelId;
use leveret::broker::pipe::PipeEnd;
use tokio::io::Interest;

const CHANNEL: ChannelId = ChannelId(1);
const FRAME_MAX: u32 = 131_072;
/// The property flags of a message with headers, a delivery mode and a message id.
const PROPERTY_FLAGS: u16 = 0x3080;

type Ids = (u16, u16);

/// A value in a field table.
pub enum Field {
    Text(String),
    Number(u32),
    True,
}

/// What the broker says.
#[derive(Debug)]
pub enum Heard {
    Delivered {
        tag: u64,
        again: bool,
        body: Bytes,
    },
    /// Of publishes: confirmed, or refused.
    Verdict {
        tag: u64,
        multiple: bool,
        taken: bool,
    },
    /// It has ended the consumer.
    Cancelled,
    /// It has closed the channel or the connection, and why.
    Closed(String),
    Answer(Ids),
}

/// A message of which not all has come.
struct Coming {
    tag: u64,
    again: bool,
    size: usize,
    body: BytesMut,
}

/// A connection.
pub struct Client {
    end: PipeEnd,
    input: BytesMut,
    coming: Option<Coming>,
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

/// A table of a table of flags that are on.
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
    /// Logs in and opens a channel; nothing if the node ends meanwhile.
    pub async fn open(end: PipeEnd) -> Option<Self> {
        let mut client = Self {
            end,
            input: BytesMut::new(),
            coming: None,
        };
        client.write(b"AMQP\0\0\x09\x01");
        client.answered((10, 10)).await?;
        let mut start = BytesMut::new();
        long(&mut start, &capabilities());
        short(&mut start, "PLAIN");
        long(&mut start, b"\0sim\0sim");
        short(&mut start, "en_US");
        client.send(ChannelId(0), (10, 11), &start);
        client.answered((10, 30)).await?;
        let mut tune = BytesMut::new();
        tune.put_u16(10);
        tune.put_u32(FRAME_MAX);
        tune.put_u16(0);
        client.send(ChannelId(0), (10, 31), &tune);
        client.send(ChannelId(0), (10, 40), b"\x01/\0\0");
        client.answered((10, 41)).await?;
        client.send(CHANNEL, (20, 10), &[0]);
        client.answered((20, 11)).await?;
        Some(client)
    }

    /// There is always room; what a dead node does not take is lost with it.
    fn write(&self, bytes: &[u8]) {
        drop(self.end.try_write(bytes));
    }

    fn send(&self, channel: ChannelId, (class, method): Ids, arguments: &[u8]) {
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

    /// Asks, and waits for the answer, which has the number after the question's.
    async fn ask(&mut self, ids: Ids, arguments: &[u8]) -> Option<()> {
        self.send(CHANNEL, ids, arguments);
        self.answered((ids.0, ids.1 + 1)).await
    }

    async fn answered(&mut self, ids: Ids) -> Option<()> {
        loop {
            match self.hear().await? {
                Heard::Answer(answer) if answer == ids => return Some(()),
                Heard::Closed(_) => return None,
                _ => {}
            }
        }
    }

    /// confirm.select.
    pub async fn confirms(&mut self) -> Option<()> {
        self.ask((85, 10), &[0]).await
    }

    /// queue.declare of a durable queue.
    pub async fn declare(&mut self, queue: &str, arguments: &[(&str, Field)]) -> Option<()> {
        let mut declare = BytesMut::new();
        declare.put_u16(0);
        short(&mut declare, queue);
        declare.put_u8(0b10);
        table(&mut declare, arguments);
        self.ask((50, 10), &declare).await
    }

    /// queue.purge.
    pub async fn purge(&mut self, queue: &str) -> Option<()> {
        let mut purge = BytesMut::new();
        purge.put_u16(0);
        short(&mut purge, queue);
        purge.put_u8(0);
        self.ask((50, 30), &purge).await
    }

    /// basic.consume, with at most `prefetch` unsettled; without acks if that is `None`.
    pub async fn consume(&mut self, queue: &str, prefetch: Option<u16>) -> Option<()> {
        let mut qos = BytesMut::new();
        qos.put_u32(0);
        qos.put_u16(prefetch.unwrap_or(0));
        qos.put_u8(0);
        self.ask((60, 10), &qos).await?;
        let mut consume = BytesMut::new();
        consume.put_u16(0);
        short(&mut consume, queue);
        short(&mut consume, "");
        consume.put_u8(u8::from(prefetch.is_none()) << 1);
        consume.put_u32(0);
        self.ask((60, 20), &consume).await
    }

    /// Publishes to a queue by its name.
    pub fn publish(&self, queue: &str, id: &str, headers: &[(&str, Field)], body: &str) {
        let mut publish = BytesMut::new();
        publish.put_u16(0);
        short(&mut publish, "");
        short(&mut publish, queue);
        publish.put_u8(0);
        self.send(CHANNEL, (60, 40), &publish);
        let mut properties = BytesMut::new();
        properties.put_u16(PROPERTY_FLAGS);
        table(&mut properties, headers);
        properties.put_u8(PERSISTENT);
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

    /// Waits for the broker's next word; nothing if the connection has ended. May be left and called again.
    pub async fn hear(&mut self) -> Option<Heard> {
        loop {
            while let Some((kind, payload)) = self.frame() {
                if let Some(heard) = self.take(kind, payload) {
                    return Some(heard);
                }
            }
            self.end.ready(Interest::READABLE).await.ok()?;
            if self.end.try_read_buf(&mut self.input).ok()? == 0 {
                return None;
            }
        }
    }

    /// Kind and payload of the next frame, if it is whole.
    fn frame(&mut self) -> Option<(u8, Bytes)> {
        let size = self.input.get(3..7)?.get_u32() as usize;
        if self.input.len() < size + 8 {
            return None;
        }
        let frame = self.input.split_to(size + 8).freeze();
        Some((frame[0], frame.slice(7..7 + size)))
    }

    fn take(&mut self, kind: u8, mut payload: Bytes) -> Option<Heard> {
        match kind {
            1 => return self.method((payload.get_u16(), payload.get_u16()), payload),
            2 => {
                payload.advance(4);
                if let Some(coming) = &mut self.coming {
                    coming.size = payload.get_u64() as usize;
                }
            }
            3 => {
                if let Some(coming) = &mut self.coming {
                    coming.body.extend_from_slice(&payload);
                }
            }
            _ => return None,
        }
        let whole = |coming: &mut Coming| coming.body.len() == coming.size;
        let Coming {
            tag, again, body, ..
        } = self.coming.take_if(whole)?;
        let body = body.freeze();
        Some(Heard::Delivered { tag, again, body })
    }

    fn method(&mut self, ids: Ids, mut arguments: Bytes) -> Option<Heard> {
        match ids {
            (60, 60) => {
                take_short(&mut arguments);
                self.coming = Some(Coming {
                    tag: arguments.get_u64(),
                    again: arguments.get_u8() == 1,
                    size: usize::MAX,
                    body: BytesMut::new(),
                });
                None
            }
            (60, 80 | 120) => Some(Heard::Verdict {
                tag: arguments.get_u64(),
                multiple: arguments.get_u8() & 1 == 1,
                taken: ids.1 == 80,
            }),
            (60, 30) => Some(Heard::Cancelled),
            (10, 50) | (20, 40) => {
                let code = arguments.get_u16();
                let text = take_short(&mut arguments);
                let text = String::from_utf8_lossy(&text);
                Some(Heard::Closed(format!("{code} {text}")))
            }
            _ => Some(Heard::Answer(ids)),
        }
    }
}
