//! A queue's side of `x-rewind`: when its backlog [retains](crate::set::backlog::history) messages, and the timers that release them.

use std::collections::BTreeMap;

use crate::set::lease::{Consumer, Piece, Timer};
use crate::set::legacy::{OldRule, Rules};
use crate::set::page_access::PageContext;
use crate::set::pages::Run;
use crate::set::queue::stream_rules::retention_slack;
use crate::set::queue::{Queue, QueueContext, QueueTimer};
use crate::set::stream::StreamIndex;
use crate::set::{Reply, Rewind};
use leveret_base::{ConsumerId, Millis};

/// The most purged pages that one entry releases.
const PAGES_PER_ENTRY_MAX: usize = 4;

impl Queue {
    pub fn rewind(&mut self, to: Rewind, dry_run: bool, context: &mut QueueContext) -> Reply {
        let outstanding =
            self.outstanding(&context.consumers, context.rules, context.store.get_mut());
        self.backlog.rewind(to, dry_run, outstanding, context)
    }

    /// Retains a run that becomes visible for the first time.
    pub(super) fn retain_run(&mut self, piece: &mut Piece, context: &mut QueueContext) {
        let Some(retain) = self.config.retain.filter(|_| !self.is_stream()) else {
            return;
        };
        self.backlog.retain(piece, context);
        self.readers.wake();
        if self.timers.due(QueueTimer::Retention).is_none() {
            let at = context
                .now
                .plus(retain.rewind)
                .plus(retention_slack(retain.rewind));
            self.arm(QueueTimer::Retention, at, context);
        }
    }

    /// Returns the history offsets of the leased, pooled, delayed and returned messages, by priority level. O(those messages).
    pub fn outstanding(
        &self,
        consumers: &BTreeMap<ConsumerId, Consumer>,
        rules: Rules,
        store: &mut PageContext,
    ) -> BTreeMap<u8, BTreeMap<u64, (u32, u32)>> {
        let mut outstanding: BTreeMap<u8, BTreeMap<u64, (u32, u32)>> = BTreeMap::new();
        let mut add = |piece: &Piece| {
            if piece.history_offset > 0 {
                let runs = outstanding.entry(piece.level).or_default();
                runs.insert(piece.history_offset, (piece.run.count, piece.run.size));
            }
        };
        for consumer in self.holders.iter().filter_map(|id| consumers.get(id)) {
            let own = consumer.leases.all().filter(|(_, l)| l.queue == self.id);
            own.for_each(|(_, lease)| add(&lease.piece));
            if consumer.queue == self.id {
                consumer.in_flight.iter().for_each(&mut add);
            }
        }
        if !rules.include(OldRule::OnePoolForPlainQueues) {
            self.pools.messages().for_each(&mut add);
        }
        for runs in self.sorted_runs() {
            runs.visit(
                store,
                |region, _| region.pages_retained_runs(),
                |piece| add(&piece),
            );
        }
        outstanding
    }

    /// Drops up to `budget` retained runs that are older than `x-rewind`.
    pub fn expire_history(&mut self, budget: &mut usize, context: &mut QueueContext) {
        if let Some(retain) = self.config.retain {
            self.backlog.expire_history(retain, budget, context);
            self.arm_retention_timer(*budget == 0, context);
        }
    }

    /// Arms the timer for the expiry of the oldest retained message.
    pub(super) fn arm_retention_timer(&mut self, unfinished: bool, context: &mut QueueContext) {
        let Some((retain, oldest)) = self.config.retain.zip(self.backlog.retained_since()) else {
            return;
        };
        let at = if unfinished {
            // A deadline of `now` would fire again within the same entry.
            context.now.plus(Millis(1))
        } else {
            oldest
                .plus(retain.rewind)
                .max(context.now)
                .plus(retention_slack(retain.rewind))
        };
        self.arm(QueueTimer::Retention, at, context);
    }

    /// Stops retaining messages.
    pub fn discard_history(&mut self, context: &mut QueueContext) {
        self.backlog.discard_history(context);
        self.timers
            .disarm(&mut context.timers, self.id, QueueTimer::Retention);
    }
}

impl QueueContext {
    /// Releases a retained run.
    pub fn release_retained(&mut self, run: &Run) {
        let count = u64::from(run.count);
        self.live.remove(run.first, count);
        self.retained -= count;
        self.retained_bytes -= run.bytes();
    }

    /// Schedules retained runs that are no longer needed for release in later steps.
    pub fn add_garbage(&mut self, retained: StreamIndex) {
        if retained.since().is_some() {
            self.garbage.push(retained);
            self.arm_garbage_timer();
        }
    }

    pub fn arm_garbage_timer(&mut self) {
        let at = self.now.plus(Millis(1));
        Self::arm(
            &mut self.timers,
            &mut self.garbage_armed,
            at,
            Timer::Garbage,
        );
    }

    /// Releases the messages of up to `max` purged pages.
    pub fn release_purged_pages(&mut self, max: usize) {
        let (store, count) = (self.store.get_mut(), self.purged_pages.len().min(max));
        for page in self.purged_pages.drain(..count) {
            for run in store.read(page.id) {
                self.live.remove(run.first, u64::from(run.count));
            }
            store.discard(page.id);
        }
        self.purged_pages
            .iter()
            .take(2 * PAGES_PER_ENTRY_MAX)
            .for_each(|page| store.pages.prefetch(page.id));
    }

    /// Releases a few purged pages, and up to `budget` retained runs.
    pub fn collect_garbage(&mut self, budget: &mut usize) {
        self.garbage_armed = None;
        self.release_purged_pages(PAGES_PER_ENTRY_MAX);
        if !self.purged_pages.is_empty() {
            self.arm_garbage_timer();
        }
        while let Some(mut retained) = self.garbage.pop() {
            while *budget > 0
                && let Some(span) = retained.front(self.store.get_mut())
            {
                *budget -= 1;
                retained.advance(span.run.count);
                self.release_retained(&span.run);
            }
            if retained.since().is_some() {
                self.add_garbage(retained);
                return;
            }
        }
    }
}
