//! The holder of the leases that one channel's gets have taken from one partition.

use tokio::time::Instant;

use leveret_client::Settlement;
use leveret_queue::set::Delivery;

use crate::consume::leases::HeldLeases;
use crate::consume::pace::ClientPace;
use crate::consume::pool_access::PoolAccess;
use crate::node::lease_pool::ClaimOutcome;
use crate::rules::answers::requeues;
use crate::work::ClientIo;

/// The result of a `basic.get` from a lease pool.
pub(super) enum PooledGet {
    /// The message, and the number of those that are ready after it.
    Message(Delivery, u64),
    /// The connection is notified when the pool has been refilled.
    Waiting,
    /// The broker set must be asked.
    NoPool,
}

/// A channel's gets on one partition.
#[derive(Debug)]
pub(super) struct GetHolder {
    pub leases: HeldLeases,
    pace: ClientPace,
    pool: PoolAccess,
    /// Whether the broker set has answered one of its gets with a message. It knows the holder only from then on.
    has_fetched: bool,
}

impl GetHolder {
    pub fn new(leases: HeldLeases) -> Self {
        Self {
            leases,
            pace: ClientPace::default(),
            pool: PoolAccess::default(),
            has_fetched: false,
        }
    }

    pub fn has_fetched(&self) -> bool {
        self.has_fetched
    }

    /// Records a leased message, and opens a lease pool if the client polls a queue with one partition quickly.
    pub fn record_fetched(&mut self, io: &ClientIo, no: u64) {
        let (set, queue) = (self.leases.set(), self.leases.queue());
        self.leases.set_next_no(no + 1);
        let is_only_partition = io.node.topology().read(|topology| {
            topology
                .queue_by_id(queue)
                .is_some_and(|record| record.sets().eq([set]))
        });
        if !is_only_partition {
            return;
        }
        self.has_fetched = true;
        if self.pace.record(1, Instant::now())
            && self.pool.refresh(&io.node.pools, &self.leases).is_none()
        {
            io.node
                .try_open_pool((set, queue), None, self.pace.message_time());
        }
    }

    /// Takes one message from the queue's lease pool.
    pub fn claim(&mut self, io: &mut ClientIo) -> PooledGet {
        let (set, queue) = (self.leases.set(), self.leases.queue());
        if !self.has_fetched || !io.node.cluster.check_ins().leases_valid(set) {
            return PooledGet::NoPool;
        }
        let pool = self.pool.refresh(&io.node.pools, &self.leases);
        // Only a replica knows the number of ready messages, which the answer must state.
        let Some((pool, handle)) = pool
            .zip(io.node.cluster.set(set))
            .filter(|(_, handle)| handle.with(|_| ()).is_some())
        else {
            return PooledGet::NoPool;
        };
        let ready_from = |no: u64| {
            let ready = handle.with(|replica| {
                replica
                    .machine()
                    .view()
                    .ready_from_pooled(queue, io.node.cluster.pipe(), no)
            });
            ready.unwrap_or(0)
        };
        match pool.claim(self.leases.id(), 1, u64::MAX) {
            ClaimOutcome::Message(delivery, _, needs_flush) => {
                io.node.stats.claimed.inc();
                let ready = ready_from(delivery.first_no + 1);
                if needs_flush {
                    io.context.mark_for_flush(set);
                }
                PooledGet::Message(delivery, ready)
            }
            ClaimOutcome::Empty(next)
                if handle.with(|replica| {
                    replica
                        .machine()
                        .view()
                        .can_refill_pool(queue, io.node.cluster.pipe(), next)
                }) == Some(true) =>
            {
                pool.notify(&io.context.mailbox);
                io.context.mark_for_flush(set);
                PooledGet::Waiting
            }
            ClaimOutcome::Empty(_) | ClaimOutcome::Closed => {
                pool.close();
                self.pool.mark_closed();
                PooledGet::NoPool
            }
        }
    }

    pub fn settle(&mut self, io: &mut ClientIo, settlement: &Settlement, is_applied: bool) {
        let (set, command) = (self.leases.set(), self.leases.settle(io, settlement));
        if is_applied {
            return;
        }
        if requeues(settlement.outcome) {
            self.leases.close_pool(&io.node);
        } else if self.pool.refresh(&io.node.pools, &self.leases).is_some() {
            // Nothing waits for this settlement, because the client's next message comes from the pool.
            io.context.push_deferred(set, &command);
            return;
        }
        io.context.push(set, &command);
    }
}
