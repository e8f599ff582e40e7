//! A work queue's length limits, and the messages that it drops to keep them.

use std::collections::BTreeSet;

use super::WorkQueue;
use crate::set::model::{DeathReason, Effects, Overflow, PublishOptions, RequiredRoom};
use crate::set::queue::context::QueueContext;
use crate::set::queue::header::timers::QueueTimer;
use leveret_base::Millis;

impl WorkQueue {
    /// Whether the queue drops its head at a length limit, and knows its true head now.
    pub fn may_drop_head(&self, context: &QueueContext) -> bool {
        self.header.config.overflow == Overflow::DropHead
            && !(self.header.is_rescued || context.unfinished.requeues_to(self.header.id))
    }

    /// Returns the number of messages and of bytes by which the queue exceeds its limits, if these are raised by `allowed`.
    fn excess(&self, newer: (u64, u64), allowed: (u64, u64)) -> (u64, u64) {
        let (length, bytes) = self.limited_size();
        let over = |size: u64, max: Option<u64>, allowed| {
            max.map_or(0, |max| size.saturating_sub(max).saturating_sub(allowed))
        };
        (
            over(length + newer.0, self.header.config.max_length, allowed.0),
            over(
                bytes + newer.1,
                self.header.config.max_length_bytes,
                allowed.1,
            ),
        )
    }

    /// Returns whether the queue may be longer than its limit, because of a rescue, a requeue or a drop that takes several entries.
    #[cfg(any(test, feature = "sim"))]
    pub fn may_exceed_limit(&self, context: &QueueContext) -> bool {
        let continues = self
            .header
            .timers
            .due(QueueTimer::MessageExpiry)
            .is_some_and(|at| at <= context.now.plus(Millis(1)));
        self.header.is_rescued
            || self.has_raised_limits()
            || context.unfinished.requeues_to(self.header.id)
            || continues
            || self.header.part.is_partly_held()
    }

    /// Drops the messages beyond the length limits that earlier steps have left.
    pub fn drop_whole_overflow(&mut self, context: &mut QueueContext, effects: &mut Effects) {
        if !self.header.is_rescued && self.header.timers.due(QueueTimer::MessageExpiry).is_some() {
            self.drop_overflow(usize::MAX, (0, 0), context, effects);
        }
    }

    /// Drops the messages beyond the length limits. If a new limit makes that too many for one step, the expiry timer continues.
    /// `newer` is the number and the size of the messages in newer partitions.
    pub fn drop_overflow(
        &mut self,
        mut budget: usize,
        newer: (u64, u64),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        if self.excess(newer, (0, 0)) == (0, 0) {
            self.rescued_size = (0, 0);
            return;
        }
        while self.backlog.regular_size().0 > 0 {
            let (over, over_bytes) = self.excess(newer, self.rescued_size);
            if (over, over_bytes) == (0, 0) || self.would_drop_held_message(context) {
                return;
            }
            if budget == 0 {
                return self.header.arm(
                    QueueTimer::MessageExpiry,
                    context.now.plus(Millis(1)),
                    context,
                );
            }
            budget -= 1;
            let Some((level, max)) = self.backlog.level_to_drop(&self.header.config) else {
                return;
            };
            let head = self.backlog.regular_head(level, context.store.get_mut());

            let size = head.map_or(1, |piece| u64::from(piece.run.size)).max(1);
            let over = over.max(over_bytes.div_ceil(size)).clamp(1, max);
            let Some(piece) = self
                .backlog
                .take_regular(level, over, &mut context.backlog())
            else {
                return;
            };
            self.dead_letter(piece, DeathReason::MaxLen, context, effects);
        }
    }

    /// The number and the size of the waiting messages that count towards the length limits.
    pub fn limited_size(&self) -> (u64, u64) {
        let (count, bytes) = self.backlog.regular_size();
        (count + self.delayed.count(), bytes + self.delayed.bytes())
    }

    /// Returns the number and the size of the messages that a publish finds in the queue. Pooled ones do not count, because clients may
    /// have them.
    fn occupied(&self) -> (u64, u64) {
        let (own, others) = (self.limited_size(), self.header.part.others_size());
        let (mut length, mut bytes) = (own.0 + others.0, own.1 + others.1);
        if self.header.config.at_least_once {
            length += self.dead_letters.count();
            bytes += self.dead_letters.bytes();
        }
        (length, bytes)
    }

    /// Takes the messages that would not make the queue longer out of `room`.
    pub fn discount_unstored(&mut self, room: &mut RequiredRoom, context: &mut QueueContext) {
        let (mut ids, mut keys, mut cached) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (
            size,
            PublishOptions {
                ttl,
                delay,
                identity,
                ..
            },
        ) in std::mem::take(&mut room.candidates)
        {
            let is_duplicate = identity
                .key
                .filter(|_| self.header.config.deduplication.is_some())
                .is_some_and(|key| {
                    !ids.insert((key.name, key.number))
                        || self.header.has_recorded(key, context.now)
                });
            let has_key = identity
                .message_key
                .filter(|key| self.keeps_one_of(*key))
                .is_some_and(|key| {
                    !keys.insert((key.start, key.rest)) || self.has_first(key, context)
                });
            let is_cached = identity.cached.is_some_and(|key| {
                let caches = self.header.exchange_caches_mut();
                !cached.insert((key.cache.id, key.name))
                    || caches.is_some_and(|caches| {
                        caches.contains(key, context.now, context.store.get_mut())
                    })
            });
            let expires = ttl == Some(Millis(0))
                && delay.is_none()
                && self.backlog.is_empty()
                && !self.header.config.at_least_once;
            if is_duplicate || has_key || is_cached || expires {
                room.count = room.count.saturating_sub(1);
                room.bytes = room.bytes.saturating_sub(size.into());
            }
        }
    }

    /// Returns whether the queue would accept all these messages. Those that leave it at once need room for only one.
    pub fn has_room_for(&self, room: &RequiredRoom, context: &QueueContext) -> bool {
        let (config, count, bytes) = (&self.header.config, room.count, room.bytes);
        if config.overflow == Overflow::DropHead || self.header.is_rescued || count == 0 {
            return true;
        }
        let occupied = self.occupied();
        let fits = |staying: u64| {
            let bytes = (u128::from(bytes) * u128::from(staying) / u128::from(count)) as u64;
            config
                .max_length
                .is_none_or(|max| occupied.0.saturating_add(staying) <= max)
                && config
                    .max_length_bytes
                    .is_none_or(|max| occupied.1.saturating_add(bytes) <= max)
        };
        let leaving = || {
            if config.message_ttl == Some(Millis(0)) {
                return count;
            }
            let serving = self.header.subscribers.serving(config).iter();
            let consumers = serving.filter_map(|id| context.consumers.get(id));
            consumers
                .map(|one| context.consumers.capacity(one))
                .fold(0, u64::saturating_add)
        };
        fits(count)
            || (self.backlog.is_empty()
                && !self.header.is_stopped()
                && fits(count.saturating_sub(leaving()).max(1)))
    }

    /// Returns whether the queue is empty, and a forwarded message of this size exceeds its whole limit. Waiting for room would hold up
    /// the source for ever.
    pub fn takes_oversized(&self, size: u32) -> bool {
        let config = &self.header.config;
        config.overflow == Overflow::RejectPublish
            && config.max_length != Some(0)
            && (1..u64::from(size)).contains(&config.max_length_bytes.unwrap_or(0))
            && self.ready() + self.delayed.count() + self.dead_letters.count() == 0
    }

    /// Number of messages of `size` bytes that fit within the length limits.
    pub fn remaining_capacity(&self, size: u32) -> u64 {
        let (length, bytes) = self.occupied();
        let count = self
            .header
            .config
            .max_length
            .map_or(u64::MAX, |max| max.saturating_sub(length));
        let by_bytes = self.header.config.max_length_bytes.map_or(u64::MAX, |max| {
            if size == 0 && bytes <= max {
                u64::MAX
            } else {
                max.saturating_sub(bytes) / u64::from(size.max(1))
            }
        });
        count.min(by_bytes)
    }
}
