//! The consumers that move a queue's messages elsewhere for an operator. [Limits](super::limiter) are for workers, so a *mover*
//! takes whatever the workers leave, without tokens and regardless of locked groups.
//!
//! A mover's leases count towards a limit only where that limit keeps the order. A worker would otherwise overtake a message that the mover
//! holds and later returns.

use std::collections::BTreeSet;

use super::pool::QueuePools;
use crate::set::consumers::Consumer;
use leveret_base::{ConsumerId, fields};

/// The movers of one queue, including the detached ones that still have leases.
#[derive(Default)]
pub(crate) struct Movers {
    pub ids: BTreeSet<ConsumerId>,
    /// The number of messages that are leased to them.
    pub leased: u64,
}

fields!(Movers { ids, leased });

/// The consumers among which a queue selects the next one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recipients {
    /// All except the movers of a queue that has limits or message groups.
    Workers,
    /// Those movers.
    Movers,
}

impl Recipients {
    /// Returns the test for these consumers. It excludes those that a lease pool serves.
    pub fn filter<'a>(
        self,
        movers: Option<&'a Movers>,
        pools: &'a QueuePools,
    ) -> impl Fn(ConsumerId, &Consumer) -> bool + 'a {
        move |id, consumer| {
            let is_mover = movers.is_some_and(|movers| movers.ids.contains(&id));
            is_mover == (self == Self::Movers) && !pools.serve(consumer.pipe)
        }
    }
}
