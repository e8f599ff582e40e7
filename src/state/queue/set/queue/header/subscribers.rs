//! The consumers that are attached to a queue, and whose turn it is.
//!
//! With single active consumer, the first consumer stays active until it leaves. Where priority decides (quorum queues), a consumer with a
//! higher priority becomes the successor. The active consumer then gets no more messages, and hands over once it has settled all that it
//! holds.
//!
//! `successor` is set only where priority decides, and is always an attached consumer. Adding or removing a consumer costs O(consumers).

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use crate::set::consumers::Consumer;
use crate::set::model::QueueConfig;
use crate::set::queue::context::QueueContext;
use leveret_base::{ConsumerId, fields};

/// The consumers of one queue. Readers of its history and get holders are not among them.
#[derive(Default)]
pub(crate) struct Subscribers {
    /// In order of subscription.
    attached: Vec<ConsumerId>,
    /// For each priority, the consumers that may have capacity, in the order of their turns.
    rotation: BTreeMap<Reverse<i32>, VecDeque<ConsumerId>>,
    active: Option<ConsumerId>,
    /// The next single active consumer, where priority decides.
    successor: Option<ConsumerId>,
    exclusive: Option<ConsumerId>,
}

fields!(Subscribers {
    attached,
    rotation,
    active,
    successor,
    exclusive
});

impl Subscribers {
    pub fn attached(&self) -> &[ConsumerId] {
        &self.attached
    }

    pub fn active(&self) -> Option<ConsumerId> {
        self.active
    }

    pub fn exclusive(&self) -> Option<ConsumerId> {
        self.exclusive
    }

    /// Returns the consumers that are not merely standing by.
    pub fn serving(&self, config: &QueueConfig) -> &[ConsumerId] {
        if config.single_active {
            self.active.as_slice()
        } else {
            &self.attached
        }
    }

    /// Returns the only consumer that currently gets messages, if there is exactly one.
    pub fn sole(&self, config: &QueueConfig) -> Option<ConsumerId> {
        match self.serving(config) {
            // An active consumer with a successor gets no more messages.
            [id] if !config.single_active || self.successor.is_none_or(|next| next == *id) => {
                Some(*id)
            }
            _ => None,
        }
    }

    /// Adds a consumer. [`Self::elect`] must follow.
    pub fn attach(&mut self, id: ConsumerId, priority: i32, is_exclusive: bool) {
        self.attached.push(id);
        self.resume(id, priority);
        if is_exclusive {
            self.exclusive = Some(id);
        }
    }

    /// Removes a consumer. [`Self::elect`] must follow.
    pub fn detach(&mut self, id: ConsumerId) {
        self.attached.retain(|other| *other != id);
        self.rotation.retain(|_, ring| {
            ring.retain(|other| *other != id);
            !ring.is_empty()
        });
        self.active.take_if(|active| *active == id);
        self.exclusive.take_if(|exclusive| *exclusive == id);
    }

    /// Makes this consumer the active one, as it was in the queue's previous broker set. [`Self::elect`] must follow.
    pub fn activate(&mut self, id: ConsumerId) {
        self.active = Some(id);
    }

    /// Selects the active consumer and its successor.
    pub fn elect(&mut self, config: &QueueConfig, priority: impl Fn(ConsumerId) -> i32) {
        self.successor = None;
        if config.single_active && config.active_by_priority {
            // Among equal priorities the earliest consumer wins. Without `rev`, `max_by_key` would return the last.
            self.successor = self
                .attached
                .iter()
                .copied()
                .rev()
                .max_by_key(|id| priority(*id));
            if let (Some(active), Some(successor)) = (self.active, self.successor)
                && priority(active) == priority(successor)
            {
                self.successor = Some(active);
            }
        }
        if self.active.is_none() {
            self.active = self.successor.or(self.attached.first().copied());
        }
    }

    /// Activates the successor once the active consumer `is_idle`.
    pub fn hand_over(&mut self, is_idle: impl Fn(ConsumerId) -> bool) {
        if self.successor.is_some()
            && self.active != self.successor
            && self.active.is_none_or(is_idle)
        {
            self.active = self.successor;
        }
    }

    /// Puts a consumer at the end of its priority's rotation.
    pub fn resume(&mut self, id: ConsumerId, priority: i32) {
        self.rotation
            .entry(Reverse(priority))
            .or_default()
            .push_back(id);
    }

    /// Takes all consumers out of the rotation, in the order of their turns.
    pub fn take_rotation(&mut self) -> impl Iterator<Item = ConsumerId> + use<> {
        std::mem::take(&mut self.rotation).into_values().flatten()
    }

    /// Returns the next eligible consumer with capacity, that capacity, and whether no other of its priority has any. Moves it to the
    /// front of its rotation, and parks those without capacity.
    pub fn next_with_capacity(
        &mut self,
        config: &QueueConfig,
        is_eligible: impl Fn(ConsumerId, &Consumer) -> bool,
        context: &mut QueueContext,
    ) -> Option<(ConsumerId, u64, bool)> {
        if config.single_active {
            let id = self.sole(config)?;
            let capacity = context.consumers.capacity(
                context
                    .consumers
                    .get(&id)
                    .filter(|one| is_eligible(id, one))?,
            );
            return (capacity > 0).then_some((id, capacity, true));
        }
        for ring in self.rotation.values_mut() {
            let mut at = 0;
            while let Some(&id) = ring.get(at) {
                let consumer = context.consumers.get(&id);
                let capacity = consumer.map_or(0, |one| context.consumers.capacity(one));
                if capacity == 0 {
                    ring.remove(at);
                    if let Some(consumer) = context.consumers.get_mut(&id) {
                        consumer.parked = true;
                    }
                } else if consumer.is_some_and(|one| is_eligible(id, one)) {
                    ring.swap(0, at);
                    return Some((id, capacity, ring.len() == 1));
                } else {
                    at += 1;
                }
            }
        }
        None
    }

    /// Replaces `next` at the front of its rotation with the eligible consumer that has capacity and holds the fewest messages.
    /// Returns that one. O(consumers of this priority), unless an early one holds nothing.
    pub fn prefer_least_busy(
        &mut self,
        next: ConsumerId,
        is_eligible: impl Fn(ConsumerId, &Consumer) -> bool,
        context: &QueueContext,
    ) -> Option<ConsumerId> {
        let ring = self
            .rotation
            .get_mut(&Reverse(context.consumers.priority_of(next)))?;
        let mut best: Option<(usize, &Consumer)> = None;
        for (at, id) in ring.iter().enumerate() {
            let candidate = context.consumers.get(id).filter(|one| {
                best.is_none_or(|(_, best)| one.unsettled < best.unsettled)
                    && is_eligible(*id, one)
                    && context.consumers.capacity(one) > 0
            });
            best = candidate.map(|one| (at, one)).or(best);
            if candidate.is_some_and(|one| one.unsettled == 0) {
                break;
            }
        }
        let id = ring.remove(best?.0)?;
        ring.push_front(id);
        Some(id)
    }

    /// Ends the turn of the first consumer with this priority.
    pub fn rotate(&mut self, priority: i32) {
        if let Some(ring) = self.rotation.get_mut(&Reverse(priority)) {
            ring.rotate_left(1);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn higher_priority_takes_over_only_after_the_active_consumer_has_settled() {
        let config = QueueConfig {
            single_active: true,
            active_by_priority: true,
            ..QueueConfig::default()
        };
        let (mut subscribers, [low, high]) = (Subscribers::default(), [1, 2].map(ConsumerId));
        let priority = |id| i32::from(id == high);
        for id in [low, high] {
            subscribers.attach(id, priority(id), false);
            subscribers.elect(&config, priority);
        }
        subscribers.hand_over(|_| false);
        assert_eq!(
            (subscribers.active(), subscribers.sole(&config)),
            (Some(low), None)
        );
        subscribers.hand_over(|_| true);
        assert_eq!(subscribers.sole(&config), Some(high));
        subscribers.detach(high);
        subscribers.elect(&config, priority);
        assert_eq!(subscribers.sole(&config), Some(low));
    }
}
