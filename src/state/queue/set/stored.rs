//! The snapshot encoding of each value in the state machine.
//!
//! Lists are read item by item, so a corrupt count cannot cause a large allocation.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;

use super::backlog::history::{History, Replay};
use super::backlog::level::PriorityLevel;
use super::backlog::ready::ReadyIndex;
use super::command::{
    Credit, DelayedRetry, OriginalPublish, Overflow, QueueConfig, RetainConfig, SendState,
    StreamRules, TimeoutAction,
};
use super::effect::DeathReason;
use super::lease::{ChannelLimit, Consumer, InFlightRuns, LeasedRun, Leases, Piece};
use super::machine::Pipe;
use super::pages::{PageRef, Run, get_run, put_run};
use super::pause::PauseState;
use super::sorted::{AT_ONCE, SortedRuns};
use super::stream::{OffsetRun, StreamPage};
use super::tier::OwnerId;
use super::transfer::Relocation;
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ConsumerId, Millis, NodeId, PipeId, Position, QueueId, SessionId, SetId};

/// Flags in the encoded priority level of a [`Piece`].
const HAS_HISTORY_OFFSET: u16 = 256;
const HAS_RECEIVES: u16 = 512;
const KEEPS_LEVEL: u16 = 1024;
const IS_POSTPONED: u16 = 2048;
const IS_UNSENT: u16 = 4096;
const IS_UNCERTAIN: u16 = 8192;
const IS_UNCOUNTED: u16 = 16384;

pub(super) type Out = Vec<u8>;
pub(super) type In<'a, 'b> = &'a mut Decoder<'b>;

/// A reader of stored values. For a queue from another broker set, it translates every position, page and time.
pub(crate) struct Decoder<'a> {
    reader: Reader<'a>,
    pub(super) relocation: Option<&'a Relocation>,
}

impl<'a> Decoder<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self {
            reader: Reader::new(bytes),
            relocation: None,
        }
    }

    fn relocated(&self, page: PageRef) -> Result<PageRef, Truncated> {
        self.relocation.map_or(Ok(page), |to| to.page(page.id))
    }
}

impl<'a> Deref for Decoder<'a> {
    type Target = Reader<'a>;

    fn deref(&self) -> &Reader<'a> {
        &self.reader
    }
}

impl DerefMut for Decoder<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.reader
    }
}

/// A value that can be stored in a snapshot.
pub(crate) trait Stored: Sized {
    fn put(&self, out: &mut Out);
    fn get(from: In<'_, '_>) -> Result<Self, Truncated>;
}

/// Appends a value to a command.
pub(crate) fn put_stored(out: &mut bytes::BytesMut, value: &impl Stored) {
    let mut bytes = Out::with_capacity(64);
    value.put(&mut bytes);
    out.put_blob(&bytes);
}

/// Reads what [`put_stored`] has written.
pub(crate) fn get_stored<T: Stored>(reader: &mut Reader<'_>) -> Result<T, Truncated> {
    T::get(&mut Decoder::new(reader.blob()?))
}

macro_rules! number {
    ($($type:ty),*) => {$(
        impl Stored for $type {
            fn put(&self, out: &mut Out) { out.put_varint(u64::from(*self)); }
            fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
                Self::try_from(from.varint()?).map_err(|_| Truncated)
            }
        }
    )*};
}
number!(u8, u16, u32, u64);

macro_rules! newtype {
    ($($type:ident),*) => {$(
        impl Stored for $type {
            fn put(&self, out: &mut Out) { self.0.put(out); }
            fn get(from: In<'_, '_>) -> Result<Self, Truncated> { Ok(Self(Stored::get(from)?)) }
        }
    )*};
}
newtype!(
    SetId, QueueId, ConsumerId, SessionId, NodeId, PauseState, OwnerId
);

impl Stored for Millis {
    fn put(&self, out: &mut Out) {
        self.0.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let value = Self(Stored::get(from)?);
        Ok(from
            .relocation
            .map_or(value, |to| to.clock_shift.apply(value)))
    }
}

impl Stored for Position {
    fn put(&self, out: &mut Out) {
        self.0.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let position = Self(Stored::get(from)?);
        Ok(from.relocation.map_or(position, |to| to.position(position)))
    }
}

impl Stored for Bytes {
    fn put(&self, out: &mut Out) {
        out.put_blob(self);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        from.blob().map(Self::copy_from_slice)
    }
}

/// Encodes the listed fields in order. Fields after `+` are stored in another section, or not at all.
macro_rules! fields {
    ($type:ident { $($field:ident),* } $(+ { $($later:ident),* })?) => {
        impl Stored for $type {
            fn put(&self, out: &mut Out) { $(self.$field.put(out);)* }
            fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
                Ok(Self { $($field: Stored::get(from)?,)* $($($later: Default::default(),)*)? })
            }
        }
    };
}
pub(super) use fields;

/// Encodes an enum as a tag, followed by the values of that variant.
macro_rules! variants {
    ($type:ident { $($tag:literal => $variant:ident $(($($value:ident),*))?),* $(,)? }) => {
        impl Stored for $type {
            fn put(&self, out: &mut Out) {
                match self {
                    $(Self::$variant $(($($value),*))? => {
                        out.push($tag);
                        $($($value.put(out);)*)?
                    })*
                }
            }
            fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
                match from.u8()? {
                    $($tag => {
                        $($(let $value = Stored::get(from)?;)*)?
                        Ok(Self::$variant $(($($value),*))?)
                    })*
                    _ => Err(Truncated),
                }
            }
        }
    };
}
pub(super) use variants;

impl Stored for Arc<str> {
    fn put(&self, out: &mut Out) {
        out.put_blob(self.as_bytes());
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        std::str::from_utf8(from.blob()?)
            .map(Self::from)
            .map_err(|_| Truncated)
    }
}

impl Stored for String {
    fn put(&self, out: &mut Out) {
        out.put_blob(self.as_bytes());
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        from.text()
    }
}
/// Only the positions are stored here, as in the first version. The full runs follow in a later section.
impl Stored for InFlightRuns {
    fn put(&self, out: &mut Out) {
        self.positions().put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Ok(Self::from_positions(Stored::get(from)?))
    }
}
impl Stored for Piece {
    fn put(&self, out: &mut Out) {
        self.run.put(out);
        self.put_state(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Self::get_state(Run::get(from)?, from)
    }
}
impl Piece {
    /// Encodes everything but the run. The priority level is followed by the history offset if [`HAS_HISTORY_OFFSET`] is set in it, and by
    /// the receive count and first receive time if [`HAS_RECEIVES`] is set.
    pub fn put_state(&self, out: &mut Out) {
        self.acquired.put(out);
        self.failed.put(out);
        let (has_offset, received) = (self.history_offset > 0, self.receives > 0);
        let flags = u16::from(has_offset) * HAS_HISTORY_OFFSET
            + u16::from(received) * HAS_RECEIVES
            + u16::from(self.keeps_level) * KEEPS_LEVEL
            + u16::from(self.is_postponed) * IS_POSTPONED
            + u16::from(self.is_uncounted) * IS_UNCOUNTED
            + u16::from(self.send_state == SendState::Unsent) * IS_UNSENT
            + u16::from(self.send_state == SendState::Uncertain) * IS_UNCERTAIN;
        (u16::from(self.level) + flags).put(out);
        if has_offset {
            self.history_offset.put(out);
        }
        if received {
            self.receives.put(out);
            self.received.put(out);
        }
    }

    pub fn get_state(run: Run, from: In<'_, '_>) -> Result<Self, Truncated> {
        let (acquired, failed) = (u32::get(from)?, u32::get(from)?);
        let level = u16::get(from)?;
        let history_offset = match level & HAS_HISTORY_OFFSET {
            0 => 0,
            _ => u64::get(from)?,
        };
        let (receives, received) = match level & HAS_RECEIVES {
            0 => (0, Millis(0)),
            _ => (u32::get(from)?, Millis::get(from)?),
        };
        Ok(Self {
            run,
            acquired,
            failed,
            keeps_level: level & KEEPS_LEVEL != 0,
            is_postponed: level & IS_POSTPONED != 0,
            is_uncounted: level & IS_UNCOUNTED != 0,
            send_state: match level & (IS_UNSENT | IS_UNCERTAIN) {
                0 => SendState::Sent,
                IS_UNCERTAIN => SendState::Uncertain,
                _ => SendState::Unsent,
            },
            level: u8::try_from(level % HAS_HISTORY_OFFSET).map_err(|_| Truncated)?,
            history_offset,
            receives,
            received,
        })
    }
}
impl Stored for u128 {
    fn put(&self, out: &mut Out) {
        out.extend_from_slice(&self.to_le_bytes());
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let (low, high) = (from.u64()?, from.u64()?);
        Ok(Self::from(high) << 64 | Self::from(low))
    }
}
fields!(PipeId { node, incarnation });
fields!(Pipe {
    incarnation,
    last_seq,
    returns
});
fields!(ChannelLimit { limit, unsettled });
fields!(DelayedRetry {
    failed,
    returned,
    min,
    max
});
impl Stored for PageRef {
    fn put(&self, out: &mut Out) {
        (self.id, self.messages, self.bytes).put(out);
        (self.index_min, self.index_max).put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let ((id, messages, bytes), (index_min, index_max)) = Stored::get(from)?;
        from.relocated(Self {
            id,
            messages,
            bytes,
            index_min,
            index_max,
        })
    }
}
fields!(LeasedRun {
    queue,
    piece,
    deadline
});
fields!(QueueConfig {
    message_ttl,
    expires,
    max_length,
    max_length_bytes,
    overflow,
    dead_letters,
    at_least_once,
    max_priority,
    default_priority,
    single_active,
    active_by_priority,
    delivery_limit,
    count_every_return,
    visibility,
    timeout_action,
    auto_delete,
    delayed_retry,
    stream
} + { retain, deduplication, receive_limit, groups,
    pause,
    fair,
    limits,
    keys });

fields!(OriginalPublish { id, number });
fields!(RetainConfig { rewind, retention });
fields!(Replay {
    next,
    end,
    skips,
    remaining,
    remaining_bytes
});
fields!(History {
    retained,
    first_undelivered,
    replay,
    previous_replay
});
fields!(StreamRules { max_age, max_bytes });
fields!(OffsetRun { offset, run });
impl Stored for StreamPage {
    fn put(&self, out: &mut Out) {
        (self.id, self.offset, self.messages).put(out);
        (self.bytes, self.since, self.until).put(out);
        (self.index_min, self.index_max).put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let ((id, offset, messages), (bytes, since, until), (index_min, index_max)) =
            Stored::get(from)?;
        let page = from.relocated(PageRef {
            id,
            messages,
            bytes,
            index_min,
            index_max,
        })?;
        Ok(Self::new(page, offset, (since, until)))
    }
}

impl Stored for bool {
    fn put(&self, out: &mut Out) {
        out.put_flag(*self);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        from.flag()
    }
}

impl Stored for i32 {
    fn put(&self, out: &mut Out) {
        self.cast_unsigned().put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Ok(u32::get(from)?.cast_signed())
    }
}

impl Stored for Run {
    fn put(&self, out: &mut Out) {
        put_run(out, self, &mut 0);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let run = get_run(from, &mut 0)?;
        from.relocation.map_or(Ok(run), |to| to.run(run))
    }
}

impl<T: Stored> Stored for Option<T> {
    fn put(&self, out: &mut Out) {
        out.put_flag(self.is_some());
        if let Some(value) = self {
            value.put(out);
        }
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Ok(if from.flag()? {
            Some(T::get(from)?)
        } else {
            None
        })
    }
}

macro_rules! pointer {
    ($($type:ident),*) => {$(
        impl<T: Stored> Stored for $type<T> {
            fn put(&self, out: &mut Out) { (**self).put(out); }
            fn get(from: In<'_, '_>) -> Result<Self, Truncated> { T::get(from).map(Self::new) }
        }
    )*};
}
pointer!(Box, Arc);

impl<A: Stored, B: Stored> Stored for (A, B) {
    fn put(&self, out: &mut Out) {
        self.0.put(out);
        self.1.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Ok((A::get(from)?, B::get(from)?))
    }
}

impl<A: Stored, B: Stored, C: Stored> Stored for (A, B, C) {
    fn put(&self, out: &mut Out) {
        self.0.put(out);
        self.1.put(out);
        self.2.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Ok((A::get(from)?, B::get(from)?, C::get(from)?))
    }
}

macro_rules! list {
    ($type:ident, $add:ident $(, $bound:ident)?) => {
        impl<T: Stored $(+ $bound)?> Stored for $type<T> {
            fn put(&self, out: &mut Out) {
                self.len().put_len(out);
                self.iter().for_each(|item| item.put(out));
            }
            fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
                let mut list = Self::new();
                for _ in 0..from.varint()? {
                    list.$add(T::get(from)?);
                }
                Ok(list)
            }
        }
    };
}

pub(super) trait PutLen {
    fn put_len(&self, out: &mut Out);
}
impl PutLen for usize {
    fn put_len(&self, out: &mut Out) {
        out.put_varint(*self as u64);
    }
}
list!(Vec, push);
list!(VecDeque, push_back);
list!(BTreeSet, insert, Ord);

impl<K: Stored + Ord, V: Stored> Stored for BTreeMap<K, V> {
    fn put(&self, out: &mut Out) {
        self.len().put_len(out);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let mut map = Self::new();
        for _ in 0..from.varint()? {
            map.insert(K::get(from)?, V::get(from)?);
        }
        Ok(map)
    }
}

impl<T: Stored> Stored for Reverse<T> {
    fn put(&self, out: &mut Out) {
        self.0.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Ok(Self(T::get(from)?))
    }
}

variants!(Overflow { 0 => DropHead, 1 => RejectPublish, 2 => RejectPublishDlx });
variants!(TimeoutAction { 0 => Nothing, 1 => Cancel, 2 => Close });
variants!(DeathReason { 0 => Rejected, 1 => Expired, 2 => MaxLen, 3 => DeliveryLimit });
variants!(Credit { 0 => Prefetch(count), 1 => Window(count) });

/// The tombstones are stored in a later section.
impl Stored for ReadyIndex {
    fn put(&self, out: &mut Out) {
        self.head.put(out);
        self.middle.put(out);
        self.tail.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        let mut index = Self::default();
        (index.head, index.middle, index.tail) = Stored::get(from)?;
        index.messages = index.count_messages();
        Ok(index)
    }
}
/// The history and the paged returned messages are stored in later sections.
impl Stored for PriorityLevel {
    fn put(&self, out: &mut Out) {
        let with_skipped = self.returned_below_level_7();
        with_skipped
            .as_ref()
            .unwrap_or(&self.returned)
            .put_front(|(_, first)| first, out);
        self.ready.put(out);
    }
    fn get(from: In<'_, '_>) -> Result<Self, Truncated> {
        Ok(Self {
            returned: SortedRuns::get_front(|first| (AT_ONCE, first), from)?,
            ready: Stored::get(from)?,
            history: None,
            skipped: None,
        })
    }
}
fields!(Leases {
    plain,
    extended,
    by_deadline,
    last_deadline
});
fields!(Consumer {
    queue,
    session,
    channel,
    pipe,
    attached,
    is_get_holder,
    no_ack,
    until_sent,
    priority,
    credit,
    visibility,
    timeout_action,
    parked,
    limited,
    next_no,
    unsettled,
    leases,
    in_flight,
    armed,
    cursor
} + { read_only, keep_leases, read_ahead, purged_unsent, announced });
