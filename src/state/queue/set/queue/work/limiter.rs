//! A queue's side of its [delivery limits](crate::set::model::delivery_limits). Those of its groups are in [`crate::set::backlog::groups`].

use std::collections::BTreeMap;

use super::WorkQueue;
use crate::set::index::Piece;
use crate::set::model::{DeliveryLimits, ReachedLimit, TokenBucket};
use crate::set::queue::context::QueueContext;
use crate::set::queue::header::timers::QueueTimer;
use leveret_base::{ConsumerId, Timestamp, fields};

/// The state of a queue that has any limit.
#[derive(Default)]
pub(crate) struct QueueLimiter {
    bucket: TokenBucket,
    /// The number of messages that wait for a retry, if they count as leased.
    retries: u64,
    /// The time of the last lease, unless one has ended since. This and the next field are not replicated state.
    leased_at: Option<Timestamp>,
    /// The same for each group, while groups have a limit on leases.
    group_leased_at: BTreeMap<u32, Timestamp>,
}

fields!(QueueLimiter { bucket, retries } + { leased_at, group_leased_at });

impl WorkQueue {
    /// Returns the number of deliveries that the limits of the whole queue allow now.
    #[inline]
    pub fn allowance(&self, context: &QueueContext) -> u64 {
        self.limiter.as_ref().map_or(u64::MAX, |limiter| {
            self.header
                .config
                .limits
                .queue
                .allowance(self.occupied_slots(limiter), limiter.bucket, context.now)
                .min(self.backlog.room_for_groups())
        })
    }

    fn occupied_slots(&self, limiter: &QueueLimiter) -> u64 {
        let movers = self.movers.as_ref();
        let exempt = movers.filter(|_| !self.header.config.limits.queue.keeps_order());
        self.header.unsettled.count() + limiter.retries - exempt.map_or(0, |movers| movers.leased)
    }

    pub fn is_mover(&self, id: ConsumerId) -> bool {
        self.movers
            .as_ref()
            .is_some_and(|movers| movers.ids.contains(&id))
    }

    /// Returns whether a consumer's leases count towards the limits of their groups.
    pub fn locks_groups(&self, id: ConsumerId) -> bool {
        !self.is_mover(id)
            || self.header.config.groups
            || self.header.config.limits.group.keeps_order()
    }

    /// Counts a new lease towards the limits.
    #[inline]
    pub(super) fn occupy_slots(&mut self, id: ConsumerId, piece: &Piece, now: Timestamp) {
        if self.locks_groups(id) {
            self.backlog.lock_group(piece);
        }
        if let Some(movers) = self
            .movers
            .as_mut()
            .filter(|movers| movers.ids.contains(&id))
        {
            movers.leased += u64::from(piece.run.count);
        } else if let Some(limiter) = &mut self.limiter {
            limiter.leased_at = Some(now);
            if self.header.config.limits.group.in_flight.is_some() {
                limiter.group_leased_at.insert(piece.run.group, now);
            }
        }
    }

    /// The reverse of [`Self::occupy_slots`].
    #[inline]
    pub fn free_slots(&mut self, id: ConsumerId, piece: &Piece) {
        if self.locks_groups(id) {
            self.backlog.unlock_group(piece);
        }
        if let Some(movers) = self
            .movers
            .as_mut()
            .filter(|movers| movers.ids.contains(&id))
        {
            movers.leased -= u64::from(piece.run.count);
        } else if let Some(limiter) = &mut self.limiter {
            limiter.leased_at = None;
            limiter.group_leased_at.remove(&piece.run.group);
        }
    }

    /// Counts a delivery towards the rates.
    #[inline]
    pub(super) fn take_tokens(&mut self, piece: &Piece, context: &mut QueueContext) {
        let Some(limiter) = &mut self.limiter else {
            return;
        };
        if let Some(rate) = self.header.config.limits.queue.rate {
            limiter.bucket.take(piece.run.count, rate, context.now);
        }
        self.backlog
            .take_group_tokens(piece, &mut context.backlog());
    }

    /// Notes that a run begins or ends its delay.
    pub(super) fn count_retry(&mut self, piece: &Piece, begins: bool) {
        if piece.acquired == 0 {
            return;
        }
        let count = u64::from(piece.run.count);
        if let Some(limiter) = self
            .limiter
            .as_mut()
            .filter(|_| self.header.config.limits.queue.keeps_order() && !piece.is_postponed)
        {
            limiter.retries = if begins {
                limiter.retries + count
            } else {
                limiter.retries - count
            };
        }
        match begins {
            _ if !self.header.config.delay_locks_group(piece) => {}
            true => self.backlog.lock_group(piece),
            false => self.backlog.unlock_group(piece),
        }
    }

    /// Counts the leased messages and the retries again. It reads all pages of delayed messages if retries count.
    pub(super) fn recount_leases(&mut self, context: &mut QueueContext) {
        if !self.backlog.is_sorted() && self.limiter.is_none() {
            return;
        }
        let locking = self.runs_leased_to(|id| self.locks_groups(id), context);
        self.backlog.reset_locks(&locking);
        self.limiter
            .iter_mut()
            .for_each(|limiter| limiter.retries = 0);
        if self.header.config.groups
            || self.header.config.limits.group.keeps_order()
            || self.header.config.limits.queue.keeps_order()
        {
            let delayed = std::mem::take(&mut self.delayed);
            delayed.runs().visit(
                context.store.get_mut(),
                |_, _| true,
                |piece| self.count_retry(&piece, true),
            );
            self.delayed = delayed;
        }
    }

    /// Follows a new configuration.
    pub(super) fn change_limits(&mut self, old: DeliveryLimits, context: &mut QueueContext) {
        let new = self.header.config.limits;
        self.backlog
            .convert_buckets(new.group.rate, &mut context.backlog());
        self.backlog.configure_groups(&self.header.config);
        self.limiter = new
            .is_set()
            .then(|| self.limiter.take().unwrap_or_default());
        if let Some(limiter) = &mut self.limiter {
            limiter.bucket = limiter
                .bucket
                .converted(old.queue.rate, new.queue.rate, context.now);
        }
        if old != new {
            self.reset_lease_times(context);
        }
        if (old.queue.keeps_order(), old.group.in_flight)
            != (new.queue.keeps_order(), new.group.in_flight)
        {
            self.recount_leases(context);
        }
    }

    /// Arms the timer for the moment from which a waiting message may be deliverable.
    pub(super) fn arm_limits_timer(&mut self, context: &mut QueueContext) {
        let token = self
            .limiter
            .as_ref()
            .zip(self.header.config.limits.queue.rate)
            .map(|(limiter, rate)| limiter.bucket.time_of(1, rate));
        let token = token.filter(|at| *at > context.now);
        if !self.backlog.is_empty()
            && let Some(at) = token
                .into_iter()
                .chain(self.backlog.next_group_event(&mut context.backlog()))
                .min()
        {
            self.header.arm(QueueTimer::Limits, at, context);
        }
    }

    /// Prepares a queue with message groups for feature level 7. Its replicas may have skipped different messages.
    pub fn restart_skipping(&mut self, context: &mut QueueContext) {
        self.backlog.return_skipped();
        if self.backlog.has_groups() && !self.backlog.is_empty() {
            self.header.arm(QueueTimer::Limits, context.now, context);
        }
    }

    /// Returns the earliest time since which the same leases have filled a limit that holds messages back. A slot that waits for a
    /// retry has no time. O(groups with leases).
    pub fn limit_filled_at(&self) -> Option<Timestamp> {
        let limiter = self.limiter.as_ref()?;
        match self.reached_limit()? {
            ReachedLimit::InFlight => limiter.leased_at,
            _ => {
                let groups = self.backlog.full_groups_with_backlog();
                groups
                    .filter_map(|group| limiter.group_leased_at.get(&group).copied())
                    .min()
            }
        }
    }

    /// Dates the workers' leases from now, because their times are unknown after a snapshot or for a new limit.
    pub(super) fn reset_lease_times(&mut self, context: &QueueContext) {
        if self.limiter.is_none() {
            return;
        }
        let leased = self.runs_leased_to(|id| !self.is_mover(id), context);
        if let Some(limiter) = &mut self.limiter {
            limiter.leased_at = leased.first().map(|_| context.now);
            let grouped = leased
                .iter()
                .filter(|_| self.header.config.limits.group.in_flight.is_some());
            limiter.group_leased_at = grouped
                .map(|piece| (piece.run.group, context.now))
                .collect();
        }
    }

    pub fn reached_limit(&self) -> Option<ReachedLimit> {
        let (limiter, limits) = (
            self.limiter.as_ref().filter(|_| !self.backlog.is_empty())?,
            &self.header.config.limits,
        );
        // The timer is armed no later than for the next token, unless the bucket has one.
        let awaits_token = |rate| {
            self.header
                .timers
                .due(QueueTimer::Limits)
                .is_some_and(|at| at <= limiter.bucket.time_of(1, rate))
        };
        if limits
            .queue
            .in_flight
            .is_some_and(|max| self.occupied_slots(limiter) >= max.into())
        {
            Some(ReachedLimit::InFlight)
        } else if limits.queue.rate.is_some_and(awaits_token) {
            Some(ReachedLimit::Rate)
        } else {
            self.backlog
                .has_limited_group()
                .then_some(ReachedLimit::Group)
        }
    }
}
