//! The deadlines of a broker set.

use crate::set::consumers::Leases;
use leveret_base::{ConsumerId, QueueId};

/// The subject of a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    Limits(QueueId),
    Leases(ConsumerId),
    Delayed(QueueId),
    MessageExpiry(QueueId),
    QueueExpiry(QueueId),
    Retention(QueueId),
    Garbage,
    Recall(QueueId),
    PoolRecall(QueueId),
}
