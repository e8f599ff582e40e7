//! A consumer's or a get holder's reference to the [lease pool](crate::node::lease_pool) of its queue.

use std::sync::Arc;

use crate::consume::leases::HeldLeases;
use crate::node::lease_pool::{LeasePool, LeasePools};

/// Caches the lookup of a pool until the node opens another.
#[derive(Debug, Default)]
pub(super) struct PoolAccess {
    pool: Option<Arc<LeasePool>>,
    /// The value of [`LeasePools::opened`] at the last lookup.
    opened: u64,
}

impl PoolAccess {
    /// Returns the queue's pool, unless the caller has seen that this is closed.
    pub fn refresh(&mut self, pools: &LeasePools, leases: &HeldLeases) -> Option<&Arc<LeasePool>> {
        let opened = pools.opened();
        if std::mem::replace(&mut self.opened, opened) != opened {
            self.pool = pools.find(leases.set(), leases.queue());
        }
        self.known()
    }

    /// Returns the result of the last lookup.
    pub fn known(&self) -> Option<&Arc<LeasePool>> {
        self.pool.as_ref()
    }

    pub fn mark_closed(&mut self) {
        self.pool = None;
    }
}
