//! A run of messages, with the state that follows them from the backlog to a lease and back.

use super::pages::Run;
use crate::set::model::{Delivery, SendState};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ConsumerId, Timestamp};

/// A run of messages with its priority and delivery counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub run: Run,
    pub acquired: u32,
    /// Whether `acquired` is 1 only to mark it as redelivered.
    pub is_uncounted: bool,
    pub failed: u32,
    pub level: u8,
    /// Whether it joins no lane when it becomes visible, although it has a group.
    pub keeps_level: bool,
    /// Whether a client or an operator has chosen its last due time, so that it is no retry.
    pub is_postponed: bool,
    pub send_state: SendState,
    /// Offset of the first message in its priority level's history ([`crate::set::backlog::history`]), or 0 if it is not retained.
    pub history_offset: u64,
    /// Number of HTTP receives. `received` is the time of the first.
    pub receives: u32,
    pub received: Timestamp,
}

/// Returns the history offset `count` messages later. An offset of 0 (not retained) stays 0.
fn offset_after(history_offset: u64, count: u32) -> u64 {
    match history_offset {
        0 => 0,
        history_offset => history_offset + u64::from(count),
    }
}

impl Piece {
    /// Creates a piece for a run that was never delivered and is not retained.
    pub fn new(run: Run, level: u8) -> Self {
        Self {
            run,
            acquired: 0,
            is_uncounted: false,
            failed: 0,
            level,
            keeps_level: false,
            is_postponed: false,
            send_state: SendState::Sent,
            history_offset: 0,
            receives: 0,
            received: Timestamp(0),
        }
    }

    /// Applies a node's report, and returns whether that has made the messages unsent.
    pub fn mark(&mut self, state: SendState) -> bool {
        if self.send_state == SendState::Unsent {
            return false;
        }
        self.send_state = state;
        state == SendState::Unsent
    }

    pub fn counted_returns(&self) -> u32 {
        self.acquired.saturating_sub(self.is_uncounted.into())
    }

    pub fn is_continued_by(&self, next: &Self) -> bool {
        self.run.is_continued_by(&next.run)
            && (self.acquired, self.is_uncounted) == (next.acquired, next.is_uncounted)
            && self.failed == next.failed
            && self.level == next.level
            && self.send_state == next.send_state
            && (self.receives, self.received) == (next.receives, next.received)
            && next.history_offset == offset_after(self.history_offset, self.run.count)
    }

    /// Returns its delivery to `consumer`, numbered from `first_no`.
    pub fn delivery(&self, consumer: ConsumerId, first_no: u64) -> Delivery {
        Delivery {
            consumer,
            first_no,
            first: self.run.first,
            count: self.run.count,
            size: self.run.size,
            redelivered: self.acquired > 0,
            acquired: self.counted_returns(),
            failed: self.failed,
            read_ahead: false,
            offset: None,
        }
    }

    /// Returns the piece for `run`, which starts `before` messages into this one.
    pub fn slice(&self, run: Run, before: u32) -> Self {
        Self {
            run,
            history_offset: offset_after(self.history_offset, before),
            ..*self
        }
    }

    /// Splits off and returns the first `count` messages, which must be fewer than all.
    pub fn split(&mut self, count: u32) -> Self {
        assert!(count < self.run.count, "{count} of {}", self.run.count);
        let mut front = *self;
        front.run.count = count;
        self.run.first = self.run.first.plus(count);
        self.run.count -= count;
        self.history_offset = offset_after(self.history_offset, count);
        front
    }
}

/// Flags in the encoded priority level of a [`Piece`].
const HAS_HISTORY_OFFSET: u16 = 256;
const HAS_RECEIVES: u16 = 512;
const KEEPS_LEVEL: u16 = 1024;
const IS_POSTPONED: u16 = 2048;
const IS_UNSENT: u16 = 4096;
const IS_UNCERTAIN: u16 = 8192;
const IS_UNCOUNTED: u16 = 16384;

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
            0 => (0, Timestamp(0)),
            _ => (u32::get(from)?, Timestamp::get(from)?),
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
