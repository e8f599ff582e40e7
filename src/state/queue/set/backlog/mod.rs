//! A queue's ready messages, and the order in which they are delivered.
//!
//! Messages wait in [priority levels](level), each with a paged [index](ready). [Message groups](groups) and [fair queuing](fair) change
//! which message is next, and a [history] keeps messages for a [rewind]. A backlog knows nothing of consumers, leases or its queue's
//! limits.

mod buckets;
mod context;
pub(super) mod fair;
pub(super) mod groups;
pub(super) mod history;
pub(super) mod level;
mod packed_runs;
pub(super) mod publish_order;
pub(super) mod ready;
mod rescue;
mod rewind;
mod sections;
pub(super) mod skipped;
#[cfg(test)]
mod test;

pub(crate) use self::context::BacklogContext;
use self::fair::Lanes;
use self::groups::MessageGroups;
pub(crate) use self::history::History;
pub(crate) use self::level::PriorityLevel;
pub(crate) use self::ready::{ReadyIndex, for_each_live_run};
use crate::set::index::{AT_ONCE, Piece, SortedRuns};
use crate::set::model::QueueConfig;

/// The ready messages of one queue.
#[derive(Default)]
pub(crate) struct Backlog {
    levels: Vec<PriorityLevel>,
    count: u64,
    bytes: u64,
    /// The number of messages that a rewind has restored. `replay_bytes` is their body size.
    replay_count: u64,
    replay_bytes: u64,
    /// The highest offset used by a discarded history.
    last_history_offset: u64,
    /// Set if the backlog is [sorted](publish_order).
    groups: Option<Box<MessageGroups>>,
    /// The state of fair queuing, from the first message that uses it.
    lanes: Option<Box<Lanes>>,
}

impl Backlog {
    pub fn new(config: &QueueConfig) -> Self {
        let mut backlog = Self::default();
        backlog.configure_groups(config);
        backlog
    }

    pub fn len(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The sum of the body sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of messages that a rewind has restored.
    pub fn replay_len(&self) -> u64 {
        self.replay_count
    }

    /// The number and the size of the other messages.
    pub fn regular_size(&self) -> (u64, u64) {
        (
            self.count - self.replay_count,
            self.bytes - self.replay_bytes,
        )
    }

    pub fn levels(&self) -> &[PriorityLevel] {
        &self.levels
    }

    /// The priority level with this index, for paging it.
    pub fn level_mut(&mut self, level: u8) -> Option<&mut PriorityLevel> {
        self.levels.get_mut(usize::from(level))
    }

    /// The log index of the ready message that has waited longest.
    pub fn oldest(&self) -> Option<u64> {
        let levels = self.levels.iter().flat_map(|level| {
            let returned = level
                .returned
                .first()
                .map(|(_, piece)| piece.run.first.index());
            let skipped = level.skipped.as_ref().and_then(|skipped| skipped.oldest());
            returned
                .into_iter()
                .chain(level.ready.oldest())
                .chain(skipped.map(|piece| piece.run.first.index()))
        });
        levels.min()
    }

    /// Number of tombstones in the ready indexes.
    pub fn tombstone_count(&self) -> usize {
        self.levels
            .iter()
            .map(|level| level.ready.tombstones.len())
            .sum()
    }

    fn level(&mut self, level: u8) -> &mut PriorityLevel {
        let at = usize::from(level);
        if self.levels.len() <= at {
            self.levels.reserve_exact(at + 1 - self.levels.len());
            self.levels.resize_with(at + 1, PriorityLevel::default);
        }
        &mut self.levels[at]
    }

    /// Counts messages as ready.
    fn count_in(&mut self, piece: &Piece, context: &mut BacklogContext<'_>) {
        let count = u64::from(piece.run.count);
        self.count += count;
        self.bytes += piece.run.bytes();
        context.totals.ready += count;
        context.totals.ready_bytes += piece.run.bytes();
    }

    /// The reverse of [`Self::count_in`].
    fn count_out(&mut self, piece: &Piece, context: &mut BacklogContext<'_>) {
        let count = u64::from(piece.run.count);
        assert!(self.count >= count, "{} ready, {count} taken", self.count);
        self.count -= count;
        self.bytes -= piece.run.bytes();
        context.totals.ready -= count;
        context.totals.ready_bytes -= piece.run.bytes();
    }

    /// Appends a new run to its priority level.
    pub fn push(&mut self, piece: Piece, context: &mut BacklogContext<'_>) {
        let is_sorted = self.stays_sorted();
        self.count_in(&piece, context);
        if is_sorted && self.insert_out_of_order(piece, context) {
            return;
        }
        let (page_runs, store) = (self.page_runs(piece.level), context.store.get_mut());
        self.level(piece.level)
            .ready
            .push(piece.run, page_runs, store);
    }

    /// Puts a previously delivered run back at its original position.
    pub fn put_back(&mut self, piece: Piece, context: &mut BacklogContext<'_>) {
        let is_sorted = self.stays_sorted();
        self.count_in(&piece, context);
        if is_sorted {
            self.insert_sorted(piece, context);
        } else {
            self.level(piece.level)
                .returned
                .insert_joined(AT_ONCE, piece, context.store.get_mut());
        }
    }

    /// Takes up to `max` messages from the head of `level`.
    pub fn take(&mut self, level: u8, max: u64, context: &mut BacklogContext<'_>) -> Option<Piece> {
        let head = self.head(level, context)?;
        Some(self.take_head(head, max, context))
    }

    pub fn take_head(
        &mut self,
        mut piece: Piece,
        max: u64,
        context: &mut BacklogContext<'_>,
    ) -> Piece {
        let (slot, store) = (
            &mut self.levels[usize::from(piece.level)],
            context.store.get_mut(),
        );
        piece.run.count = u64::from(piece.run.count).min(max) as u32;
        let count = u64::from(piece.run.count);
        let is_replayed = if self.groups.is_some() {
            slot.remove_head(&piece, store)
        } else {
            slot.advance(&piece, store)
        };
        if is_replayed {
            context.live.add(piece.run.first, count);
            self.replay_count -= count;
            self.replay_bytes -= piece.run.bytes();
        }
        slot.trim(context.store.get_mut());
        self.count_out(&piece, context);
        piece
    }

    /// Like [`Self::take`], but ignores messages restored by a rewind.
    pub fn take_regular(
        &mut self,
        level: u8,
        max: u64,
        context: &mut BacklogContext<'_>,
    ) -> Option<Piece> {
        if self.groups.is_some() {
            let piece = self.regular_head(level, context.store.get_mut())?;
            return Some(self.take_head(piece, max, context));
        }
        let slot = self.levels.get_mut(usize::from(level))?;
        let mut piece = slot.regular_head(level, context.store.get_mut())?;
        piece.run.count = u64::from(piece.run.count).min(max) as u32;
        slot.advance_regular(piece.run.count, context.store.get_mut());
        slot.trim(context.store.get_mut());
        self.count_out(&piece, context);
        Some(piece)
    }

    /// Removes one message that a rewind has restored. It then holds its own reference to its log entry.
    pub fn remove_replayed(&mut self, piece: &Piece, context: &mut BacklogContext<'_>) {
        self.count_out(piece, context);
        if let Some(history) = &mut self.level(piece.level).history {
            history.skip(piece);
        }
        self.replay_count -= 1;
        self.replay_bytes -= piece.run.bytes();
        context.live.add(piece.run.first, 1);
    }

    /// Removes one message that was never delivered.
    pub fn remove_undelivered(&mut self, piece: &Piece, context: &mut BacklogContext<'_>) {
        self.count_out(piece, context);
        let level = self.level(piece.level);
        level.ready.tombstones.insert(piece.run.first);
        level.trim(context.store.get_mut());
    }

    /// Removes all messages. Returns those that had been put back, which the caller must release.
    pub fn purge(&mut self, context: &mut BacklogContext<'_>) -> Vec<SortedRuns> {
        self.cancel_replay(context);

        let mut returned = Vec::new();
        for level in &mut self.levels {
            returned.push(std::mem::take(&mut level.returned));
            returned.extend(level.skipped.take().map(|skipped| skipped.runs));
            let live = &mut context.live;
            let pages = level.ready.drain(context.store.get_mut(), |run| {
                live.remove(run.first, u64::from(run.count))
            });
            context.garbage.add_pages(pages);
            if let Some(history) = &mut level.history {
                history.first_undelivered = history.retained.next_offset();
            }
        }
        context.totals.ready -= std::mem::take(&mut self.count);
        context.totals.ready_bytes -= std::mem::take(&mut self.bytes);
        returned
    }
}
