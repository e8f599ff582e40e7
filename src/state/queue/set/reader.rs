//! Read-only consumers of a queue's retained messages (`x-rewind-to`), alongside its ordinary consumers.
//!
//! A reader can review an hour of a work queue without affecting its workers. It has an offset in each priority level's history
//! ([`super::backlog::history`]), and gets the unread run that became visible first. At the end it waits for new messages. Its leases have
//! no deadline: they only count against its credit and keep their log entries alive.
//!
//! After every command, no reader with capacity has unread messages, unless the queue is paused. Readers do not affect the queue's counts,
//! rotation, expiry or exclusive consumer. Retention is in [`super::backlog::history`].

use std::collections::{BTreeMap, BTreeSet};

use super::command::StreamStart;
use super::effect::Effects;
use super::lease::Piece;
use super::pages::{NEVER, Run};
use super::queue::{Queue, QueueContext};
use super::stream::OffsetRun;
use leveret_base::{ConsumerId, Millis};

/// The readers of one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HistoryReaders {
    /// Each reader's next offset, by priority level. A missing level was created later, and is read from its start.
    pub offsets: BTreeMap<ConsumerId, BTreeMap<u8, u64>>,
    /// Readers that have reached the end.
    pub waiting: BTreeSet<ConsumerId>,
    /// Readers that may be able to get more messages now.
    pub runnable: BTreeSet<ConsumerId>,
}

impl HistoryReaders {
    /// Wakes the waiting readers, because there are new messages.
    pub fn wake(&mut self) {
        self.runnable.append(&mut self.waiting);
    }

    /// Removes a reader.
    pub fn remove(&mut self, id: ConsumerId) {
        self.offsets.remove(&id);
        self.waiting.remove(&id);
        self.runnable.remove(&id);
    }
}

impl Queue {
    /// Adds a reader that begins at `start`.
    pub(super) fn add_reader(
        &mut self,
        id: ConsumerId,
        start: StreamStart,
        context: &mut QueueContext,
    ) {
        let mut offsets = BTreeMap::new();
        for (at, level) in self.backlog.levels().iter().enumerate() {
            if let Some(history) = &level.history {
                let offset = history
                    .retained
                    .seek(start, context.now, context.store.get_mut());
                offsets.insert(at as u8, offset);
            }
        }
        self.readers.offsets.insert(id, offsets);
        self.readers.runnable.insert(id);
    }

    /// Delivers retained messages to the readers that have credit.
    pub(super) fn dispatch_to_readers(
        &mut self,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        while !self.config.pause.is_paused()
            && let Some(id) = self.readers.runnable.pop_first()
        {
            self.dispatch_to_reader(id, context, effects);
        }
    }

    fn dispatch_to_reader(
        &mut self,
        id: ConsumerId,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        while let Some(consumer) = context.consumers.get(&id) {
            let credit = consumer.available_credit();
            if credit == 0 {
                // A settlement or a grant makes it runnable again.
                return;
            }
            let Some((offset, mut piece)) = self.next_unread(id, context) else {
                self.readers.waiting.insert(id);
                return;
            };
            piece.run.count = u64::from(piece.run.count).min(credit) as u32;
            if let Some(offsets) = self.readers.offsets.get_mut(&id) {
                offsets.insert(piece.level, offset + u64::from(piece.run.count));
            }
            self.deliver(id, piece, Some(offset), context, effects);
        }
    }

    /// Returns a reader's next run: the oldest of the next unread runs of all priority levels.
    fn next_unread(&self, id: ConsumerId, context: &mut QueueContext) -> Option<(u64, Piece)> {
        let offsets = self.readers.offsets.get(&id)?;
        let mut first: Option<(Millis, u64, OffsetRun, u8)> = None;
        for (at, level) in self.backlog.levels().iter().enumerate().rev() {
            let Some(history) = &level.history else {
                continue;
            };
            let level = at as u8;
            let oldest = history.retained.first();
            let offset = offsets
                .get(&level)
                .map_or(oldest, |offset| oldest.max(*offset));
            let Some(span) = history.retained.find(offset, context.store.get_mut()) else {
                continue;
            };
            if first.is_none_or(|(since, ..)| span.since() < since) {
                first = Some((span.since(), offset, span, level));
            }
        }
        let (_, offset, span, level) = first?;
        let skipped = (offset - span.offset) as u32;
        let run = Run {
            first: span.run.first.plus(skipped),
            count: span.run.count - skipped,
            size: span.run.size,
            expires_at: NEVER,
            group: 0,
        };
        Some((offset, Piece::new(run, level)))
    }
}
