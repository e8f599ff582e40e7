//! One queue: its [`Backlog`], its delayed messages and its consumers.
//!
//! After every command, no eligible consumer has capacity while a message is ready.

mod context;
pub(super) mod dead_letters;
mod delays;
mod deliver;
mod duplicates;
mod enqueue;
mod holders;
pub(super) mod holds;
mod keyed;
mod lifecycle;
pub(super) mod limiter;
mod movers;
mod mqtt;
mod overhead;
mod paging;
mod part;
mod pick;
pub(super) mod pool;
mod purge;
mod read_ahead;
mod readers;
mod recalls;
mod receive;
mod retention;
mod sections;
mod stream_rules;
mod subscribers;
mod timers;
mod tracked;
pub(super) mod tracking;
mod transfer_history;
mod unsettled;
mod waiting_nodes;

use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) use self::context::QueueContext;
pub use self::context::turn_signal;
pub(crate) use self::dead_letters::{ACCEPTANCES_MAX, DeadLetters, reason_of};
use self::delays::Delays;
pub(crate) use self::lifecycle::Abandonment;
use self::overhead::RecentOverhead;
pub(crate) use self::paging::QueueIndex;
use self::part::PartFlags;
pub(crate) use self::pick::Location;
pub(crate) use self::pool::Pool;
use self::pool::QueuePools;
use self::readers::HistoryReaders;
use self::recalls::Recalls;
pub(crate) use self::sections::QueueSection;
use self::subscribers::Subscribers;
pub(crate) use self::timers::QueueTimer;
use self::timers::QueueTimers;
use self::tracked::TrackedMessages;
#[cfg(test)]
pub(crate) use self::tracking::NAMES_MAX;
use self::tracking::StreamTracking;
pub use self::tracking::stream_publisher_source;
pub(crate) use self::transfer_history::EarlierReceipt;
use self::transfer_history::TransferHistory;
use self::unsettled::Unsettled;
use self::waiting_nodes::WaitingNodes;
use crate::set::backlog::Backlog;
use crate::set::deduplication::{DeduplicationWindow, ExchangeCaches};
use crate::set::index::{KeyTable, Piece, StreamIndex, Timer};
use crate::set::model::{
    DeadLetter, DeathReason, Effect, Effects, OldRule, QueueConfig, QueueCounters, QueueStats,
    SendState,
};
use crate::set::mqtt::MqttShard;
use leveret_base::{ConsumerId, Millis, QueueId};

/// The replicated state of one queue.
pub(crate) struct Queue {
    id: QueueId,
    /// Often shared with the previous queue.
    config: Arc<QueueConfig>,
    backlog: Backlog,
    /// The messages of a stream, which has no priority levels.
    stream: Option<Box<StreamIndex>>,
    unsettled: Unsettled,
    delayed: Delays,
    dead_letters: DeadLetters,
    subscribers: Subscribers,
    /// The consumers and holders that may have leases from this queue.
    holders: BTreeSet<ConsumerId>,
    last_used: Millis,
    /// Set if its last use was the departure of its last consumer.
    abandonment: Option<Abandonment>,
    /// Whether it has lost messages in a [rescue](crate::set::machine::rescue) whose replay is not over.
    is_rescued: bool,
    /// Its length and size after that. They raise its limits until it is within them again, because consumed messages have returned.
    rescued_size: (u64, u64),
    counters: QueueCounters,
    overhead: RecentOverhead,
    timers: QueueTimers,
    deduplication: Option<Box<DeduplicationWindow>>,
    exchange_caches: Option<Box<ExchangeCaches>>,
    keys: Option<Box<KeyTable>>,
    limiter: Option<Box<limiter::QueueLimiter>>,
    movers: Option<Box<movers::Movers>>,
    readers: HistoryReaders,
    waiting_nodes: WaitingNodes,
    tracked: TrackedMessages,
    recalls: Recalls,
    /// Whether a move has sealed or is holding this partition.
    part: PartFlags,
    holds: Option<Box<holds::PartHolds>>,
    /// While it is held and refuses publishes at its length limits: the number and the size of other partitions' messages that count too.
    others_size: Option<(u64, u64)>,
    /// The messages that are reserved for nodes. `backlog` does not count them.
    pools: QueuePools,
    tracking: Option<Box<StreamTracking>>,
    mqtt: Option<Box<MqttShard>>,
    transfer_history: Option<Box<TransferHistory>>,
}

impl Queue {
    pub fn new(id: QueueId, config: Arc<QueueConfig>, now: Millis) -> Self {
        Self {
            id,
            backlog: Backlog::new(&config),
            stream: config.stream.map(|_| Box::default()),
            limiter: config.limits.is_set().then(Box::default),
            config,
            unsettled: Unsettled::default(),
            delayed: Delays::default(),
            dead_letters: DeadLetters::default(),
            subscribers: Subscribers::default(),
            holders: BTreeSet::new(),
            last_used: now,
            abandonment: None,
            is_rescued: false,
            rescued_size: (0, 0),
            overhead: RecentOverhead::default(),
            counters: QueueCounters::default(),
            timers: QueueTimers::default(),
            deduplication: None,
            exchange_caches: None,
            keys: None,
            movers: None,
            readers: HistoryReaders::default(),
            waiting_nodes: WaitingNodes::default(),
            tracked: TrackedMessages::default(),
            recalls: Recalls::default(),
            part: PartFlags::default(),
            holds: None,
            others_size: None,
            pools: QueuePools::default(),
            tracking: None,
            mqtt: None,
            transfer_history: None,
        }
    }

    pub fn id(&self) -> QueueId {
        self.id
    }

    pub fn config(&self) -> &QueueConfig {
        &self.config
    }

    pub fn shared_config(&self) -> &Arc<QueueConfig> {
        &self.config
    }

    pub fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    pub fn stream(&self) -> Option<&StreamIndex> {
        self.stream.as_deref()
    }

    pub fn unsettled(&self) -> &Unsettled {
        &self.unsettled
    }

    pub fn delayed(&self) -> &Delays {
        &self.delayed
    }

    pub fn dead_letters(&self) -> &DeadLetters {
        &self.dead_letters
    }

    pub fn subscribers(&self) -> &Subscribers {
        &self.subscribers
    }

    pub fn holders(&self) -> &BTreeSet<ConsumerId> {
        &self.holders
    }

    pub fn counters(&self) -> QueueCounters {
        self.counters
    }

    pub fn deduplication(&self) -> Option<&DeduplicationWindow> {
        self.deduplication.as_deref()
    }

    pub fn forget_deduplication_keys(&mut self) {
        self.deduplication = None;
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

    pub fn part(&self) -> PartFlags {
        self.part
    }

    pub fn pools(&self) -> &QueuePools {
        &self.pools
    }

    pub fn tracking(&self) -> Option<&StreamTracking> {
        self.tracking.as_deref()
    }

    pub fn dead_letters_mut(&mut self) -> &mut DeadLetters {
        &mut self.dead_letters
    }

    pub fn stats(&self) -> QueueStats {
        QueueStats {
            ready: self.backlog.len() + self.pooled(),
            ready_bytes: self.backlog.bytes() + self.pools.ready_size().1,
            unsettled: self.unsettled.count(),
            unsettled_bytes: self.unsettled.bytes(),
            delayed: self.delayed.count(),
            dead_letters: self.dead_letters.count(),
            consumers: u32::try_from(self.subscribers.attached().len()).unwrap_or(u32::MAX),
            active: self.subscribers.active(),
            retained: self.backlog.retained_count(),
            replayed: self.backlog.replay_len(),
            reached_limit: self.reached_limit(),
            limit_filled_at: self.limit_filled_at(),
        }
    }

    /// Gives a run that becomes visible for the first time its lane, and its place in the history.
    #[inline]
    fn assign_place(&mut self, piece: &mut Piece, context: &mut QueueContext) {
        let level = piece.level;
        self.backlog.assign_lane(piece, context.rules);
        if piece.level != level {
            self.update_key(piece, Millis(0), context.store.get_mut());
        }
        self.retain_run(piece, context);
    }

    /// Appends a new run to its priority level, or to the stream.
    pub fn push(&mut self, piece: Piece, context: &mut QueueContext) {
        if self.is_stream() {
            self.backlog.count_in(&piece, &mut context.backlog());
            self.append(piece.run, context);
        } else {
            self.backlog.push(piece, &mut context.backlog());
        }
    }

    /// Puts a previously delivered run back at its original position.
    pub fn put_back(&mut self, piece: Piece, context: &mut QueueContext) {
        self.tracked.mark_waiting(&piece, Millis(0));
        self.backlog.put_back(piece, &mut context.backlog());
    }

    /// Drops heads of all levels that expired at or before `at`, at most `budget` runs.
    pub fn drop_expired(
        &mut self,
        at: Millis,
        budget: &mut usize,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        for level in (0..self.backlog.levels().len()).rev() {
            while *budget > 0 {
                let head =
                    self.backlog
                        .expiring_head(level as u8, &self.config, &mut context.backlog());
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

    /// Adds a run to the pending dead letters, or drops it if there is no dead-letter exchange. In a stream, only the lease ends.
    pub fn dead_letter(
        &mut self,
        piece: Piece,
        reason: DeathReason,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        let count = u64::from(piece.run.count);
        if self.is_stream() {
            context.live.remove(piece.run.first, count);
            return;
        }
        self.forget(&piece, context.store.get_mut());
        *match reason {
            DeathReason::Rejected => &mut context.totals.died_rejected,
            DeathReason::Expired => &mut context.totals.died_expired,
            DeathReason::MaxLen => &mut context.totals.died_max_len,
            DeathReason::DeliveryLimit => &mut context.totals.died_delivery_limit,
        } += count;
        if !self.config.dead_letters {
            context.live.remove(piece.run.first, count);
            return;
        }
        let expired_at = match reason {
            DeathReason::Expired => piece.run.expires_at.min(context.now),
            _ => Millis(0),
        };
        for slot in 0..piece.run.count {
            let position = piece.run.first.plus(slot);
            let id = self.dead_letters.push(
                position,
                reason,
                piece.run.size,
                expired_at,
                context.store.get_mut(),
            );
            effects.push(Effect::DeadLetter(DeadLetter {
                queue: self.id,
                id,
                position,
                reason,
                expired_at,
            }));
        }
    }

    /// Returns an unsettled run from a consumer. It becomes visible again, is delayed, or is dead-lettered.
    pub fn requeue(
        &mut self,
        piece: Piece,
        failed: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        self.requeue_unless_purged(piece, failed, false, context, effects);
    }

    /// Like [`Self::requeue`]. With `is_purged`, a message that would become ready is removed instead.
    pub fn requeue_unless_purged(
        &mut self,
        mut piece: Piece,
        failed: bool,
        is_purged: bool,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        if self.is_stream() {
            // The message stays in the stream. Only the lease's reference to its entry is released.
            context
                .live
                .remove(piece.run.first, u64::from(piece.run.count));
            return;
        }
        let send_state = std::mem::take(&mut piece.send_state);
        if send_state != SendState::Sent {
            if is_purged {
                return self.discard(&piece, context);
            }
            // Other consumers may have received later messages, so these are out of order.
            let competes = !self.config.single_active && !self.subscribers.attached().is_empty();
            if piece.acquired == 0 && (competes || send_state == SendState::Uncertain) {
                (piece.acquired, piece.is_uncounted) = (1, true);
            }
            return self.put_back_unsent(piece, context);
        }
        (piece.acquired, piece.is_uncounted) = (piece.counted_returns().saturating_add(1), false);
        piece.failed = piece.failed.saturating_add(u32::from(failed));
        let counted = if self.config.count_every_return {
            piece.acquired
        } else {
            piece.failed
        };
        let limit = self.config.delivery_limit;
        if (failed || self.config.count_every_return) && limit.is_some_and(|limit| counted > limit)
        {
            self.dead_letter(piece, DeathReason::DeliveryLimit, context, effects);
            return;
        }
        while self.tracked.has_picked() && piece.run.count > 1 {
            let one = piece.split(1);
            self.delay_or_put_back(one, failed, is_purged, context);
        }
        self.delay_or_put_back(piece, failed, is_purged, context);
    }

    /// The last step of [`Self::requeue`]. A message that was picked before its due time is delayed again.
    fn delay_or_put_back(
        &mut self,
        piece: Piece,
        failed: bool,
        is_purged: bool,
        context: &mut QueueContext,
    ) {
        if let Some(due) = self.tracked.take_picked(piece.run.first)
            && due > context.now
        {
            let is_postponed = !context.rules.include(OldRule::NoDeliveryLimits);
            self.delay(
                Piece {
                    is_postponed,
                    ..piece
                },
                due,
                context,
            );
            return;
        }
        let retry = self
            .config
            .delayed_retry
            .filter(|r| if failed { r.failed } else { r.returned });
        if let Some(retry) = retry {
            let span = retry
                .min
                .0
                .saturating_mul(u64::from(piece.failed.max(1)))
                .min(retry.max.0);
            if span > 0 {
                self.delay(
                    Piece {
                        is_postponed: false,
                        ..piece
                    },
                    context.now.plus(Millis(span)),
                    context,
                );
                return;
            }
        }
        if is_purged {
            self.discard(&piece, context);
        } else {
            self.put_back(piece, context);
        }
    }

    /// The number and the size of the waiting messages that count towards the length limits.
    pub fn limited_size(&self) -> (u64, u64) {
        let (count, bytes) = self.backlog.regular_size();
        (count + self.delayed.count(), bytes + self.delayed.bytes())
    }

    /// The number of ready messages, or 0 if none can be delivered.
    pub fn deliverable(&mut self, context: &mut QueueContext) -> u64 {
        if (self.backlog.is_sorted()
            && self
                .backlog
                .next_head(&self.config, &mut context.backlog())
                .is_none())
            || self.allowance(context) == 0
            || self.is_stopped()
            || self.awaits_release(context)
            || self.awaits_fetch(context)
        {
            return 0;
        }
        self.backlog.len()
    }

    /// Number of messages of `size` bytes that fit within the length limits. Pooled messages do not count, because clients may have them.
    pub fn remaining_capacity(&self, size: u32) -> u64 {
        let (own, others) = (self.limited_size(), self.others_size.unwrap_or_default());
        let (mut length, mut bytes) = (own.0 + others.0, own.1 + others.1);
        if self.config.at_least_once {
            length += self.dead_letters.count();
            bytes += self.dead_letters.bytes();
        }
        let count = self
            .config
            .max_length
            .map_or(u64::MAX, |max| max.saturating_sub(length));
        let by_bytes = self.config.max_length_bytes.map_or(u64::MAX, |max| {
            if size == 0 && bytes <= max {
                u64::MAX
            } else {
                max.saturating_sub(bytes) / u64::from(size.max(1))
            }
        });
        count.min(by_bytes)
    }

    /// Makes sure that the timer fires at `at` or before.
    pub fn arm(&mut self, timer: QueueTimer, at: Millis, context: &mut QueueContext) {
        self.timers.arm(&mut context.deadlines, self.id, timer, at);
    }

    pub fn timer_fired(&mut self, timer: QueueTimer) {
        self.timers.fired(timer);
    }

    /// Returns the armed timers.
    pub fn deadlines(&self) -> impl Iterator<Item = (Millis, Timer)> {
        let recall = self
            .recalls
            .awaited()
            .map(|(_, until)| (until, Timer::Recall(self.id)));
        let pools = self
            .pools
            .deadlines()
            .map(|at| (at, Timer::PoolRecall(self.id)));
        self.timers.deadlines(self.id).chain(recall).chain(pools)
    }
}
