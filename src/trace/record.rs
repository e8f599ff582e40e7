//! A record as it is written: neighbours of one kind and one millisecond that have most of what is known in common.
//!
//! | bytes | what |
//! | --- | --- |
//! | u32 | length of what follows the crc |
//! | u32 | crc32 of it |
//! | u8 | [`Kind`], and [`RUN`] |
//! | u64 | time, ms since 1970 |
//! | blob | fields that all of them have |
//! | events | of each a blob, the uid of its message, empty if it is an event of a queue; then a u32 and so many bytes of fields |
//!
//! A field is a u8 that says which, then a varint if its high bit is set, otherwise a blob. Without [`RUN`] a record is one event:
//! behind the time its uid, then its fields to the end. An event may stand for several: [`Field::Times`], [`Field::Tails`].
//!
//! Invariants: a field or kind that a release does not know is passed over, so both may be added without a new version.
//! The length is written with the record, the crc when its batch goes to the file.

use std::ops::Range;

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::Millis;
use leveret_base::coding::{Reader, Writer as _};

use super::Uid;

/// Length and crc.
const FRAME: usize = 8;
/// Kind and time.
const HEAD: usize = 9;
/// Marks a record of several events.
const RUN: u8 = 0x80;
/// An event stands for no more messages.
pub(super) const TIMES_MAX: u64 = 1 << 20;
/// No record is longer: what is read behind it is no record.
pub(super) const RECORD_BYTES_MAX: usize = 1 << 20;

macro_rules! table {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $code:literal $text:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum $name { $($(#[$doc])* $variant = $code,)* }

        impl $name {
            /// As answers name it.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }

            fn of(code: u8) -> Option<Self> {
                match code { $($code => Some(Self::$variant),)* _ => None }
            }
        }
    };
}

table! {
    /// What happened.
    Kind {
        /// A client published it, or a dead letter came where it is traced.
        Published = 1 "published",
        /// No queue took it, and its publisher got it back.
        Returned = 2 "returned",
        /// A queue that is full did not take it.
        Refused = 3 "refused",
        /// A consumer got it.
        Delivered = 4 "delivered",
        /// Its consumer is done with it.
        Acked = 5 "acked",
        /// Its consumer gave it back.
        Requeued = 6 "requeued",
        /// Its consumer rejected it for good.
        Rejected = 7 "rejected",
        /// Its consumer, channel or connection ended before it was settled.
        Released = 8 "released",
        /// It died in a queue and went on.
        DeadLettered = 9 "dead-lettered",
        /// A queue was taken back in time.
        Rewound = 10 "rewound",
        /// A queue was emptied.
        Purged = 11 "purged",
        /// Its consumer has it for longer.
        Extended = 12 "extended",
        /// Somebody with its receipt ended its lease.
        Settled = 13 "settled",
        /// A queue moved to another set.
        Moved = 14 "moved",
        /// A consumer with `x-rewind-to` read the retained copy. The message's state in the queue did not change.
        Read = 15 "read",
    }
}

table! {
    /// What is known of an event.
    Field {
        /// Vhost.
        Vhost = 1 "vhost",
        /// Exchange it was published to.
        Exchange = 2 "exchange",
        /// Routing key.
        RoutingKey = 3 "routing_key",
        /// Queue it happened in.
        Queue = 4 "queue",
        /// A queue it went to; one field for each.
        To = 5 "queues",
        /// User.
        User = 6 "user",
        /// The connection's name: both its ends.
        Connection = 7 "connection",
        /// Tag of the consumer.
        ConsumerTag = 8 "consumer_tag",
        /// Why.
        Reason = 9 "reason",
        /// Properties and headers as they came.
        Properties = 10 "properties",
        /// The name the client gives its connection.
        Client = 11 "client",
        /// What tells the properties of those apart for which it stands: how many bytes all have in common, a varint, then of each
        /// but the first what follows them, a blob.
        Tails = 12 "tails",
        /// Channel number.
        Channel = 0x81 "channel",
        /// Until when the lease runs, ms since 1970.
        LeasedUntil = 0x82 "leased_until",
        /// 1: it was handed out before.
        Redelivered = 0x83 "redelivered",
        /// How long the queue of the field before keeps it, ms.
        TimeToLive = 0x84 "message_ttl",
        /// Bytes of the body.
        Size = 0x85 "payload_bytes",
        /// The lease: whose.
        Consumer = 0x86 "consumer",
        /// The lease: which.
        Number = 0x87 "delivery",
        /// How many messages.
        Messages = 0x88 "messages",
        /// How long the lease runs from the event on, ms.
        LeasedFor = 0x89 "leased_for",
        /// It stands for so many messages: each further one has the next uid and, of a lease, the next number.
        Times = 0x8a "times",
        /// Publish time of the oldest message that a rewind affected, in Unix milliseconds.
        FirstPublished = 0x8b "first_published_at",
    }
}

impl Kind {
    /// Whether it put the message into queues, or should have.
    #[must_use]
    pub const fn is_publish(self) -> bool {
        matches!(self, Self::Published | Self::DeadLettered)
    }
}

/// A field's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Text, or what a client sent for it.
    Text(&'a [u8]),
    /// A number.
    Number(u64),
}

/// Writes the fields of an event.
#[derive(Debug)]
pub struct Recorder<'a>(pub(super) &'a mut Vec<u8>);

impl Recorder<'_> {
    /// A field that is text.
    pub fn text(&mut self, field: Field, text: impl AsRef<[u8]>) -> &mut Self {
        self.0.push(field as u8);
        self.0.put_blob(text.as_ref());
        self
    }

    /// A field that is a number.
    pub fn number(&mut self, field: Field, number: u64) -> &mut Self {
        self.0.push(field as u8);
        self.0.put_varint(number);
        self
    }

    /// Properties of further messages, which begin with `head` bytes of the first one's: of each a blob.
    pub fn tails(&mut self, head: usize, tails: &[u8]) -> &mut Self {
        let mut text = Vec::with_capacity(tails.len() + 2);
        text.put_varint(head as u64);
        text.extend_from_slice(tails);
        self.text(Field::Tails, text)
    }

    /// Fields that [`fields`] has made ready.
    pub fn ready(&mut self, fields: &[u8]) -> &mut Self {
        self.0.extend_from_slice(fields);
        self
    }
}

/// Fields that many events have in common, made once.
#[must_use]
pub fn fields(write: impl FnOnce(&mut Recorder<'_>)) -> Box<[u8]> {
    let mut out = Vec::new();
    write(&mut Recorder(&mut out));
    out.into()
}

/// Appends a record with these events, whose crc is missing; whether it is short enough to be one.
pub(super) fn put(
    out: &mut Vec<u8>,
    (kind, time): (Kind, Millis),
    common: &[u8],
    events: &[u8],
) -> bool {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME]);
    out.push(kind as u8 | RUN);
    out.extend_from_slice(&time.0.to_le_bytes());
    out.put_blob(common);
    out.extend_from_slice(events);
    let length = out.len() - start - FRAME;
    if length > RECORD_BYTES_MAX {
        out.truncate(start);
        return false;
    }
    out[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
    true
}

/// Fills in the crc of the record at the start of `batch`; its length in all and its time. `None` at the end.
pub(super) fn seal(batch: &mut [u8]) -> Option<(usize, Millis)> {
    let length = u32::from_le_bytes(*batch.first_chunk()?) as usize;
    let body = batch.get(FRAME..FRAME + length)?;
    let (crc, time) = (crc32fast::hash(body), time(body)?);
    batch[4..FRAME].copy_from_slice(&crc.to_le_bytes());
    Some((FRAME + length, time))
}

/// The body of the record at the start of `bytes`; `None` where no whole one is.
pub(super) fn next(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (frame, rest) = bytes.split_at_checked(FRAME)?;
    let length = u32::from_le_bytes(*frame.first_chunk()?) as usize;
    let crc = u32::from_le_bytes(*frame[4..].first_chunk()?);
    let (body, rest) = rest.split_at_checked(length)?;
    let whole = length <= RECORD_BYTES_MAX && length > 0 && crc32fast::hash(body) == crc;
    whole.then_some((body, rest))
}

/// When the event of a body was.
pub(super) fn time(body: &[u8]) -> Option<Millis> {
    let time = body.get(1..)?.first_chunk()?;
    Some(Millis(u64::from_le_bytes(*time)))
}

/// An event that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    body: Bytes,
    /// Its message; `None` if it is an event of a queue.
    uid: Option<Uid>,
    /// Its fields: what it has in common with its neighbours, and its own.
    fields: [Range<usize>; 2],
    /// When it was.
    pub time: Millis,
    /// For how many messages it stands.
    pub(super) times: u64,
    /// Which of them it is.
    nth: u64,
}

impl Event {
    /// Those of a record's body; slices of what was read.
    pub(super) fn all(body: Bytes) -> impl Iterator<Item = Self> {
        let run = body.first().is_some_and(|kind| kind & RUN != 0);
        let time = time(&body).unwrap_or_default();
        let mut at = HEAD;
        let common = match run {
            true => blob(&body, &mut at),
            false => Some(0..0),
        };
        std::iter::from_fn(move || {
            let common = common.clone()?;
            let uid = blob(&body, &mut at)?;
            let own = match run {
                true => {
                    let length = u32::from_le_bytes(*body.get(at..)?.first_chunk()?) as usize;
                    at + 4..at + 4 + length
                }
                false => at..body.len(),
            };
            let times = times(body.get(own.clone())?);
            at = own.end.max(at + 1);
            Some(Self {
                body: body.clone(),
                uid: Uid::of(&body[uid]),
                fields: [common, own],
                time,
                times,
                nth: 0,
            })
        })
    }

    /// One of those for which it stands.
    pub(super) fn one(&self, nth: u64) -> Self {
        Self {
            uid: self.uid.map(|uid| uid.plus(nth)),
            times: 1,
            nth,
            ..self.clone()
        }
    }

    /// Another of those for which one event stands, in the same memory as this one.
    pub(super) fn like(&self, one: &Self) -> Self {
        Self {
            uid: one.uid,
            nth: one.nth,
            ..self.clone()
        }
    }

    /// The number of its lease, if it has one.
    pub(super) fn number(&self) -> Option<u64> {
        self.fields()
            .find_map(|(field, value)| match (field, value) {
                (Field::Number, Value::Number(number)) => Some(number),
                _ => None,
            })
    }

    /// The same, without holding what it was read with.
    pub(super) fn copied(&self) -> Self {
        let mut body = self.body[..1].to_vec();
        let fields = self.fields.clone().map(|part| {
            let start = body.len();
            body.extend_from_slice(&self.body[part]);
            start..body.len()
        });
        Self {
            body: body.into(),
            fields,
            ..*self
        }
    }

    /// What happened; `None` if a later release wrote it.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        Kind::of(*self.body.first()? & !RUN)
    }

    /// The message; empty if it is an event of a queue.
    #[must_use]
    pub fn uid(&self) -> &[u8] {
        self.uid.as_ref().map(Uid::as_bytes).unwrap_or_default()
    }

    fn written(&self) -> impl Iterator<Item = (Field, Value<'_>)> {
        let parts = self.fields.iter().cloned();
        parts.flat_map(|part| fields_of(&self.body[part]))
    }

    /// Its fields, in the order they were written; [properties](Self::properties) as the first has them for which it stands.
    pub fn fields(&self) -> impl Iterator<Item = (Field, Value<'_>)> {
        self.written()
            .filter_map(|(field, value)| match (field, value) {
                (Field::Times | Field::Tails, _) => None,
                (Field::Number, Value::Number(first)) => {
                    Some((field, Value::Number(first + self.nth)))
                }
                _ => Some((field, value)),
            })
    }

    /// A field that is text.
    #[must_use]
    pub fn text(&self, wanted: Field) -> Option<&[u8]> {
        self.fields().find_map(|(field, value)| match value {
            Value::Text(text) if field == wanted => Some(text),
            _ => None,
        })
    }

    /// The message's properties, if they are kept.
    #[must_use]
    pub fn properties(&self) -> Option<RawProperties> {
        let text = self.text(Field::Properties)?;
        let own = self.nth.checked_sub(1).zip(self.tails());
        let Some((before, tails)) = own else {
            return Some(RawProperties(self.body.slice_ref(text)));
        };
        let mut reader = Reader::new(tails);
        let head = usize::try_from(reader.varint().ok()?).ok()?;
        for _ in 0..before {
            reader.blob().ok()?;
        }
        let whole = [text.get(..head)?, reader.blob().ok()?].concat();
        Some(RawProperties(whole.into()))
    }

    fn tails(&self) -> Option<&[u8]> {
        self.written().find_map(|(field, value)| match value {
            Value::Text(text) if field == Field::Tails => Some(text),
            _ => None,
        })
    }

    /// Whether nothing but uid and number tells apart those for which it stands.
    pub(super) fn is_uniform(&self) -> bool {
        self.times == 1 || self.tails().is_none()
    }
}

/// For how many messages an event with these fields of its own stands.
fn times(own: &[u8]) -> u64 {
    let all = fields_of(own).find_map(|(field, value)| match (field, value) {
        (Field::Times, Value::Number(times)) => Some(times.clamp(1, TIMES_MAX)),
        _ => None,
    });
    all.unwrap_or(1)
}

fn fields_of(bytes: &[u8]) -> impl Iterator<Item = (Field, Value<'_>)> {
    let mut reader = Reader::new(bytes);
    let next = move || {
        let code = reader.u8().ok()?;
        let value = match code & 0x80 {
            0 => Value::Text(reader.blob().ok()?),
            _ => Value::Number(reader.varint().ok()?),
        };
        Some((Field::of(code), value))
    };
    std::iter::from_fn(next).filter_map(|(field, value)| Some((field?, value)))
}

/// Where the blob at `at` stands, which is behind it then.
fn blob(body: &[u8], at: &mut usize) -> Option<Range<usize>> {
    let mut reader = Reader::new(body.get(*at..)?);
    let length = reader.blob().ok()?.len();
    *at += reader.offset();
    Some(*at - length..*at)
}
