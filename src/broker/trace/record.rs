//! The format of a trace record: consecutive events of one kind and one millisecond that share most of their fields.
//!
//! | Bytes | Content |
//! | --- | --- |
//! | u32 | Length of the data after the CRC |
//! | u32 | CRC-32 of that data |
//! | u8 | [`Kind`], and the [`RUN`] flag |
//! | u64 | Time, in Unix milliseconds |
//! | blob | Fields shared by all events |
//! | events | For each: a blob with the message UID (empty for a queue event), a u32 length, and its own fields |
//!
//! A field is a u8 code, followed by a varint if the code's high bit is set and by a blob otherwise. Without [`RUN`], a record is one
//! event: the time is followed by the UID, and then by fields up to the end. One event may represent several messages: see [`Field::Times`]
//! and [`Field::Tails`].
//!
//! Unknown fields and kinds are skipped, so both can be added without a new format version. The length is written with the record, and the
//! CRC when its batch is written to the file.

use std::ops::Range;

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::Timestamp;
use leveret_base::coding::{Reader, Writer as _};

use super::Uid;

/// Length and crc.
const FRAME_LEN: usize = 8;
/// Kind and time.
const HEAD_LEN: usize = 9;
/// Marks a record of several events.
const RUN: u8 = 0x80;
/// Maximum number of messages that one event represents.
pub(super) const TIMES_MAX: u64 = 1 << 20;
/// Maximum length of a record. A larger length in a file is treated as corruption.
pub(super) const RECORD_BYTES_MAX: usize = 1 << 20;

macro_rules! table {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $code:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum $name { $($(#[$doc])* $variant = $code,)* }

        impl $name {
            fn of(code: u8) -> Option<Self> {
                match code { $($code => Some(Self::$variant),)* _ => None }
            }
        }
    };
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $code:literal $text:literal,)* }) => {
        table! { $(#[$about])* $name { $($(#[$doc])* $variant = $code,)* } }

        impl $name {
            /// The name used in API responses.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

table! {
    /// The kind of a trace event.
    Kind {
        /// A client published the message, or it was dead-lettered to a traced destination.
        Published = 1 "published",
        /// The message was unroutable, and was returned to its publisher.
        Returned = 2 "returned",
        /// A full queue rejected the message.
        Refused = 3 "refused",
        /// The message was delivered to a consumer.
        Delivered = 4 "delivered",
        /// The consumer acknowledged the message.
        Acked = 5 "acked",
        /// The consumer requeued the message.
        Requeued = 6 "requeued",
        /// The consumer rejected the message without requeueing it.
        Rejected = 7 "rejected",
        /// The consumer, channel or connection ended before the message was settled.
        Released = 8 "released",
        /// The message was dead-lettered.
        DeadLettered = 9 "dead-lettered",
        /// A queue was rewound.
        Rewound = 10 "rewound",
        /// A queue was purged.
        Purged = 11 "purged",
        /// The message's lease was extended.
        Extended = 12 "extended",
        /// A client settled the message by its receipt.
        Settled = 13 "settled",
        /// A queue moved to another broker set.
        Moved = 14 "moved",
        /// A consumer with `x-rewind-to` read the retained copy. The message's state in the queue did not change.
        Read = 15 "read",
    }
}

table! {
    /// A field of a trace event.
    Field {
        /// Vhost.
        Vhost = 1,
        /// Exchange it was published to.
        Exchange = 2,
        /// Routing key.
        RoutingKey = 3,
        /// Queue it happened in.
        Queue = 4,
        /// A destination queue. The field is repeated for each one.
        To = 5,
        /// User.
        User = 6,
        /// The connection's name, made of its two addresses.
        Connection = 7,
        /// Tag of the consumer.
        ConsumerTag = 8,
        /// The reason for the event.
        Reason = 9,
        /// Properties and headers, as received.
        Properties = 10,
        /// The client-provided connection name.
        Client = 11,
        /// The differences between the properties of the messages that the event represents: the length of their common prefix as a varint,
        /// then a blob with the remainder for each message except the first.
        Tails = 12,
        /// Channel number.
        Channel = 0x81,
        /// The lease deadline, in Unix milliseconds.
        LeasedUntil = 0x82,
        /// 1 if the message was delivered before.
        Redelivered = 0x83,
        /// Message TTL in the queue named by the preceding field, in ms.
        TimeToLive = 0x84,
        /// Bytes of the body.
        Size = 0x85,
        /// The consumer that holds the lease.
        Consumer = 0x86,
        /// The delivery number of the lease.
        Number = 0x87,
        /// A message count.
        Messages = 0x88,
        /// Duration of the lease from the time of the event, in ms.
        LeasedFor = 0x89,
        /// Number of messages that the event represents. They have consecutive UIDs and, if leased, consecutive delivery numbers.
        Times = 0x8a,
        /// Publish time of the oldest message that a rewind affected, in Unix milliseconds.
        FirstPublished = 0x8b,
    }
}

impl Kind {
    /// Whether the event routes a message to queues.
    #[must_use]
    pub const fn is_publish(self) -> bool {
        matches!(self, Self::Published | Self::DeadLettered)
    }
}

/// A field's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Text as sent by a client, which may not be valid UTF-8.
    Text(&'a [u8]),
    /// A number.
    Number(u64),
}

/// Writes the fields of an event.
#[derive(Debug)]
pub struct FieldWriter<'a>(pub(super) &'a mut Vec<u8>);

impl FieldWriter<'_> {
    /// Writes a text field.
    pub fn text(&mut self, field: Field, text: impl AsRef<[u8]>) -> &mut Self {
        self.0.push(field as u8);
        self.0.put_blob(text.as_ref());
        self
    }

    /// Writes a numeric field.
    pub fn number(&mut self, field: Field, number: u64) -> &mut Self {
        self.0.push(field as u8);
        self.0.put_varint(number);
        self
    }

    /// Writes the properties of further messages, which share their first `head` bytes with the first message. `tails` has one blob per
    /// message.
    pub fn tails(&mut self, head: usize, tails: &[u8]) -> &mut Self {
        let mut text = Vec::with_capacity(tails.len() + 2);
        text.put_varint(head as u64);
        text.extend_from_slice(tails);
        self.text(Field::Tails, text)
    }

    /// Appends fields that were encoded by [`fields`].
    pub fn append_encoded(&mut self, fields: &[u8]) -> &mut Self {
        self.0.extend_from_slice(fields);
        self
    }
}

/// Encodes fields once, so that many events can share them.
#[must_use]
pub fn fields(write: impl FnOnce(&mut FieldWriter<'_>)) -> Box<[u8]> {
    let mut out = Vec::new();
    write(&mut FieldWriter(&mut out));
    out.into()
}

/// Appends a record with these events, leaving its CRC blank. Returns false, and appends nothing, if the record is too long.
pub(super) fn put(
    out: &mut Vec<u8>,
    (kind, time): (Kind, Timestamp),
    common: &[u8],
    events: &[u8],
) -> bool {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_LEN]);
    out.push(kind as u8 | RUN);
    out.extend_from_slice(&time.0.to_le_bytes());
    out.put_blob(common);
    out.extend_from_slice(events);
    let length = out.len() - start - FRAME_LEN;
    if length > RECORD_BYTES_MAX {
        out.truncate(start);
        return false;
    }
    out[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
    true
}

/// Fills in the CRC of the record at the start of `batch`, and returns its total length and its time. Returns `None` at the end of the
/// batch.
pub(super) fn seal(batch: &mut [u8]) -> Option<(usize, Timestamp)> {
    let length = u32::from_le_bytes(*batch.first_chunk()?) as usize;
    let body = batch.get(FRAME_LEN..FRAME_LEN + length)?;
    let (crc, time) = (crc32fast::hash(body), time(body)?);
    batch[4..FRAME_LEN].copy_from_slice(&crc.to_le_bytes());
    Some((FRAME_LEN + length, time))
}

/// Splits `bytes` into the body of the first record and the rest. Returns `None` if that record is incomplete or corrupt.
pub(super) fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (frame, rest) = bytes.split_at_checked(FRAME_LEN)?;
    let length = u32::from_le_bytes(*frame.first_chunk()?) as usize;
    let crc = u32::from_le_bytes(*frame[4..].first_chunk()?);
    let (body, rest) = rest.split_at_checked(length)?;
    let valid = length <= RECORD_BYTES_MAX && length > 0 && crc32fast::hash(body) == crc;
    valid.then_some((body, rest))
}

/// Returns the timestamp in a record body.
pub(super) fn time(body: &[u8]) -> Option<Timestamp> {
    let time = body.get(1..)?.first_chunk()?;
    Some(Timestamp(u64::from_le_bytes(*time)))
}

/// An event read from a trace file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    body: Bytes,
    /// The message's UID, or `None` for a queue event.
    uid: Option<Uid>,
    /// Byte ranges of the shared fields and of the event's own fields.
    fields: [Range<usize>; 2],
    /// Time of the event.
    pub time: Timestamp,
    /// Number of messages that the event represents.
    pub(super) times: u64,
    /// Index of this message among those that the stored event represents.
    nth: u64,
}

impl Event {
    /// Iterates over the events in a record body, without copying it.
    pub(super) fn parse_record(body: Bytes) -> impl Iterator<Item = Self> {
        let run = body.first().is_some_and(|kind| kind & RUN != 0);
        let time = time(&body).unwrap_or_default();
        let mut at = HEAD_LEN;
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
                uid: Uid::parse(&body[uid]),
                fields: [common, own],
                time,
                times,
                nth: 0,
            })
        })
    }

    /// Returns the event of the `nth` message that this event represents.
    pub(super) fn nth_message(&self, nth: u64) -> Self {
        Self {
            uid: self.uid.map(|uid| uid.plus(nth)),
            times: 1,
            nth,
            ..self.clone()
        }
    }

    /// Returns `one`, another message of the same stored event, backed by this event's buffer.
    pub(super) fn sibling(&self, one: &Self) -> Self {
        Self {
            uid: one.uid,
            nth: one.nth,
            ..self.clone()
        }
    }

    /// The delivery number of the lease, if there is one.
    pub(super) fn number(&self) -> Option<u64> {
        self.fields()
            .find_map(|(field, value)| match (field, value) {
                (Field::Number, Value::Number(number)) => Some(number),
                _ => None,
            })
    }

    /// Returns a copy that does not keep the file's buffer alive.
    pub(super) fn detached(&self) -> Self {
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

    /// The kind of event, or `None` if a later release wrote an unknown one.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        Kind::of(*self.body.first()? & !RUN)
    }

    /// The message's UID, which is empty for a queue event.
    #[must_use]
    pub fn uid(&self) -> &[u8] {
        self.uid.as_ref().map(Uid::as_bytes).unwrap_or_default()
    }

    fn raw_fields(&self) -> impl Iterator<Item = (Field, Value<'_>)> {
        let parts = self.fields.iter().cloned();
        parts.flat_map(|part| fields_of(&self.body[part]))
    }

    /// Iterates over the fields in written order. The properties field is that of the first message represented; see [`Self::properties`].
    pub fn fields(&self) -> impl Iterator<Item = (Field, Value<'_>)> {
        self.raw_fields()
            .filter_map(|(field, value)| match (field, value) {
                (Field::Times | Field::Tails, _) => None,
                (Field::Number, Value::Number(first)) => {
                    Some((field, Value::Number(first + self.nth)))
                }
                _ => Some((field, value)),
            })
    }

    /// Returns the value of a text field.
    #[must_use]
    pub fn text(&self, wanted: Field) -> Option<&[u8]> {
        self.fields().find_map(|(field, value)| match value {
            Value::Text(text) if field == wanted => Some(text),
            _ => None,
        })
    }

    /// The message's properties, if they were recorded.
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
        let joined = [text.get(..head)?, reader.blob().ok()?].concat();
        Some(RawProperties(joined.into()))
    }

    fn tails(&self) -> Option<&[u8]> {
        self.raw_fields().find_map(|(field, value)| match value {
            Value::Text(text) if field == Field::Tails => Some(text),
            _ => None,
        })
    }

    /// Whether the messages represented differ only in UID and delivery number.
    pub(super) fn is_uniform(&self) -> bool {
        self.times == 1 || self.tails().is_none()
    }
}

/// Returns the number of messages that an event represents, from its own fields.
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

/// Returns the range of the blob at `at`, and advances `at` beyond it.
fn blob(body: &[u8], at: &mut usize) -> Option<Range<usize>> {
    let mut reader = Reader::new(body.get(*at..)?);
    let length = reader.blob().ok()?.len();
    *at += reader.offset();
    Some(*at - length..*at)
}
