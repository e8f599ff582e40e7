//! A queue's side of its [delivery limits](crate::set::delivery_limits). Those of its groups are in [`crate::set::backlog::groups`].

use crate::set::delivery_limits::{DeliveryLimits, ReachedLimit, TokenBucket};
use crate::set::lease::Piece;
use crate::set::queue::{Queue, QueueContext, QueueTimer};
use crate::set::stored::{In, Out, Stored, fields};
use leveret_base::coding::Truncated;

/// The state of a queue that has any limit.
#[derive(Default)]
pub(super) struct QueueLimiter {
    bucket: TokenBucket,
    /// The number of messages that wait for a retry, if they count as leased.
    retries: u64,
}

fields!(QueueLimiter { bucket, retries });

impl Queue {
    /// Returns the number of deliveries that the limits of the whole queue allow now.
    #[inline]
    pub fn allowance(&self, context: &QueueContext) -> u64 {
        self.limiter.as_ref().map_or(u64::MAX, |limiter| {
            self.config
                .limits
                .queue
                .allowance(
                    self.unsettled.count() + limiter.retries,
                    limiter.bucket,
                    context.now,
                )
                .min(self.backlog.room_for_groups())
        })
    }

    /// Counts a delivery towards the rates.
    #[inline]
    pub(super) fn take_tokens(&mut self, piece: &Piece, context: &mut QueueContext) {
        let Some(limiter) = &mut self.limiter else {
            return;
        };
        if let Some(rate) = self.config.limits.queue.rate {
            limiter.bucket.take(piece.run.count, rate, context.now);
        }
        self.backlog.take_group_tokens(piece, context);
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
            .filter(|_| self.config.limits.queue.keeps_order() && !piece.is_postponed)
        {
            limiter.retries = if begins {
                limiter.retries + count
            } else {
                limiter.retries - count
            };
        }
        match begins {
            _ if !self.config.delay_locks_group(piece) => {}
            true => self.backlog.lock_group(piece),
            false => self.backlog.unlock_group(piece),
        }
    }

    /// Counts the leased messages and the retries again. It reads all pages of delayed messages if retries count.
    pub(super) fn recount_leases(&mut self, context: &mut QueueContext) {
        if !self.backlog.is_sorted() && self.limiter.is_none() {
            return;
        }
        self.backlog.reset_locks(&self.leased_runs(context));
        self.limiter
            .iter_mut()
            .for_each(|limiter| limiter.retries = 0);
        if self.config.groups
            || self.config.limits.group.keeps_order()
            || self.config.limits.queue.keeps_order()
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
        let new = self.config.limits;
        self.backlog.convert_buckets(new.group.rate, context);
        self.backlog.configure_groups(&self.config);
        self.limiter = new
            .is_set()
            .then(|| self.limiter.take().unwrap_or_default());
        if let Some(limiter) = &mut self.limiter {
            limiter.bucket = limiter
                .bucket
                .converted(old.queue.rate, new.queue.rate, context.now);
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
            .zip(self.config.limits.queue.rate)
            .map(|(limiter, rate)| limiter.bucket.time_of(1, rate));
        let token = token.filter(|at| *at > context.now);
        if !self.backlog.is_empty()
            && let Some(at) = token
                .into_iter()
                .chain(self.backlog.next_group_event(context))
                .min()
        {
            self.arm(QueueTimer::Limits, at, context);
        }
    }

    /// Prepares a queue with message groups for feature level 7. Its replicas may have skipped different messages.
    pub fn restart_skipping(&mut self, context: &mut QueueContext) {
        self.backlog.return_skipped();
        if self.backlog.has_groups() && !self.backlog.is_empty() {
            self.arm(QueueTimer::Limits, context.now, context);
        }
    }

    pub(super) fn reached_limit(&self) -> Option<ReachedLimit> {
        let (limiter, limits) = (
            self.limiter.as_ref().filter(|_| !self.backlog.is_empty())?,
            &self.config.limits,
        );
        // The timer is armed no later than for the next token, unless the bucket has one.
        let awaits_token = |rate| {
            self.timers
                .due(QueueTimer::Limits)
                .is_some_and(|at| at <= limiter.bucket.time_of(1, rate))
        };
        if limits
            .queue
            .in_flight
            .is_some_and(|max| self.unsettled.count() + limiter.retries >= max.into())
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
