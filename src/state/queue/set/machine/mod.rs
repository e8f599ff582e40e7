//! The state machine of one broker set: applies commands in order, keeps the clock, and serves queries about its state.
//!
//! Call [`SetMachine::begin`] once per entry, then [`SetMachine::apply`] for each of its commands.
//!
//! Invariants:
//! - A pipe's sequence numbers are applied once each, in order. A duplicate changes nothing, and a gap is refused.
//! - The clock never goes back: `now = max(last, stamp)`.
//! - No command leaves a message ready while an eligible consumer has capacity.
//!
//! Deadlines process at most `limits::DEADLINES_PER_APPLY_MAX` runs per entry, and leave the rest to the next. The commands are implemented
//! in perform.rs, and the snapshot format in snapshot.rs.

mod annotations;
mod browse;
mod capacity;
mod deleted;
mod enqueue;
mod get;
mod held;
pub(super) mod index_budget;
#[cfg(any(test, feature = "sim"))]
mod invariants;
mod link_credit;
mod live_positions;
mod mqtt;
pub(super) mod no_ack;
pub(super) mod node_failure;
mod outgoing;
mod part;
pub(super) mod parts;
mod perform;
pub(super) mod pick;
mod pipes;
mod pool;
pub(super) mod prepared;
pub(super) mod purge;
pub(super) mod receive;
pub(super) mod rescue;
mod session;
mod settle;
pub(super) mod snapshot;
mod sources;
mod stream_view;
mod tier;
mod tier_fetch;
mod totals;
mod transaction;
pub(super) mod transfer;
mod turns;
pub(super) mod unfinished;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

pub use self::browse::{BrowsedRun, MessageState};
pub use self::capacity::{ConsumerCapacity, QueueDemand};
use self::deleted::RecentDeletions;
pub use self::live_positions::{FoundRuns, LiveSearchError};
pub use self::parts::{LiveMessages, OutgoingView, QueueView};
use self::pipes::Pipes;
use self::prepared::SharedTransactions;
pub use self::rescue::RescuedState;
pub use self::stream_view::{ReadFrom, StreamQuery, StreamRun, StreamView};
use self::transaction::StagedPublishes;
use self::transfer::Transfers;
pub use self::transfer::{CopyProgress, PendingTransfer, TransferPlan, TransferStep};
use crate::Meta;
use crate::set::deduplication::ForwardedMessages;
use crate::set::index::{IndexBudget, LiveMap, PageError, Pages, Timer};
use crate::set::model::{
    Command, Effect, Effects, Enqueue, OldRule, PublishIdentity, QueueConfig, QueueCounters,
    QueueStats, ReachedLimit, SetTotals, Source,
};
use crate::set::queue::{
    Abandonment, OutgoingMessages, Queue, QueueContext, QueueTimer, WorkQueue,
};
use leveret_base::{ConsumerId, Digest, PipeId, QueueId, SetId, Timestamp, limits};

/// The result of applying a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// It was the pipe's next command, and was applied.
    Done,
    /// It had been applied before; nothing happened.
    Duplicate,
    /// Refused: earlier sequence numbers are missing, the pipe is of an older incarnation or was not opened, or the state machine has
    /// stopped ([`SetMachine::page_error`]).
    Gap,
}

/// An error restoring a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The data is truncated, inconsistent, or not a snapshot of this state machine.
    #[error("snapshot is damaged")]
    Damaged,
    /// Written by a version this one does not know.
    #[error("snapshot has version {version}")]
    Version {
        /// The version found.
        version: u8,
    },
}

/// Queues by ID. They are boxed, because IDs only increase and the map's nodes therefore stay half empty.
type Queues = BTreeMap<QueueId, Box<Queue>>;

pub(super) fn work_queue(queues: &Queues, id: QueueId) -> Option<&WorkQueue> {
    queues.get(&id)?.as_work()
}

pub(super) fn work_queue_mut(queues: &mut Queues, id: QueueId) -> Option<&mut WorkQueue> {
    queues.get_mut(&id)?.as_work_mut()
}

/// All queues of one broker set.
pub struct SetMachine {
    pub(super) index: u64,
    /// False for a node's local set, which has no snapshots.
    pub(super) is_durable: bool,
    pipes: Pipes,

    pub(super) queues: Queues,

    /// Queues whose partition in this broker set was retired.
    pub(super) moved: BTreeSet<QueueId>,
    pub(super) deleted: RecentDeletions,
    /// See [`Command::RequireEpoch`].
    pub(super) required_epoch: u64,
    /// See [`Command::ShareIndexBudget`].
    pub(super) budget_shares: u32,
    /// The outgoing messages that belong to no queue. Those of a deleted queue (from feature level 7 on) are removed when none is left.
    /// Those of committed transactions stay, so that they keep their source.
    pub(super) detached: BTreeMap<QueueId, OutgoingMessages>,

    pub(super) forwarded: ForwardedMessages,
    /// The last entry of the replay after a [rescue].
    pub(super) rescued_until: Option<u64>,
    pub(super) transfers: Transfers,
    staged: StagedPublishes,
    shared: SharedTransactions,
    /// For each queue with committed publishes that wait to be forwarded: the set whose list they are in, and the last one's number.
    committed_to: BTreeMap<QueueId, (SetId, u64)>,
    /// The round of the last reply to [`Command::FindUnfinished`].
    round: u64,
    pub(super) context: QueueContext,
    /// Set by a restore and by a handover, until the simulation has checked the result. This is not replicated state.
    #[cfg(any(test, feature = "sim"))]
    needs_check: std::sync::atomic::AtomicBool,
}

impl SetMachine {
    /// Creates a state machine without queues.
    #[must_use]
    pub fn new(pages: Box<dyn Pages>) -> Self {
        Self {
            index: 0,
            is_durable: true,
            pipes: Pipes::default(),
            queues: Queues::new(),

            moved: BTreeSet::new(),
            deleted: RecentDeletions::default(),
            required_epoch: 0,
            budget_shares: IndexBudget::SHARES_MIN,
            detached: BTreeMap::new(),

            forwarded: ForwardedMessages::default(),
            rescued_until: None,
            transfers: Transfers::default(),
            staged: StagedPublishes::default(),
            shared: SharedTransactions::default(),
            committed_to: BTreeMap::new(),
            round: 0,
            context: QueueContext::new(pages),
            #[cfg(any(test, feature = "sim"))]
            needs_check: true.into(),
        }
    }

    /// Creates the state machine of a node's local set, whose queues are not durable.
    #[must_use]
    pub fn local(pages: Box<dyn Pages>) -> Self {
        Self {
            is_durable: false,
            ..Self::new(pages)
        }
    }

    /// Tells the state machine its broker set. Call this before it applies an entry, also after a restore.
    pub fn assign_set(&mut self, set: SetId) {
        self.context.set = set;
    }

    /// Restarts the expiry of queues and MQTT sessions, which no client could use during an outage. Call it before [`Self::begin`] for a
    /// [`resumption`](crate::batch::resumption). O(queues).
    pub fn resume(&mut self, now: Timestamp) {
        if self.context.rules.include(OldRule::OutageCountsAsDisuse) {
            return;
        }
        self.context.now = self.context.now.max(now);
        // A recovery may have undone entries, and targets must not take the next messages for those that had their IDs.
        self.renew_sources();
        for queue in self.queues.values_mut() {
            if let Some(shard) = queue.as_shard_mut() {
                shard.resume(self.context.now);
            }
            match queue.header().abandonment() {
                // The client has had no chance to use another node.
                Some(Abandonment::WithNode(_)) => queue.header_mut().touch(&mut self.context),
                _ => queue.header_mut().restart_expiry(&mut self.context),
            }
        }
    }

    /// Begins an entry: advances the clock, fires a bounded number of due timers, and pages indexes that exceed their budget.
    pub fn begin(&mut self, meta: Meta, effects: &mut Effects) {
        if self.page_error().is_some() {
            return;
        }
        self.index = self.index.max(meta.index);
        self.context.now = self.context.now.max(meta.now);
        self.end_rescue(effects);
        self.fire_due_timers(effects);
        self.enforce_index_budget();
    }

    fn fire_due_timers(&mut self, effects: &mut Effects) {
        let mut budget = limits::DEADLINES_PER_APPLY_MAX.get();
        while budget > 0
            && let Some((at, timer)) = self.context.deadlines.take_due(self.context.now)
        {
            budget -= 1;
            self.fire(at, timer, &mut budget, effects);
        }
    }

    fn fire(&mut self, at: Timestamp, timer: Timer, budget: &mut usize, effects: &mut Effects) {
        match timer {
            Timer::Leases(id) => self.expire_leases(id, at, budget, effects),
            Timer::MessageExpiry(id) => {
                self.fire_in(id, QueueTimer::MessageExpiry, at, budget, effects)
            }
            Timer::Delayed(id) => self.fire_in(id, QueueTimer::Delayed, at, budget, effects),
            Timer::Limits(id) => self.fire_in(id, QueueTimer::Limits, at, budget, effects),
            Timer::Retention(id) => self.fire_in(id, QueueTimer::Retention, at, budget, effects),
            Timer::QueueExpiry(id) => self.on_expiry_timer(id, at, effects),
            Timer::Garbage => {
                self.context.collect_garbage(budget);
                self.deliveries().continue_settlements(None, effects);
            }
            Timer::Recall(id) => self.deliveries().end_contention(id, effects),
            Timer::PoolRecall(id) => self.deliveries().end_pool_recall(id, at, effects),
        }
    }

    fn fire_in(
        &mut self,
        id: QueueId,
        timer: QueueTimer,
        at: Timestamp,
        budget: &mut usize,
        effects: &mut Effects,
    ) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.on_timer(timer, at, budget, &mut self.context, effects);
        }
    }

    fn on_expiry_timer(&mut self, id: QueueId, at: Timestamp, effects: &mut Effects) {
        let context = &mut self.context;
        if !self.queues.get_mut(&id).is_some_and(|queue| {
            queue.header_mut().on_expiry_timer(at, context) && queue.may_expire(context)
        }) {
            return;
        }
        if self.is_durable && !context.rules.include(OldRule::OutageCountsAsDisuse) {
            effects.push(Effect::ExpiryDue(id));
        } else {
            self.expire_if_due(id, effects);
        }
    }

    pub(super) fn expire_if_due(&mut self, id: QueueId, effects: &mut Effects) {
        if self
            .queues
            .get(&id)
            .is_some_and(|queue| queue.may_expire(&self.context))
        {
            self.delete(id, effects);
            effects.push(Effect::QueueDeleted(id));
        }
    }

    /// Applies one command of the current entry.
    pub fn apply(&mut self, source: Source, command: Command, effects: &mut Effects) -> Applied {
        if self.page_error().is_some() {
            return Applied::Gap;
        }
        let count = match &command {
            Command::Enqueue(run) => u64::from(run.count.max(1)),
            _ => 1,
        };
        match self
            .pipes
            .admit(source, count, command == Command::OpenPipe)
        {
            Ok(skip) => {
                self.perform(source, skip, command, effects);
                Applied::Done
            }
            Err(refused) => refused,
        }
    }

    /// Applies one command of a [`leader_entry`](crate::batch::leader_entry).
    pub fn apply_for_leader(&mut self, command: Command, effects: &mut Effects) {
        if self.page_error().is_none() {
            self.perform(Source::LEADER, 0, command, effects);
            effects.pop_if(|effect| matches!(effect, Effect::Reply(Source::LEADER, _)));
        }
    }

    /// Adds the message of the last applied publish to another of its target queues, under the same sequence number.
    pub fn enqueue_also(
        &mut self,
        source: Source,
        run: Enqueue,
        identity: PublishIdentity,
        effects: &mut Effects,
    ) {
        if self.page_error().is_none() {
            self.perform(source, 0, Command::publish(run, identity), effects);
        }
    }

    /// The time at which the state machine next needs a tick. It is in the past if due timers remain.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.context.deadlines.earliest()
    }

    /// IDs of the external pages that the state refers to.
    pub fn page_ids(&self) -> impl Iterator<Item = u64> + '_ {
        let of_queues = self
            .queues
            .values()
            .flat_map(|queue| queue.pages())
            .map(|page| page.id);
        let dead = self
            .lists()
            .all_outgoing()
            .flat_map(|(_, letters)| letters.pages());
        of_queues
            .chain(dead.map(|page| page.id))
            .chain(self.context.garbage.page_ids())
            .chain(self.transfers.page_ids())
    }

    /// See [`Command::RequireEpoch`].
    #[must_use]
    pub fn required_epoch(&self) -> u64 {
        self.required_epoch
    }

    /// Which entries still hold live messages.
    #[must_use]
    pub fn live(&self) -> &LiveMap {
        &self.context.live
    }

    /// A hash of the entire state, which is equal on replicas at the same index. O(state), excluding cold pages.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut digest = Digest::default();
        digest.bytes(&self.snapshot());
        digest.value()
    }

    /// The number of retained messages, and their body bytes. O(1).
    #[must_use]
    pub fn retained(&self) -> (u64, u64) {
        (self.context.retained.count, self.context.retained.bytes)
    }

    /// Sums over all queues, O(1).
    #[must_use]
    pub fn totals(&self) -> SetTotals {
        self.context.totals
    }

    /// Whether the queue is here.
    #[must_use]
    pub fn has_queue(&self, queue: QueueId) -> bool {
        self.queues.contains_key(&queue)
    }

    /// Last applied sequence number of the pipe; 0 if none of this incarnation was.
    #[must_use]
    pub fn last_seq(&self, pipe: PipeId) -> u64 {
        self.pipes.last_seq(pipe)
    }

    /// The current epoch of a pipe. A batch from an earlier epoch is *fenced*: it was sent before the cluster declared its node lost, and
    /// must not be applied. The node resends it without the commands that its clients have abandoned.
    #[must_use]
    pub fn epoch(&self, pipe: PipeId) -> u64 {
        self.pipes.epoch(pipe)
    }

    /// Queues whose partition in this broker set was retired. They may have been deleted since.
    pub fn moved(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.moved.iter().copied()
    }

    /// The state machine's clock.
    #[must_use]
    pub fn clock(&self) -> Timestamp {
        self.context.now
    }

    /// Index of the last entry begun.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.index
    }

    /// The page read error that stopped the state machine, if any. This replica must then be restored from a snapshot.
    #[must_use]
    pub fn page_error(&self) -> Option<PageError> {
        self.context.store.error()
    }
}

impl<'a> QueueView<'a> {
    fn stats_of(self, queue: &Queue) -> QueueStats {
        let (work, awaits_fetch) = (
            queue.as_work(),
            self.context.tier.windows.is_waiting(queue.id()),
        );
        QueueStats {
            reached_limit: awaits_fetch
                .then_some(ReachedLimit::Bucket)
                .or_else(|| work?.reached_limit()),
            limit_filled_at: work.and_then(|work| work.limit_filled_at()),
            ..queue.stats()
        }
    }

    /// Statistics of a queue. O(log queues).
    #[must_use]
    pub fn queue_stats(self, queue: QueueId) -> Option<QueueStats> {
        self.queues.get(&queue).map(|queue| self.stats_of(queue))
    }

    /// Statistics of the queues with IDs above `after`, in ID order, for callers that read them in batches.
    pub fn stats_after(
        self,
        after: Option<QueueId>,
    ) -> impl Iterator<Item = (QueueId, QueueStats, QueueCounters)> + 'a {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let queues = self.queues.range((from, Bound::Unbounded));
        queues.map(move |(id, queue)| (*id, self.stats_of(queue), queue.header().counters()))
    }

    /// The log index of the ready message that has waited longest in a queue. `None` for a stream.
    #[must_use]
    pub fn oldest(self, queue: QueueId) -> Option<u64> {
        work_queue(self.queues, queue)?.backlog().oldest()
    }

    /// The number of a consumer's unsettled messages, and the log index of the one delivered first. O(log).
    #[must_use]
    pub fn unsettled(self, consumer: ConsumerId) -> Option<(u64, Option<u64>)> {
        let consumer = self.context.consumers.get(&consumer)?;
        Some((consumer.unsettled, consumer.leases.first()))
    }

    /// A queue's message counters.
    #[must_use]
    pub fn queue_counters(self, queue: QueueId) -> Option<QueueCounters> {
        self.queues
            .get(&queue)
            .map(|queue| queue.header().counters())
    }

    /// A queue's configuration.
    #[must_use]
    pub fn queue_config(self, queue: QueueId) -> Option<&'a QueueConfig> {
        self.queues.get(&queue).map(|queue| queue.config())
    }

    /// Every queue with its statistics, in ID order.
    pub fn queues(self) -> impl Iterator<Item = (QueueId, QueueStats)> + 'a {
        self.queues
            .iter()
            .map(move |(id, queue)| (*id, self.stats_of(queue)))
    }
}
