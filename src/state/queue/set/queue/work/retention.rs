//! A queue's side of `x-rewind`: when its backlog [retains](crate::set::backlog::history) messages, and the timers that release them.

use std::collections::BTreeMap;

use super::WorkQueue;
use crate::set::index::{PageContext, Piece};
use crate::set::model::{OldRule, Reply, Rewind, Rules};
use crate::set::queue::context::QueueContext;
use crate::set::queue::header::timers::{QueueTimer, retention_slack};
use leveret_base::Millis;

impl WorkQueue {
    pub fn rewind(&mut self, to: Rewind, dry_run: bool, context: &mut QueueContext) -> Reply {
        let outstanding =
            self.outstanding(&context.consumers, context.rules, context.store.get_mut());
        self.backlog
            .rewind(to, dry_run, outstanding, &mut context.backlog())
    }

    /// Retains a run that becomes visible for the first time.
    pub(super) fn retain_run(&mut self, piece: &mut Piece, context: &mut QueueContext) {
        let Some(retain) = self.header.config.retain else {
            return;
        };
        self.backlog.retain(piece, &mut context.backlog());
        self.readers.wake();
        if self.header.timers.due(QueueTimer::Retention).is_none() {
            let at = context
                .now
                .plus(retain.rewind)
                .plus(retention_slack(retain.rewind));
            self.header.arm(QueueTimer::Retention, at, context);
        }
    }

    /// Returns the history offsets of the leased, pooled, delayed and returned messages, by priority level. O(those messages).
    pub fn outstanding(
        &self,
        consumers: &crate::set::consumers::ConsumerTable,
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
        for consumer in self
            .header
            .holders
            .iter()
            .filter_map(|id| consumers.get(id))
        {
            let own = consumer
                .leases
                .all()
                .filter(|(_, l)| l.queue == self.header.id);
            own.for_each(|(_, lease)| add(&lease.piece));
            if consumer.queue == self.header.id {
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
        if let Some(retain) = self.header.config.retain {
            self.backlog
                .expire_history(retain, budget, &mut context.backlog());
            self.arm_retention_timer(*budget == 0, context);
        }
    }

    /// Arms the timer for the expiry of the oldest retained message.
    pub(super) fn arm_retention_timer(&mut self, unfinished: bool, context: &mut QueueContext) {
        let Some((retain, oldest)) = self.header.config.retain.zip(self.backlog.retained_since())
        else {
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
        self.header.arm(QueueTimer::Retention, at, context);
    }

    /// Stops retaining messages.
    pub fn discard_history(&mut self, context: &mut QueueContext) {
        self.backlog.discard_history(&mut context.backlog());
        self.header.timers.disarm(
            &mut context.deadlines,
            self.header.id,
            QueueTimer::Retention,
        );
    }
}
