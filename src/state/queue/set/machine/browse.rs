//! Browses a queue's messages without leasing them or changing any count.
//!
//! Each state has one list, in delivery order, and a page is selected by the number of messages to skip. Skipping costs O(index pages), not
//! O(messages), and only the requested page is read. The messages themselves are in the log.

use std::collections::BTreeSet;

use crate::set::backlog::{PriorityLevel, ReadyIndex, for_each_live_run};
use crate::set::index::{NEVER, PageContext, PageError, Piece, Run, SortedRuns, StreamIndex};
use crate::set::machine::parts::QueueView;
use crate::set::model::{DeathReason, Rewind, StreamStart};
use crate::set::queue::{Queue, reason_of};
use leveret_base::{ConsumerId, Millis, Position, PositionRun, QueueId, Timestamp};

/// Delayed messages that are due within this time are fetched from the bucket.
const DUE_SOON: Millis = Millis(60_000);

/// Selects the messages of a queue to browse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Ready messages, in delivery order, or lane by lane with fair queuing. For a stream, all messages.
    Ready,
    /// Messages leased to consumers.
    Leased,
    /// Delayed messages, by due time.
    Delayed,
    /// Pending dead letters.
    Dead,
    /// The messages that a rewind to this time would restore.
    Rewindable(Timestamp),
    /// All retained messages that became visible at or after this time, whatever their current state.
    Retained(Timestamp),
}

/// A run of messages and its current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrowsedRun {
    /// Position of the first message.
    pub first: Position,
    /// Number of messages.
    pub count: u32,
    /// Body size of each message, in bytes.
    pub size: u32,
    /// Number of deliveries, as far as it is known.
    pub acquired: u32,
    /// Number of failed deliveries.
    pub failed: u32,
    /// When the state ends by itself: the lease deadline, the due time or the expiry.
    pub until: Option<Timestamp>,
    /// When the messages became visible, if that is recorded.
    pub since: Option<Timestamp>,
    /// The consumer that holds the messages, and the delivery number of the first.
    pub holder: Option<(ConsumerId, u64)>,
    /// The reason for dead-lettering.
    pub death: Option<DeathReason>,
}

impl BrowsedRun {
    fn from_piece(piece: &Piece, until: Timestamp) -> Self {
        Self {
            first: piece.run.first,
            count: piece.run.count,
            size: piece.run.size,
            acquired: piece.acquired,
            failed: piece.failed,
            until: (until != NEVER).then_some(until),
            since: None,
            holder: None,
            death: None,
        }
    }
}

/// Collects one page of a list: skips some messages, and then takes some.
struct BrowsePage {
    skip: u64,
    remaining: u64,
    runs: Vec<BrowsedRun>,
}

impl BrowsePage {
    fn is_full(&self) -> bool {
        self.remaining == 0
    }

    /// Skips `count` messages at once, if all of them are before the page.
    fn passes(&mut self, count: u64) -> bool {
        let passes = self.skip >= count;
        if passes {
            self.skip -= count;
        }
        passes
    }

    fn add(&mut self, mut run: BrowsedRun) {
        if self.is_full() || self.passes(u64::from(run.count)) {
            return;
        }
        let skip = std::mem::take(&mut self.skip) as u32;
        run.first = run.first.plus(skip);
        run.holder = run.holder.map(|(id, no)| (id, no + u64::from(skip)));
        run.count = u64::from(run.count - skip).min(self.remaining) as u32;
        self.remaining -= u64::from(run.count);
        self.runs.push(run);
    }

    /// Adds sorted runs. `describe` gets each run with its due time.
    fn sorted(
        &mut self,
        runs: &SortedRuns,
        store: &mut PageContext,
        describe: impl Fn(Timestamp, &Piece) -> BrowsedRun,
    ) {
        for region in runs.regions() {
            if self.is_full() || (region.page().is_some() && self.passes(region.messages())) {
                continue;
            }
            for (due, piece) in region.runs(store, true) {
                if self.is_full() {
                    return;
                }
                self.add(describe(due, &piece));
            }
        }
    }

    fn level(&mut self, at: u8, level: &PriorityLevel, store: &mut PageContext) {
        for runs in level.sorted() {
            self.sorted(runs, store, |_, piece| {
                BrowsedRun::from_piece(piece, piece.run.expires_at)
            });
        }
        if let Some(history) = &level.history
            && let Some(replay) = &history.replay
        {
            self.add_range(
                &history.retained,
                replay.next,
                replay.end,
                &replay.skips,
                store,
            );
        }
        let ReadyIndex {
            head,
            middle,
            tail,
            tombstones,
            ..
        } = &level.ready;
        self.add_undelivered(at, head.iter(), tombstones);
        for page in middle {
            if self.is_full() {
                return;
            }
            if page.may_hold(tombstones) || !self.passes(page.messages) {
                self.add_undelivered(at, store.read(page.id), tombstones);
            }
        }
        self.add_undelivered(at, tail.iter(), tombstones);
    }

    /// Adds runs that were never delivered, without their tombstoned messages.
    fn add_undelivered(
        &mut self,
        level: u8,
        runs: impl IntoIterator<Item = Run>,
        tombstones: &BTreeSet<Position>,
    ) {
        let mut add = |run: Run| {
            self.add(BrowsedRun::from_piece(
                &Piece::new(run, level),
                run.expires_at,
            ))
        };
        for run in runs {
            for_each_live_run(tombstones, run, &mut add);
        }
    }

    /// Adds the retained messages at offsets `next..end`, except those in `skips`.
    fn add_range(
        &mut self,
        retained: &StreamIndex,
        mut next: u64,
        end: u64,
        skips: &std::collections::BTreeMap<u64, (u32, u32)>,
        store: &mut PageContext,
    ) {
        let mut skipped = skips.range(next..).peekable();
        while next < end && !self.is_full() {
            if let Some((at, (count, _))) = skipped.peek()
                && **at <= next
            {
                next = next.max(**at + u64::from(*count));
                skipped.next();
                continue;
            }
            let until = skipped.peek().map_or(end, |(at, _)| (**at).min(end));
            if self.passes(until - next) {
                next = until;
                continue;
            }
            next += std::mem::take(&mut self.skip);
            next = retained.skip_removed(next);
            let Some(span) = retained.find(next, store).filter(|_| next < until) else {
                return;
            };
            let run = Run {
                first: span.run.first.plus((next - span.offset) as u32),
                count: (span.end().min(until) - next) as u32,
                ..span.run
            };
            let piece = Piece {
                acquired: 1,
                ..Piece::new(run, 0)
            };
            self.add(BrowsedRun {
                since: Some(span.since()),
                ..BrowsedRun::from_piece(&piece, NEVER)
            });
            next += u64::from(run.count);
        }
    }

    fn delayed(&mut self, queue: &Queue, store: &mut PageContext) {
        if let Some(delayed) = queue.delayed() {
            self.sorted(delayed.runs(), store, |due, piece| {
                BrowsedRun::from_piece(piece, due)
            });
        }
    }

    fn stream(&mut self, stream: &StreamIndex, store: &mut PageContext) {
        let (first, none) = (stream.first(), std::collections::BTreeMap::new());
        self.add_range(stream, first, stream.next_offset(), &none, store);
        self.runs.iter_mut().for_each(|run| run.acquired = 0);
    }
}

impl QueueView<'_> {
    /// Returns up to `max` of a queue's messages in `state`, after skipping `skip`, and the unused remainder of `skip`. Returns `None` if
    /// the queue does not exist.
    ///
    /// # Errors
    /// [`PageError`] if a page cannot be read.
    pub fn browse(
        self,
        id: QueueId,
        state: MessageState,
        skip: u64,
        max: u64,
    ) -> Result<Option<(Vec<BrowsedRun>, u64)>, PageError> {
        let browse = |store: &mut _| self.browse_pages(id, state, skip, max, store);
        self.context.store.query(browse)
    }

    /// Returns a queue's next ready message, and the oldest of the messages that each consumer got first.
    ///
    /// # Errors
    /// [`PageError`] if a page cannot be read.
    pub fn head_messages(self, id: QueueId) -> Result<[Option<Position>; 2], PageError> {
        let ready = self
            .browse(id, MessageState::Ready, 0, 1)?
            .and_then(|(runs, _)| Some(runs.first()?.first));
        let holders = self
            .queues
            .get(&id)
            .into_iter()
            .flat_map(|queue| queue.header().holders());
        let leased = holders.filter_map(|holder| {
            let consumer = self
                .context
                .consumers
                .get(holder)
                .filter(|one| !one.read_only)?;
            consumer
                .leases
                .all()
                .find(|(_, lease)| lease.queue == id)
                .map(|(_, lease)| lease.piece.run.first)
        });
        Ok([ready, leased.min()])
    }

    /// Returns the runs that each level of a queue delivers next, and those that are due soon, with their body sizes. They are at most
    /// `messages` in all, and the last run of each list may be incomplete.
    pub(super) fn upcoming(
        self,
        queue: &Queue,
        messages: u64,
        store: &mut PageContext,
    ) -> Vec<Vec<(PositionRun, u32)>> {
        let levels = || queue.levels().iter().filter(|level| !level.is_empty());
        let new_page = || BrowsePage {
            skip: 0,
            remaining: messages.div_ceil(levels().count().max(1) as u64),
            runs: Vec::new(),
        };
        let mut pages = Vec::from_iter(levels().rev().map(|level| {
            let mut page = new_page();
            page.level(0, level, store);
            page
        }));
        let (mut delayed, soon) = (new_page(), self.context.now.plus(DUE_SOON));
        delayed.delayed(queue, store);
        delayed.runs.retain(|run| run.until <= Some(soon));
        pages.extend((!delayed.runs.is_empty()).then_some(delayed));
        let bare = |BrowsedRun {
                        first, count, size, ..
                    }| (PositionRun { first, count }, size);
        pages
            .into_iter()
            .map(|page| page.runs.into_iter().map(bare).collect())
            .collect()
    }

    fn browse_pages(
        self,
        id: QueueId,
        state: MessageState,
        skip: u64,
        max: u64,
        store: &mut PageContext,
    ) -> Option<(Vec<BrowsedRun>, u64)> {
        let queue = self.queues.get(&id)?;
        let mut page = BrowsePage {
            skip,
            remaining: max,
            runs: Vec::new(),
        };
        match (state, &**queue) {
            (MessageState::Ready, Queue::Stream(stream)) => page.stream(stream.index(), store),
            (MessageState::Ready, Queue::Work(queue)) => {
                for (at, level) in queue.backlog().levels_by_priority(queue.config()) {
                    page.level(at, level, store);
                }
            }
            (MessageState::Leased, _) => self.browse_leased(queue, &mut page),
            (MessageState::Delayed, _) => page.delayed(queue, store),
            (MessageState::Dead, Queue::Work(queue)) => {
                for (_, runs) in queue.dead_letters().lists() {
                    page.sorted(runs, store, |_, piece| BrowsedRun {
                        death: Some(reason_of(piece)),
                        ..BrowsedRun::from_piece(
                            &Piece {
                                acquired: 0,
                                ..*piece
                            },
                            NEVER,
                        )
                    });
                }
            }
            (MessageState::Rewindable(time), Queue::Work(queue)) => {
                let mut outstanding =
                    queue.outstanding(&self.context.consumers, self.context.rules, store);
                for (at, level) in queue.backlog().levels().iter().enumerate().rev() {
                    let Some(history) = &level.history else {
                        continue;
                    };
                    let outstanding = outstanding.remove(&(at as u8)).unwrap_or_default();
                    let now = self.context.now;
                    let replay = history.plan_rewind(Rewind::Time(time), now, outstanding, store);
                    if let Some(replay) = replay {
                        page.add_range(
                            &history.retained,
                            replay.next,
                            replay.end,
                            &replay.skips,
                            store,
                        );
                    }
                }
            }
            (MessageState::Retained(time), _) => {
                let none = std::collections::BTreeMap::new();
                for level in queue.levels().iter().rev() {
                    let Some(history) = &level.history else {
                        continue;
                    };
                    let (retained, start) = (&history.retained, StreamStart::Time(time));
                    let from = retained.seek(start, self.context.now, store);
                    page.add_range(retained, from, history.first_undelivered, &none, store);
                    let delivered = page.runs.len();
                    page.add_range(
                        retained,
                        from.max(history.first_undelivered),
                        retained.next_offset(),
                        &none,
                        store,
                    );
                    for browsed in &mut page.runs[delivered..] {
                        browsed.acquired = 0;
                    }
                }
            }
            _ => {}
        }
        Some((page.runs, page.skip))
    }

    fn browse_leased(self, queue: &Queue, page: &mut BrowsePage) {
        for id in queue.header().holders() {
            let consumer = self.context.consumers.get(id);
            let Some(consumer) = consumer.filter(|one| !one.read_only) else {
                continue;
            };
            for (no, lease) in consumer.leases.all() {
                if lease.queue == queue.id() {
                    page.add(BrowsedRun {
                        holder: Some((*id, no)),
                        ..BrowsedRun::from_piece(&lease.piece, lease.deadline)
                    });
                }
            }
        }
    }
}
