//! A stream: appending, delivering to each consumer from its own offset, and retention by age and size.
//!
//! After every command, no consumer with capacity has unread messages. A consumer's offset never decreases, and is replicated, so a new
//! leader continues from it. Each lease holds its own reference to its message, so retention never removes a message that is leased and not
//! yet sent.
//!
//! One step of retention drops at most `limits::DEADLINES_PER_APPLY_MAX` runs, and the next entry continues.

pub(crate) mod tracking;

use self::tracking::StreamTracking;
use super::context::QueueContext;
use super::delays::Delays;
use super::header::QueueHeader;
use super::header::holders::push_delivery;
use super::header::timers::{QueueTimer, retention_slack};
use super::message_count::MessageCount;
use crate::set::index::{LostPages, NEVER, PageRef, Piece, Run, StreamIndex};
use crate::set::model::{Delivery, Effects, Enqueue, QueueStats, StreamRules};
use leveret_base::{ConsumerId, Millis, Timestamp, limits};

/// A queue whose messages stay until its retention removes them.
pub(crate) struct StreamQueue {
    pub(super) header: QueueHeader,
    pub(super) index: StreamIndex,
    /// The messages in `index`.
    pub(super) stored: MessageCount,
    pub(super) delayed: Delays,
    pub(super) tracking: Option<Box<StreamTracking>>,
}

impl StreamQueue {
    pub fn new(header: QueueHeader) -> Self {
        Self {
            header,
            index: StreamIndex::default(),
            stored: MessageCount::default(),
            delayed: Delays::default(),
            tracking: None,
        }
    }

    pub fn index(&self) -> &StreamIndex {
        &self.index
    }

    pub fn tracking(&self) -> Option<&StreamTracking> {
        self.tracking.as_deref()
    }

    /// Returns the stored offsets, publishers and groups, and creates that state if it is missing.
    pub fn tracking_or_default(&mut self) -> &mut StreamTracking {
        self.tracking.get_or_insert_default()
    }

    fn rules(&self) -> StreamRules {
        self.header.config.stream.unwrap_or_default()
    }

    pub fn stats(&self) -> QueueStats {
        QueueStats {
            ready: self.stored.count(),
            ready_bytes: self.stored.bytes(),
            delayed: self.delayed.count(),
            ..self.header.stats()
        }
    }

    /// The number and the size of the stored and the delayed messages.
    pub fn waiting_size(&self) -> (u64, u64) {
        (
            self.stored.count() + self.delayed.count(),
            self.stored.bytes() + self.delayed.bytes(),
        )
    }

    /// The number of messages over which the overhead is averaged.
    pub fn stored_count(&self) -> u64 {
        self.waiting_size().0 + self.header.unsettled.count()
    }

    /// Appends or delays a run, without its first `skip` messages.
    pub fn enqueue(
        &mut self,
        skip: u32,
        run: Enqueue,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.header
            .add_overhead(self.stored_count(), &run, context.rules);
        let fresh = Run {
            first: run.first.plus(skip),
            count: run.count - skip,
            size: run.size,
            expires_at: NEVER,
            group: 0,
            key: 0,
        };
        let piece = Piece::new(fresh, self.header.config.level_of(run.priority));
        self.header.count_published(&piece, context);
        match run.delay.filter(|delay| delay.0 > 0) {
            Some(delay) => {
                let due = context.now.plus(delay);
                self.delayed.insert(due, piece, context.store.get_mut());
                self.header.arm(QueueTimer::Delayed, due, context);
            }
            None => self.append(&piece, context),
        }
        self.dispatch(context, effects);
    }

    /// Appends up to `budget` delayed runs that were due at or before `at`.
    pub fn release_due(&mut self, at: Timestamp, budget: &mut usize, context: &mut QueueContext) {
        while let Some(piece) = self.delayed.take_due(at, budget, context.store.get_mut()) {
            self.append(&piece, context);
        }
        if let Some(due) = self.delayed.next_due() {
            self.header.arm(QueueTimer::Delayed, due, context);
        }
    }

    /// Appends a run, and puts the waiting consumers back into the rotation.
    fn append(&mut self, piece: &Piece, context: &mut QueueContext) {
        self.stored
            .add(MessageCount::of(piece), context.totals.of_ready());
        self.index.push(
            Run {
                expires_at: context.now,
                ..piece.run
            },
            context.store.get_mut(),
        );
        context.appended_streams.insert(self.header.id);
        for id in self.index.take_waiting() {
            self.header.resume_consumer(id, 0);
        }
    }

    /// Tells the members of its consumer groups that a consumer has come or gone.
    pub fn signal_groups(&self, context: &mut QueueContext) {
        if self.tracking.is_some() {
            context.signal_turn(self.header.id);
        }
    }

    /// Delivers to the consumers in the rotation, enforces the size limit and arms the age timer.
    pub fn dispatch(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        self.header.hand_over(context);
        if !self.header.config.pause.is_paused() {
            for id in self.header.subscribers.take_rotation() {
                self.deliver_to(id, context, effects);
            }
        }
        let mut budget = limits::DEADLINES_PER_APPLY_MAX.get();
        self.enforce_size_limit(&mut budget, context);
        self.arm_age_timer(budget == 0, context);
    }

    /// Delivers messages from a consumer's offset on, up to its credit.
    fn deliver_to(&mut self, id: ConsumerId, context: &mut QueueContext, effects: &mut Effects) {
        while let Some(consumer) = context.consumers.get(&id)
            && let Some(cursor) = consumer.cursor
        {
            let at = self.index.skip_removed(cursor);
            if at >= self.index.next_offset() {
                return self.index.add_waiting(id);
            }
            let credit = context.consumers.capacity(consumer);
            let found = match credit {
                0 => None,
                _ => self.index.find(at, context.store.get_mut()),
            };
            let Some(consumer) = context.consumers.get_mut(&id) else {
                return;
            };
            let Some(span) = found else {
                // The consumer leaves the rotation until it has credit. An unreadable page stops the state machine.
                consumer.parked = true;
                return;
            };
            let skipped = (at - span.offset) as u32;
            let count = u64::from(span.run.count - skipped).min(credit) as u32;
            let run = Run {
                first: span.run.first.plus(skipped),
                count,
                size: span.run.size,
                expires_at: NEVER,
                group: 0,
                key: 0,
            };
            consumer.cursor = Some(at + u64::from(count));
            let no_ack = consumer.no_ack;
            let (delivery, _) = self.header.lease(id, Piece::new(run, 0), context);
            self.header.count_deliveries(count.into(), no_ack, context);
            push_delivery(
                Delivery {
                    offset: Some(at),
                    ..delivery
                },
                effects,
            );
        }
    }

    /// Drops the oldest messages beyond `x-max-length-bytes`; the newest always stays.
    fn enforce_size_limit(&mut self, budget: &mut usize, context: &mut QueueContext) {
        let Some(max) = self.rules().max_bytes else {
            return;
        };
        while *budget > 0 && self.stored.count() > 1 && self.stored.bytes() > max {
            let Some(span) = self.index.front(context.store.get_mut()) else {
                return;
            };
            *budget -= 1;
            let over = (self.stored.bytes() - max).div_ceil(span.run.size.max(1).into());
            self.drop_oldest(over.min(self.stored.count() - 1), context);
        }
    }

    /// Drops the messages older than `x-max-age`, once the oldest exceeds it by more than the slack.
    pub fn drop_aged(&mut self, at: Timestamp, budget: &mut usize, context: &mut QueueContext) {
        let Some(age) = self.rules().max_age else {
            return;
        };
        let has_aged = |index: &StreamIndex, extra: Millis, by: Timestamp| {
            index
                .since()
                .is_some_and(|since| since.plus(age).plus(extra) <= by)
        };
        if !has_aged(&self.index, retention_slack(age), at) {
            return;
        }
        while *budget > 0
            && has_aged(&self.index, Millis(0), context.now)
            && self.index.front(context.store.get_mut()).is_some()
        {
            *budget -= 1;
            self.drop_oldest(u64::MAX, context);
        }
    }

    /// Drops up to `max` messages of the oldest run.
    fn drop_oldest(&mut self, max: u64, context: &mut QueueContext) {
        let Some(span) = self.index.head().front() else {
            return;
        };
        let count = u64::from(span.run.count).min(max) as u32;
        let piece = Piece::new(Run { count, ..span.run }, 0);
        self.index.advance(count);
        context.release_entries(&piece);
        self.stored
            .remove(MessageCount::of(&piece), context.totals.of_ready());
    }

    fn arm_age_timer(&mut self, unfinished: bool, context: &mut QueueContext) {
        let aged = self.rules().max_age.zip(self.index.since());
        let aged = aged.map_or(NEVER, |(age, since)| {
            since.plus(age).plus(retention_slack(age))
        });
        // A deadline of `now` would fire again within the same entry.
        let at = if unfinished {
            context.now.plus(Millis(1))
        } else {
            aged
        };
        self.header.arm(QueueTimer::MessageExpiry, at, context);
    }

    /// Drops all messages of a stream that is being deleted. Returns the number of stored ones.
    pub fn drop_messages(&mut self, context: &mut QueueContext) -> u64 {
        let (stored, live) = (self.stored, &mut context.live);
        let pages = self
            .index
            .drain(|run| live.remove(run.first, u64::from(run.count)));
        context.garbage.add_pages(pages);
        self.stored.remove(stored, context.totals.of_ready());
        context.release_runs(std::mem::take(&mut self.delayed).runs());
        stored.count()
    }

    pub fn pages(&self) -> impl Iterator<Item = PageRef> + '_ {
        let caches = self.header.caches().flat_map(|(_, cache)| cache.pages());
        let others = self.delayed.runs().pages().chain(caches).copied();
        others.chain(self.index.pages().iter().map(|page| page.page()))
    }

    /// Removes the lost pages, and returns the number of their messages.
    pub fn give_up_pages(&mut self, lost: &LostPages, context: &mut QueueContext) -> u64 {
        self.index.give_up_pages(lost);
        let (count, bytes) = self.index.size();
        let gone = MessageCount::new((self.stored.count() - count, self.stored.bytes() - bytes));
        self.stored.remove(gone, context.totals.of_ready());
        gone.count() + self.delayed.give_up_pages(lost, context.store.get_mut())
    }
}
