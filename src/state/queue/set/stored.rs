//! The snapshot encoding of each value in the state machine.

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
use leveret_base::Millis;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::newtypes;
use leveret_base::{fields, variants};

/// Flags in the encoded priority level of a [`Piece`].
const HAS_HISTORY_OFFSET: u16 = 256;
const HAS_RECEIVES: u16 = 512;
const KEEPS_LEVEL: u16 = 1024;
const IS_POSTPONED: u16 = 2048;
const IS_UNSENT: u16 = 4096;
const IS_UNCERTAIN: u16 = 8192;
const IS_UNCOUNTED: u16 = 16384;

newtypes!(PauseState, OwnerId);

/// Returns the copy of a page, if the reader translates a transferred queue.
fn relocated(page: PageRef, from: &Reader<'_>) -> Result<PageRef, CodecError> {
    from.translation::<Relocation>()
        .map_or(Ok(page), |to| to.page(page.id))
}

/// Only the positions are stored here, as in the first version. The full runs follow in a later section.
impl Stored for InFlightRuns {
    fn put(&self, out: &mut Vec<u8>) {
        self.positions().put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self::from_positions(Stored::get(from)?))
    }
}
impl Stored for Piece {
    fn put(&self, out: &mut Vec<u8>) {
        self.run.put(out);
        self.put_state(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Self::get_state(Run::get(from)?, from)
    }
}
impl Piece {
    /// Encodes everything but the run. The priority level is followed by the history offset if [`HAS_HISTORY_OFFSET`] is set in it, and by
    /// the receive count and first receive time if [`HAS_RECEIVES`] is set.
    pub fn put_state(&self, out: &mut Vec<u8>) {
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

    pub fn get_state(run: Run, from: &mut Reader<'_>) -> Result<Self, CodecError> {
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
            level: u8::try_from(level % HAS_HISTORY_OFFSET)
                .map_err(|_| CodecError::Inconsistent)?,
            history_offset,
            receives,
            received,
        })
    }
}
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
    fn put(&self, out: &mut Vec<u8>) {
        (self.id, self.messages, self.bytes).put(out);
        (self.index_min, self.index_max).put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let ((id, messages, bytes), (index_min, index_max)) = Stored::get(from)?;
        relocated(
            Self {
                id,
                messages,
                bytes,
                index_min,
                index_max,
            },
            from,
        )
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
    fn put(&self, out: &mut Vec<u8>) {
        (self.id, self.offset, self.messages).put(out);
        (self.bytes, self.since, self.until).put(out);
        (self.index_min, self.index_max).put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let ((id, offset, messages), (bytes, since, until), (index_min, index_max)) =
            Stored::get(from)?;
        let page = relocated(
            PageRef {
                id,
                messages,
                bytes,
                index_min,
                index_max,
            },
            from,
        )?;
        Ok(Self::new(page, offset, (since, until)))
    }
}

impl Stored for Run {
    fn put(&self, out: &mut Vec<u8>) {
        put_run(out, self, &mut 0);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let run = get_run(from, &mut 0)?;
        from.translation::<Relocation>()
            .map_or(Ok(run), |to| to.run(run))
    }
}

variants!(Overflow { 0 => DropHead, 1 => RejectPublish, 2 => RejectPublishDlx });
variants!(TimeoutAction { 0 => Nothing, 1 => Cancel, 2 => Close });
variants!(DeathReason { 0 => Rejected, 1 => Expired, 2 => MaxLen, 3 => DeliveryLimit });
variants!(Credit { 0 => Prefetch(count), 1 => Window(count) });

/// The tombstones are stored in a later section.
impl Stored for ReadyIndex {
    fn put(&self, out: &mut Vec<u8>) {
        self.head.put(out);
        self.middle.put(out);
        self.tail.put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut index = Self::default();
        (index.head, index.middle, index.tail) = Stored::get(from)?;
        index.messages = index.count_messages();
        Ok(index)
    }
}
/// The history and the paged returned messages are stored in later sections.
impl Stored for PriorityLevel {
    fn put(&self, out: &mut Vec<u8>) {
        let with_skipped = self.returned_below_level_7();
        with_skipped
            .as_ref()
            .unwrap_or(&self.returned)
            .put_front(|(_, first)| first, out);
        self.ready.put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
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
