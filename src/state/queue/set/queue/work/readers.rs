//! Read-only consumers of a queue's retained messages (`x-rewind-to`), alongside its ordinary consumers.
//!
//! A reader can review an hour of a work queue without affecting its workers. It has an offset in each priority level's history
//! ([`crate::set::backlog::history`]), and gets the unread run that became visible first. At the end it waits for new messages. Its leases
//! have no deadline: they only count against its credit and keep their log entries alive.
//!
//! After every command, no reader with capacity has unread messages, unless the queue is paused. Readers do not affect the queue's counts,
//! rotation, expiry or exclusive consumer. Retention is in [`crate::set::backlog::history`].

use std::collections::{BTreeMap, BTreeSet};

use super::WorkQueue;
use crate::set::index::{NEVER, OffsetRun, Piece, Run};
use crate::set::model::{Credit, Effects, StreamStart};
use crate::set::queue::context::QueueContext;
use leveret_base::{ConsumerId, Timestamp, fields};

/// The readers of one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HistoryReaders {
    /// Each reader's next offset, by priority level. A missing level was created later, and is read from its start.
    offsets: BTreeMap<ConsumerId, BTreeMap<u8, u64>>,
    /// Readers that have reached the end.
    waiting: BTreeSet<ConsumerId>,
    /// Readers that may be able to get more messages now.
    runnable: BTreeSet<ConsumerId>,
}

fields!(HistoryReaders {
    offsets,
    waiting,
    runnable
});

impl HistoryReaders {
    pub fn ids(&self) -> impl ExactSizeIterator<Item = &ConsumerId> {
        self.offsets.keys()
    }

    #[cfg(any(test, feature = "sim"))]
    pub fn is_waiting(&self, id: ConsumerId) -> bool {
        self.waiting.contains(&id)
    }

    #[cfg(any(test, feature = "sim"))]
    pub fn has_runnable(&self) -> bool {
        !self.runnable.is_empty()
    }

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

impl WorkQueue {
    pub fn remove_reader(&mut self, id: ConsumerId) {
        self.readers.remove(id);
    }

    /// Lets a reader go on after it has received credit.
    pub fn resume_reader(&mut self, id: ConsumerId) {
        self.readers.runnable.insert(id);
    }

    /// Takes back the deliveries from number `first` on of a reader that has no leases, so that it reads those messages again.
    pub fn move_reader_back(&mut self, id: ConsumerId, first: u64, context: &mut QueueContext) {
        let Some((offsets, consumer)) = self
            .readers
            .offsets
            .get_mut(&id)
            .zip(context.consumers.get_mut(&id))
        else {
            return;
        };
        let count = u32::try_from(consumer.next_no.saturating_sub(first)).unwrap_or(0);
        consumer.next_no -= u64::from(count);
        if let Credit::Window(window) = &mut consumer.credit {
            *window = window.saturating_add(count);
        }
        for _ in 0..count {
            let previous = offsets.iter_mut().rev().filter_map(|(level, offset)| {
                let history = self
                    .backlog
                    .levels()
                    .get(usize::from(*level))?
                    .history
                    .as_ref()?;
                Some((
                    history
                        .retained
                        .find(offset.checked_sub(1)?, context.store.get_mut())?
                        .since(),
                    offset,
                ))
            });
            if let Some((_, offset)) = previous.max_by_key(|(since, _)| *since) {
                *offset -= 1;
            }
        }
        self.readers.waiting.remove(&id);
        self.readers.runnable.insert(id);
    }

    /// Adds a reader that begins at `start`.
    pub fn add_reader(&mut self, id: ConsumerId, start: StreamStart, context: &mut QueueContext) {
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
        while !self.header.config.pause.is_paused()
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
        let mut first: Option<(Timestamp, u64, OffsetRun, u8)> = None;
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
            key: 0,
        };
        Some((offset, Piece::new(run, level)))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn new_messages_wake_only_the_readers_that_still_exist() {
        let (mut readers, ids) = (HistoryReaders::default(), [1, 2].map(ConsumerId));
        readers.waiting.extend(ids);
        readers.remove(ids[0]);
        readers.wake();
        assert_eq!(readers.runnable, [ids[1]].into());
        assert!(!readers.is_waiting(ids[1]));
    }
}
