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
    pub(crate) by_consumer: BTreeMap<(QueueId, ConsumerId), VecDeque<RemainingLeases>>,
}

fields!(UnfinishedSettlements { by_consumer });

pub(crate) fn keys_of(queue: QueueId) -> RangeInclusive<(QueueId, ConsumerId)> {
    (queue, ConsumerId(0))..=(queue, ConsumerId(u64::MAX))
}

impl UnfinishedSettlements {
    pub fn is_empty(&self) -> bool {
        self.by_consumer.is_empty()
    }

    pub(crate) fn of_queue(&self, queue: QueueId) -> impl Iterator<Item = &RemainingLeases> {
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
        let mut waiting = self.by_consumer.get(&key).into_iter().flatten();
        waiting.any(|remaining| remaining.first <= last && first <= remaining.last)
    }

    pub fn has_consumer(&self, queue: QueueId, consumer: ConsumerId) -> bool {
        self.by_consumer.contains_key(&(queue, consumer))
    }
}
