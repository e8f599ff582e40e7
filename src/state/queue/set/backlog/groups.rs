//! Decides which message groups may be delivered.
//!
//! With `x-message-groups`, a group is *locked* while one of its messages is leased or waiting for a retry. This keeps the messages about
//! one customer or order in publish order. An HTTP receive may go on taking the messages of the group that it has just locked.
//! A group is also locked while it is at one of its [limits](crate::set::model::delivery_limits).
//!
//! Two groups may have the same key, and then block each other. The broker computes group keys (`leveret_core`). The search for the next
//! message is in [`crate::set::backlog::publish_order`].

use std::collections::{BTreeMap, BTreeSet};

use super::Backlog;
use super::BacklogContext;
use super::buckets::GroupBuckets;
use super::skipped::SkippedRuns;
use crate::set::index::{PageContext, Piece};
use crate::set::model::{DeliveryLimit, DeliveryRate, QueueConfig};
use leveret_base::{Millis, Position, Timestamp, fields};

/// The state of a backlog that is sorted by position.
#[derive(Default)]
pub(crate) struct MessageGroups {
    /// `x-message-groups`
    is_fifo: bool,
    /// Whether the configuration no longer needs this state, which then ends with the present backlog.
    pub is_ending: bool,
    pub limit: DeliveryLimit,
    /// The number of each group's leased messages, if that matters.
    leased: BTreeMap<u32, u64>,
    buckets: GroupBuckets,
    /// The groups that are locked because they have older messages in another partition.
    awaited: BTreeSet<u32>,
    /// The last message that was appended to a ready index.
    pub last: Position,
    /// The group from which the current receive has taken a message.
    pub receiving: Option<u32>,
    /// Set while the queue delivers to its movers, for which no group is locked.
    pub ignores_locks: bool,
    /// The last millisecond in which runs were skipped, and their number.
    pub skips: (Timestamp, u64),
}

fields!(MessageGroups { is_fifo, is_ending, limit, leased, buckets, last, skips } + { awaited, receiving, ignores_locks });

impl MessageGroups {
    /// Returns the number of a group's messages that its limits let through now.
    pub fn allowance(&self, group: u32, now: Timestamp, store: &mut PageContext) -> u64 {
        if group == 0 || !self.limit.is_set() || self.ignores_locks {
            return u64::MAX;
        }
        self.limit.allowance(
            self.leased.get(&group).copied().unwrap_or(0),
            self.buckets.of(group, store),
            now,
        )
    }

    pub fn is_locked(&self, group: u32, now: Timestamp, store: &mut PageContext) -> bool {
        (self.is_fifo && !self.ignores_locks && self.leased.contains_key(&group))
            || self.awaited.contains(&group)
            || self.allowance(group, now, store) == 0
    }

    fn counts(&self, piece: &Piece) -> bool {
        piece.run.group > 0 && (self.is_fifo || self.limit.in_flight.is_some())
    }
}

impl Backlog {
    pub(crate) fn buckets(&self) -> Option<&GroupBuckets> {
        Some(&self.groups.as_ref()?.buckets)
    }

    pub(crate) fn buckets_mut(&mut self) -> Option<&mut GroupBuckets> {
        Some(&mut self.groups.as_mut()?.buckets)
    }

    /// Adapts the buckets to the rate that [`Self::configure_groups`] is about to set. Without a rate, it frees them.
    pub(crate) fn convert_buckets(
        &mut self,
        rate: Option<DeliveryRate>,
        context: &mut BacklogContext<'_>,
    ) {
        if let Some(groups) = self
            .groups
            .as_mut()
            .filter(|groups| groups.limit.rate != rate)
        {
            groups.buckets.convert(
                groups.limit.rate,
                rate,
                context.now,
                context.store.get_mut(),
            );
        }
    }

    pub(crate) fn configure_groups(&mut self, config: &QueueConfig) {
        let is_needed = config.groups || config.limits.group.is_set() || config.keys.is_some();
        if !is_needed && self.groups.is_none() {
            return;
        }
        let (groups, limit) = (self.groups.get_or_insert_default(), config.limits.group);

        (groups.is_fifo, groups.is_ending, groups.limit) = (config.groups, !is_needed, limit);
        self.skipped_mut().for_each(SkippedRuns::wake_all);
    }

    fn skipped_mut(&mut self) -> impl Iterator<Item = &mut SkippedRuns> {
        self.levels
            .iter_mut()
            .filter_map(|level| level.skipped.as_deref_mut())
    }

    /// Whether the queue has `x-message-groups`.
    pub(crate) fn has_groups(&self) -> bool {
        self.groups.as_ref().is_some_and(|groups| groups.is_fifo)
    }

    /// Returns the number of a group's messages that may be delivered now, unless a lease locks the group first.
    #[inline]
    pub(crate) fn group_allowance(
        &self,
        group: u32,
        now: Timestamp,
        store: &mut PageContext,
    ) -> u64 {
        self.groups.as_ref().map_or(u64::MAX, |groups| {
            if groups.is_locked(group, now, store) {
                0
            } else {
                groups.allowance(group, now, store)
            }
        })
    }

    /// Counts these messages as leased.
    pub(crate) fn lock_group(&mut self, piece: &Piece) {
        if let Some(groups) = self.groups.as_mut().filter(|groups| groups.counts(piece)) {
            *groups.leased.entry(piece.run.group).or_default() += u64::from(piece.run.count);
        }
    }

    /// The reverse of [`Self::lock_group`].
    pub(crate) fn unlock_group(&mut self, piece: &Piece) {
        let Some(groups) = self.groups.as_mut().filter(|groups| groups.counts(piece)) else {
            return;
        };
        let (group, count) = (piece.run.group, u64::from(piece.run.count));
        let leased = groups.leased.remove(&group).unwrap_or_default();
        assert!(
            leased >= count,
            "{leased} messages of a group are in flight, but {count} are released"
        );
        groups
            .leased
            .extend((leased > count).then_some((group, leased - count)));
        self.skipped_mut().for_each(|skipped| skipped.wake(group));
    }

    /// Counts only these messages as leased.
    pub(crate) fn reset_locks(&mut self, leased: &[Piece]) {
        self.groups
            .iter_mut()
            .for_each(|groups| groups.leased.clear());
        leased.iter().for_each(|piece| self.lock_group(piece));
        self.skipped_mut().for_each(SkippedRuns::wake_all);
    }

    pub(crate) fn take_group_tokens(&mut self, piece: &Piece, context: &mut BacklogContext<'_>) {
        self.refill_buckets(context);
        if let Some(groups) = self.groups.as_mut().filter(|_| piece.run.group > 0)
            && let Some(rate) = groups.limit.rate
        {
            groups.buckets.take(
                piece.run.group,
                piece.run.count,
                rate,
                context.now,
                context.store.get_mut(),
            );
        }
    }

    /// Wakes the groups whose buckets are due. Each counts as a skipped run. Returns false if some are left to a later entry.
    #[inline]
    pub(crate) fn refill_buckets(&mut self, context: &mut BacklogContext<'_>) -> bool {
        while let Some(groups) = &mut self.groups
            && let Some(rate) = groups.limit.rate
            && let Some(entry) = groups.buckets.table.first()
            && entry.due <= context.now
        {
            if groups.has_used_its_skips(context) {
                return false;
            }
            groups.count_skip(context.now);
            let group = groups
                .buckets
                .refill(entry, rate, context.now, context.store.get_mut());
            self.skipped_mut().for_each(|skipped| skipped.wake(group));
        }
        true
    }

    pub(crate) fn room_for_groups(&self) -> u64 {
        self.groups
            .as_ref()
            .map_or(u64::MAX, |groups| groups.buckets.room())
    }

    /// Returns the next time at which another group may become deliverable by itself.
    pub(crate) fn next_group_event(&self, context: &mut BacklogContext<'_>) -> Option<Timestamp> {
        if self.is_skipping(context) {
            return Some(context.now.plus(Millis(1)));
        }
        self.groups.as_ref()?.buckets.next_event()
    }

    /// Returns whether messages wait for a group that has limits.
    pub(crate) fn has_limited_group(&self) -> bool {
        let mut skipped = self.levels.iter().flat_map(|level| &level.skipped);
        self.groups.as_ref().is_some_and(|groups| {
            let is_waiting =
                self.replay_count > 0 || skipped.any(|skipped| skipped.has_locked_group());
            let is_full = |max: u32| groups.leased.values().any(|leased| *leased >= max.into());
            groups.buckets.room() == 0
                || is_waiting
                    && (groups.limit.in_flight.is_some_and(is_full)
                        || groups.buckets.any_is_empty())
        })
    }

    /// Returns the groups that have messages waiting for a lease to end.
    pub(crate) fn full_groups_with_backlog(&self) -> impl Iterator<Item = u32> {
        let is_waiting = |group| {
            let mut skipped = self.levels.iter().flat_map(|level| &level.skipped);
            skipped.any(|skipped| skipped.head_of(group).is_some())
        };
        let groups = self
            .groups
            .iter()
            .filter_map(|groups| Some((&groups.leased, groups.limit.in_flight?)));
        groups
            .flat_map(|(leased, max)| {
                leased
                    .iter()
                    .filter(move |(_, count)| **count >= max.into())
            })
            .map(|(group, _)| *group)
            .filter(move |group| is_waiting(*group))
    }

    /// Lifts the locks of all groups, or restores them. They stay while any group has older messages in another partition.
    pub(crate) fn ignore_locks(&mut self, ignores: bool) {
        if let Some(groups) = &mut self.groups {
            groups.ignores_locks = ignores && groups.awaited.is_empty();
        }
    }

    /// Replaces the groups that wait for another partition.
    pub(crate) fn await_groups(&mut self, awaited: &[u32]) {
        if let Some(groups) = &mut self.groups {
            groups.awaited = awaited.iter().copied().collect();
            self.skipped_mut().for_each(SkippedRuns::wake_all);
        }
    }

    /// Returns at least the groups of the ready and leased messages before `end`, or `None` if some of those have not been skipped.
    pub(crate) fn groups_before(
        &mut self,
        end: Position,
        context: &mut BacklogContext<'_>,
    ) -> Option<BTreeSet<u32>> {
        self.head(0, context);
        let mut known: BTreeSet<u32> = self
            .groups
            .as_ref()
            .filter(|groups| groups.is_fifo)?
            .leased
            .keys()
            .copied()
            .collect();
        let Some(level) = self.levels.first_mut() else {
            return Some(known);
        };
        known.extend(level.skipped.iter().flat_map(|skipped| skipped.groups()));
        let unread = [
            level.returned.first().map(|(_, piece)| piece.run),
            level.ready.front(context.store.get_mut()),
        ];
        unread
            .iter()
            .flatten()
            .all(|run| run.first >= end)
            .then_some(known)
    }

    /// Sets the group from which the current receive may take messages despite its lock. `None` ends that.
    pub(crate) fn set_receiving_group(&mut self, group: Option<u32>) {
        if let Some(groups) = &mut self.groups {
            groups.receiving = group.filter(|group| groups.is_fifo && *group > 0);
        }
    }

    /// The last message in the ready index of a queue with groups.
    pub(crate) fn last_grouped(&self) -> Option<Position> {
        Some(self.groups.as_ref().filter(|groups| groups.is_fifo)?.last)
    }

    /// Restores the state of `x-message-groups`. `locked` are the messages that are leased or wait for a retry.
    pub(crate) fn rebuild_groups(&mut self, last: Position, locked: &[Piece]) {
        self.groups = Some(Box::new(MessageGroups {
            is_fifo: true,
            last,
            ..MessageGroups::default()
        }));
        self.reset_locks(locked);
    }
}

#[cfg(any(test, feature = "sim"))]
impl Backlog {
    /// Panics unless exactly these messages count as leased.
    pub(crate) fn check_groups(&self, locking: &[Piece]) {
        let Some(groups) = &self.groups else { return };
        let mut leased: BTreeMap<u32, u64> = BTreeMap::new();
        for piece in locking.iter().filter(|piece| groups.counts(piece)) {
            *leased.entry(piece.run.group).or_default() += u64::from(piece.run.count);
        }
        assert_eq!((&groups.leased, groups.receiving), (&leased, None));
    }
}

impl QueueConfig {
    /// Returns whether a delayed message that has been delivered before locks its group.
    pub(crate) fn delay_locks_group(&self, piece: &Piece) -> bool {
        self.groups || (self.limits.group.keeps_order() && !piece.is_postponed)
    }
}
