//! The leases that [unfinished settlements](crate::set::machine::unfinished) have yet to end.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use crate::set::model::Outcome;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ConsumerId, QueueId, fields};

/// The messages of a requeue that a later purge has removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PurgedMessages {
    None,
    /// Those that are neither dead-lettered nor delayed for a retry.
    Ready,
    All,
}

impl Stored for PurgedMessages {
    fn put(&self, out: &mut Vec<u8>) {
        (*self as u8).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        [Self::None, Self::Ready, Self::All]
            .get(usize::from(u8::get(from)?))
            .copied()
            .ok_or(CodecError::Inconsistent)
    }
}

/// The leases of a settlement that have not ended yet.
#[derive(Clone, Copy)]
pub(crate) struct RemainingLeases {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) outcome: Outcome,
    pub(crate) purged: PurgedMessages,
}

fields!(RemainingLeases {
    first,
    last,
    outcome,
    purged
});

impl RemainingLeases {
    pub(crate) fn is_requeue(&self) -> bool {
        matches!(self.outcome, Outcome::Requeue { .. }) && self.purged == PurgedMessages::None
    }
}

/// The unfinished settlements of a broker set. Each list is in the order of its commands, and is not empty.
#[derive(Default)]
pub(crate) struct UnfinishedSettlements {
    by_consumer: BTreeMap<(QueueId, ConsumerId), VecDeque<RemainingLeases>>,
}

fields!(UnfinishedSettlements { by_consumer });

fn keys_of(queue: QueueId) -> RangeInclusive<(QueueId, ConsumerId)> {
    (queue, ConsumerId(0))..=(queue, ConsumerId(u64::MAX))
}

impl UnfinishedSettlements {
    pub fn is_empty(&self) -> bool {
        self.by_consumer.is_empty()
    }

    pub fn push_back(&mut self, key: (QueueId, ConsumerId), remaining: RemainingLeases) {
        self.by_consumer
            .entry(key)
            .or_default()
            .push_back(remaining);
    }

    /// Takes the next settlement of a queue, or of any queue.
    pub fn pop_front(
        &mut self,
        queue: Option<QueueId>,
    ) -> Option<((QueueId, ConsumerId), RemainingLeases)> {
        let (&key, waiting) = match queue {
            Some(queue) => self.by_consumer.range_mut(keys_of(queue)).next()?,
            None => self.by_consumer.iter_mut().next()?,
        };
        let remaining = waiting.pop_front();
        if waiting.is_empty() {
            self.by_consumer.remove(&key);
        }
        Some((key, remaining?))
    }

    /// Puts back the rest of the settlement that [`Self::pop_front`] has returned.
    pub fn push_front(&mut self, key: (QueueId, ConsumerId), remaining: RemainingLeases) {
        self.by_consumer
            .entry(key)
            .or_default()
            .push_front(remaining);
    }

    pub fn remove(&mut self, key: (QueueId, ConsumerId)) {
        self.by_consumer.remove(&key);
    }

    /// Marks the messages that a queue's requeues would return.
    pub fn purge(&mut self, queue: QueueId, purged: PurgedMessages) {
        for remaining in self
            .by_consumer
            .range_mut(keys_of(queue))
            .flat_map(|(_, waiting)| waiting)
        {
            remaining.purged = purged.max(remaining.purged);
        }
    }

    pub fn of_consumer(
        &self,
        key: (QueueId, ConsumerId),
    ) -> impl Iterator<Item = &RemainingLeases> {
        self.by_consumer.get(&key).into_iter().flatten()
    }

    pub fn consumers_of(&self, queue: QueueId) -> impl Iterator<Item = ConsumerId> {
        self.by_consumer
            .range(keys_of(queue))
            .map(|((_, id), _)| *id)
    }

    pub fn of_queue(&self, queue: QueueId) -> impl Iterator<Item = &RemainingLeases> {
        self.by_consumer
            .range(keys_of(queue))
            .flat_map(|(_, waiting)| waiting)
    }

    /// Returns whether messages are about to return to this queue.
    pub fn requeues_to(&self, queue: QueueId) -> bool {
        !self.is_empty() && self.of_queue(queue).any(RemainingLeases::is_requeue)
    }

    pub fn has_queue(&self, queue: QueueId) -> bool {
        self.of_queue(queue).next().is_some()
    }

    pub fn overlaps(&self, key: (QueueId, ConsumerId), first: u64, last: u64) -> bool {
        self.of_consumer(key)
            .any(|remaining| remaining.first <= last && first <= remaining.last)
    }

    pub fn has_consumer(&self, queue: QueueId, consumer: ConsumerId) -> bool {
        self.by_consumer.contains_key(&(queue, consumer))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn queue_waits_for_a_requeue_until_its_last_step_or_a_purge() {
        let (queue, mut unfinished) = (QueueId(1), UnfinishedSettlements::default());
        let key = (queue, ConsumerId(2));
        let requeue = RemainingLeases {
            first: 1,
            last: 9,
            outcome: Outcome::Requeue { failed: false },
            purged: PurgedMessages::None,
        };
        unfinished.push_back(key, requeue);
        assert!(
            unfinished.pop_front(Some(QueueId(2))).is_none()
                && unfinished.pop_front(None).is_some()
        );
        assert!(unfinished.is_empty());
        unfinished.push_front(
            key,
            RemainingLeases {
                first: 5,
                ..requeue
            },
        );
        assert!(unfinished.requeues_to(queue) && !unfinished.overlaps(key, 1, 4));
        unfinished.purge(queue, PurgedMessages::Ready);
        assert!(unfinished.has_queue(queue) && !unfinished.requeues_to(queue));
    }
}
