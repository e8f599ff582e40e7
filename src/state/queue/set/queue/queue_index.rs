//! The names of a queue's indexes, for the [budget](crate::set::index::budget).

use crate::set::index::DueKey;
use crate::set::model::TargetName;

/// An index of a queue, or a region of one. Those of the backlog have the index of their priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueIndex {
    Ready(u8),
    Returned(u8, Option<DueKey>),
    Skipped(u8, Option<DueKey>),
    Keys,
    GroupBuckets,
    ExchangeCache(u64),
    Retained(u8),
    Delayed(Option<DueKey>),
    Stream,
    /// A list of dead letters, by its target.
    Outgoing(Option<TargetName>, Option<DueKey>),
    /// The dead letters that wait for several targets, and that none has stored.
    Unstored(Option<DueKey>),
}
