//! A work queue: its [`Backlog`], its delayed messages, and the rules by which consumers take them.
//!
//! After every command, no eligible consumer has capacity while a message is ready.

mod deliver;
mod enqueue;
pub(crate) mod holds;
mod keyed;
mod leases;
mod limiter;
mod movers;
pub(crate) mod outgoing;
mod overflow;
mod paging;
pub(super) mod pick;
pub(crate) mod pool;
mod purge;
mod readers;
mod recalls;
mod receive;
mod retention;
mod sections;
mod tracked;
mod waiting_nodes;

use self::outgoing::OutgoingMessages;
use super::context::QueueContext;
use super::delays::Delays;

use self::limiter::QueueLimiter;
use self::movers::Movers;
use self::pool::QueuePools;
use self::readers::HistoryReaders;
use self::recalls::Recalls;
use self::tracked::TrackedMessages;
use self::waiting_nodes::WaitingNodes;
use super::header::QueueHeader;
use super::header::timers::QueueTimer;
use crate::set::backlog::Backlog;
use crate::set::index::{KeyTable, Piece, Timer};
use crate::set::model::{DeathReason, Effect, Effects, OldRule, QueueConfig, QueueStats, Rules};
use leveret_base::{ConsumerId, Position, Timestamp};

/// A classic or quorum queue, from which a message is removed when it has been consumed.
pub(crate) struct WorkQueue {
    pub(super) header: QueueHeader,
    backlog: Backlog,
    delayed: Delays,
    dead_letters: OutgoingMessages,
    /// Its length and size after a rescue. They raise its limits until it is within them again, because consumed messages have returned.
    rescued_size: (u64, u64),
    keys: Option<Box<KeyTable>>,
    limiter: Option<Box<QueueLimiter>>,
    movers: Option<Box<Movers>>,
    readers: HistoryReaders,
    waiting_nodes: WaitingNodes,
    tracked: TrackedMessages,
    pub(in crate::set) recalls: Recalls,
    /// The messages that are reserved for nodes. `backlog` does not count them.
    pools: QueuePools,
}

impl WorkQueue {
    pub fn new(header: QueueHeader) -> Self {
        Self {
            backlog: Backlog::new(&header.config),
            limiter: header.config.limits.is_set().then(Box::default),
            header,
            delayed: Delays::default(),
            dead_letters: OutgoingMessages::default(),
            rescued_size: (0, 0),
            keys: None,
            movers: None,
            readers: HistoryReaders::default(),
            waiting_nodes: WaitingNodes::default(),
            tracked: TrackedMessages::default(),
            recalls: Recalls::default(),
            pools: QueuePools::default(),
        }
    }

    pub fn header(&self) -> &QueueHeader {
        &self.header
    }

    pub fn header_mut(&mut self) -> &mut QueueHeader {
        &mut self.header
    }

    pub fn config(&self) -> &QueueConfig {
        &self.header.config
    }

    /// The number of ready messages, including the pooled ones.
    pub fn ready(&self) -> u64 {
        self.backlog.len() + self.pooled()
    }

    pub fn stats(&self) -> QueueStats {
        QueueStats {
            ready: self.ready(),
            ready_bytes: self.backlog.bytes() + self.pools.ready_size().1,
            delayed: self.delayed.count(),
            dead_letters: self.dead_letters.count(),
            dead_letter_bytes: self.dead_letters.bytes(),
            retained: self.backlog.retained_count(),
            replayed: self.backlog.replay_len(),
            ..self.header.stats()
        }
    }

    /// The number of messages in all states, except the pooled ones.
    pub fn stored_count(&self) -> u64 {
        // The retained messages include the ready and leased ones.
        let visible = self.backlog.len() + self.header.unsettled.count();
        visible.max(self.backlog.retained_count())
            + self.delayed.count()
            + self.dead_letters.count()
    }

    /// Estimates the uncompressed size of the messages in all states.
    pub fn stored_bytes(&self) -> u64 {
        let overhead = self.header.overhead.average(self.stored_count());
        let size = |(count, bytes): (u64, u64)| bytes + count * overhead;
        let (stats, delayed, dead) = (self.stats(), &self.delayed, &self.dead_letters);
        // The retained messages include the ready and leased ones.
        let histories = self
            .backlog
            .levels()
            .iter()
            .filter_map(|level| level.history.as_ref());
        let retained: u64 = histories.map(|history| size(history.retained.size())).sum();
        let visible = retained.max(size((
            stats.ready + stats.unsettled,
            stats.ready_bytes + stats.unsettled_bytes,
        )));
        visible
            + size((
                delayed.count() + dead.count(),
                delayed.bytes() + dead.bytes(),
            ))
    }

    /// Returns the armed timers that its header does not have.
    pub fn recall_deadlines(&self) -> impl Iterator<Item = (Timestamp, Timer)> {
        let recall = self
            .recalls
            .awaited()
            .map(|(_, until)| (until, Timer::Recall(self.header.id)));
        recall.into_iter().chain(
            self.pools
                .deadlines()
                .map(|at| (at, Timer::PoolRecall(self.header.id))),
        )
    }

    /// Adapts the state to the configuration that has replaced `old`.
    pub fn follow_config(&mut self, old: &QueueConfig, context: &mut QueueContext) {
        let limits =
            |config: &QueueConfig| (config.max_length, config.max_length_bytes, config.overflow);
        if limits(old) != limits(&self.header.config) {
            self.rescued_size = (0, 0);
        }
        self.change_limits(old.limits, context);
        if self.header.config.keys.is_none() {
            self.clear_keys(context.store.get_mut());
        }
        if self.header.config.retain.is_none() {
            self.discard_history(context);
        }
        self.arm_retention_timer(false, context);
    }

    pub fn add_mover(&mut self, id: ConsumerId) {
        self.movers.get_or_insert_default().ids.insert(id);
    }

    pub fn remove_mover(&mut self, id: ConsumerId) {
        self.movers
            .take_if(|movers| movers.ids.remove(&id) && movers.ids.is_empty());
    }

    /// Ends the pools after a consumer has left, because their conditions depend on the consumers.
    pub fn expire_pools(&mut self, rules: Rules) {
        if !rules.include(OldRule::OnePoolForPlainQueues) {
            self.pools.expire();
        }
    }

    /// Tells the readers and the long polls that the queue has been deleted.
    pub fn cancel_readers(&mut self, effects: &mut Effects) {
        effects.extend(self.readers.ids().map(|id| Effect::Cancelled(*id)));
        self.waiting_nodes.notify(self.header.id, effects);
    }

    fn leased_runs(&self, context: &QueueContext) -> Vec<Piece> {
        self.runs_leased_to(|_| true, context)
    }

    fn runs_leased_to(
        &self,
        is_wanted: impl Fn(ConsumerId) -> bool,
        context: &QueueContext,
    ) -> Vec<Piece> {
        let holders = self
            .header
            .holders
            .iter()
            .filter(|id| is_wanted(**id))
            .filter_map(|id| context.consumers.get(id));
        let leases = holders
            .filter(|one| !one.read_only)
            .flat_map(|one| one.leases.all());
        let leases = leases.filter(|(_, lease)| lease.queue == self.header.id);
        leases.map(|(_, lease)| lease.piece).collect()
    }

    pub fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    pub fn delayed(&self) -> &Delays {
        &self.delayed
    }

    pub fn dead_letters(&self) -> &OutgoingMessages {
        &self.dead_letters
    }

    #[cfg(any(test, feature = "sim"))]
    pub fn readers(&self) -> &HistoryReaders {
        &self.readers
    }

    pub fn waiting_nodes(&self) -> &WaitingNodes {
        &self.waiting_nodes
    }

    pub fn tracked(&self) -> &TrackedMessages {
        &self.tracked
    }

    pub fn recalls(&self) -> &Recalls {
        &self.recalls
    }

    pub fn pools(&self) -> &QueuePools {
        &self.pools
    }

    pub fn dead_letters_mut(&mut self) -> &mut OutgoingMessages {
        &mut self.dead_letters
    }

    /// Gives a run that becomes visible for the first time its lane, and its place in the history.
    #[inline]
    fn assign_place(&mut self, piece: &mut Piece, context: &mut QueueContext) {
        let level = piece.level;
        self.backlog.assign_lane(piece, context.rules);
        if piece.level != level {
            self.update_key(piece, Timestamp(0), context.store.get_mut());
        }
        self.retain_run(piece, context);
    }

    /// Puts a previously delivered run back at its original position.
    pub fn put_back(&mut self, piece: Piece, context: &mut QueueContext) {
        self.tracked.mark_waiting(&piece, Timestamp(0));
        self.backlog.put_back(piece, &mut context.backlog());
    }

    /// Takes back a run that no client has seen.
    pub fn put_back_unsent(&mut self, piece: Piece, context: &mut QueueContext) {
        self.recalls.add_unsent(piece.run.count.into());
        self.put_back(piece, context);
    }

    pub fn delay(&mut self, piece: Piece, due: Timestamp, context: &mut QueueContext) {
        self.tracked.mark_waiting(&piece, due);
        self.count_retry(&piece, true);
        self.update_key(&piece, due, context.store.get_mut());
        self.delayed.insert(due, piece, context.store.get_mut());
        self.header.arm(QueueTimer::Delayed, due, context);
    }

    /// Takes one message from the delayed ones.
    fn take_delayed(
        &mut self,
        due: Timestamp,
        at: Position,
        context: &mut QueueContext,
    ) -> Option<Piece> {
        self.delayed
            .remove(due, at, context.store.get_mut())
            .inspect(|piece| self.count_retry(piece, false))
    }

    /// Makes up to `budget` delayed runs visible that were due at or before `at`.
    pub fn release_due(&mut self, at: Timestamp, budget: &mut usize, context: &mut QueueContext) {
        while let Some(mut piece) = self.delayed.take_due(at, budget, context.store.get_mut()) {
            self.count_retry(&piece, false);
            // A rescheduled message may already be in the history.
            if piece.acquired == 0 && piece.history_offset == 0 {
                self.assign_place(&mut piece, context);
                self.backlog.push(piece, &mut context.backlog());
            } else {
                self.put_back(piece, context);
            }
        }
        if let Some(due) = self.delayed.next_due() {
            self.header.arm(QueueTimer::Delayed, due, context);
        }
    }

    /// Drops heads of all levels that expired at or before `at`, at most `budget` runs.
    pub fn drop_expired(
        &mut self,
        at: Timestamp,
        budget: &mut usize,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        for level in (0..self.backlog.levels().len()).rev() {
            while *budget > 0 {
                let head = self.backlog.expiring_head(
                    level as u8,
                    &self.header.config,
                    &mut context.backlog(),
                );
                let Some(head) = head.filter(|piece| piece.run.expires_at <= at) else {
                    break;
                };
                *budget -= 1;
                let piece = self
                    .backlog
                    .take_head(head, u64::MAX, &mut context.backlog());
                self.dead_letter(piece, DeathReason::Expired, context, effects);
            }
        }
    }

    /// The number of ready messages, or 0 if none can be delivered.
    pub fn deliverable(&mut self, context: &mut QueueContext) -> u64 {
        if (self.backlog.is_sorted()
            && self
                .backlog
                .next_head(&self.header.config, &mut context.backlog())
                .is_none())
            || self.allowance(context) == 0
            || self.header.is_stopped()
            || self.awaits_release(context)
            || self.awaits_fetch(context)
        {
            return 0;
        }
        self.backlog.len()
    }
}
