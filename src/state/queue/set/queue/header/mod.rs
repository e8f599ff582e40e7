//! The state that every kind of queue has: its settings, its consumers, its timers and its part in a move.

mod duplicates;
pub(super) mod expiry;
pub(super) mod holders;
mod overhead;
pub(super) mod partition;
pub(super) mod sections;
mod subscribers;
pub(super) mod timers;
pub(super) mod transfer_history;

use std::collections::BTreeSet;
use std::sync::Arc;

use self::expiry::Abandonment;
use self::overhead::RecentOverhead;
use self::partition::Partition;
use self::subscribers::Subscribers;
use self::timers::{QueueTimer, QueueTimers};
use self::transfer_history::TransferHistory;
use super::context::QueueContext;
use super::message_count::MessageCount;
use crate::set::deduplication::{DeduplicationWindow, ExchangeCaches};
use crate::set::index::{LostPages, Piece};
use crate::set::model::{
    DiscardReason, Enqueue, KnownSources, OldRule, QueueConfig, QueueCounters, QueueStats, Rules,
};
use leveret_base::{ConsumerId, QueueId, Timestamp};

/// The part of a queue's replicated state that does not depend on its kind.
pub(crate) struct QueueHeader {
    pub(super) id: QueueId,
    /// Often shared with the previous queue.
    pub(super) config: Arc<QueueConfig>,
    pub(super) counters: QueueCounters,
    pub(super) timers: QueueTimers,
    pub(super) subscribers: Subscribers,
    /// The consumers and holders that may have leases from this queue.
    pub(super) holders: BTreeSet<ConsumerId>,
    /// The leased messages. The leases themselves belong to their consumers.
    pub(super) unsettled: MessageCount,
    pub(super) overhead: RecentOverhead,
    pub(super) last_used: Timestamp,
    /// Set if its last use was the departure of its last consumer.
    pub(super) abandonment: Option<Abandonment>,
    /// Whether it has lost messages in a [rescue](crate::set::machine::rescue) whose replay is not over.
    pub(super) is_rescued: bool,
    pub(super) deduplication: Option<Box<DeduplicationWindow>>,
    pub(super) exchange_caches: Option<Box<ExchangeCaches>>,
    pub(super) sources: Option<Box<KnownSources>>,
    pub(super) part: Partition,
    pub(super) transfer_history: Option<Box<TransferHistory>>,
}

impl QueueHeader {
    pub fn new(id: QueueId, config: Arc<QueueConfig>, now: Timestamp) -> Self {
        Self {
            id,
            config,
            counters: QueueCounters::default(),
            timers: QueueTimers::default(),
            subscribers: Subscribers::default(),
            holders: BTreeSet::new(),
            unsettled: MessageCount::default(),
            overhead: RecentOverhead::default(),
            last_used: now,
            abandonment: None,
            is_rescued: false,
            deduplication: None,
            exchange_caches: None,
            sources: None,
            part: Partition::default(),
            transfer_history: None,
        }
    }

    pub fn id(&self) -> QueueId {
        self.id
    }

    pub fn shared_config(&self) -> &Arc<QueueConfig> {
        &self.config
    }

    /// Saves memory by sharing the other queue's configuration, if that is equal.
    pub fn share_config_of(&mut self, other: &Self) {
        if self.config == other.config {
            self.config = Arc::clone(&other.config);
        }
    }

    pub fn counters(&self) -> QueueCounters {
        self.counters
    }

    pub fn count_backoffs(&mut self, count: u64) {
        self.counters.backoffs += count;
    }

    pub fn count_discarded(&mut self, reason: DiscardReason, count: u64) {
        self.counters.discarded[reason as usize] += count;
    }

    pub fn subscribers(&self) -> &Subscribers {
        &self.subscribers
    }

    pub fn holders(&self) -> &BTreeSet<ConsumerId> {
        &self.holders
    }

    pub fn unsettled(&self) -> MessageCount {
        self.unsettled
    }

    pub fn is_rescued(&self) -> bool {
        self.is_rescued
    }

    /// Whether an operator has paused the queue, a rescue is being replayed, or its previous broker set holds it as a whole.
    pub fn is_stopped(&self) -> bool {
        self.config.pause.is_paused() || self.is_rescued || self.part.is_wholly_held()
    }

    pub fn part(&self) -> &Partition {
        &self.part
    }

    /// Refuses the delayed commands of this epoch and of earlier ones from now on.
    pub fn end_epoch(&mut self, epoch: u64) {
        self.part.enter_epoch(epoch.saturating_add(1));
    }

    pub fn transfer_history(&self) -> Option<&TransferHistory> {
        self.transfer_history.as_deref()
    }

    pub fn transfer_history_mut(&mut self) -> &mut TransferHistory {
        self.transfer_history.get_or_insert_default()
    }

    /// Makes sure that the timer fires at `at` or before.
    pub fn arm(&mut self, timer: QueueTimer, at: Timestamp, context: &mut QueueContext) {
        self.timers.arm(&mut context.deadlines, self.id, timer, at);
    }

    /// Returns the statistics of a queue in which no message waits.
    pub fn stats(&self) -> QueueStats {
        QueueStats {
            unsettled: self.unsettled.count(),
            unsettled_bytes: self.unsettled.bytes(),
            consumers: u32::try_from(self.subscribers.attached().len()).unwrap_or(u32::MAX),
            active: self.subscribers.active(),
            ..QueueStats::default()
        }
    }

    /// Notes the overhead of a publish to a queue that stores `stored` messages.
    #[inline]
    pub fn add_overhead(&mut self, stored: u64, run: &Enqueue, rules: Rules) {
        if !rules.include(OldRule::OverheadIsUnknown) {
            self.overhead.add(stored, run.count, run.overhead);
        }
    }

    /// Counts a run that the queue has accepted, and keeps its log entry.
    #[inline]
    pub fn count_published(&mut self, piece: &Piece, context: &mut QueueContext) {
        let count = u64::from(piece.run.count);
        context.live.add(piece.run.first, count);
        context.totals.enqueued += count;
        self.counters.published += count;
    }

    /// Begins a rescue, and drops the caches that have lost a page.
    pub fn give_up_pages(&mut self, lost: &LostPages) {
        self.is_rescued = true;
        if let Some(caches) = &mut self.exchange_caches {
            caches
                .by_id
                .retain(|_, cache| !cache.pages().any(|page| lost.contains(&page.id)));
        }
    }
}
