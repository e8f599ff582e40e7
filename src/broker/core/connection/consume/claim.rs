//! Takes messages from a [lease pool](crate::node::lease_pool) for a connection's consumers and gets.
//!
//! A consumer claims a message as soon as it has settled one, so a message never waits behind a busy consumer. A consumer that finds the
//! pool empty sends its settlements at once, and is served by the broker set or by the pool's next messages.
//!
//! Invariant: a consumer claims only after it has received all leases that the broker set gave it before it pooled that message. Its
//! messages are therefore in order, and it never holds more than its prefetch.

use std::sync::Arc;

use leveret_base::{ChannelId, ConsumerId, QueueId, SetId};
use leveret_queue::set::Delivery;

use crate::connection::consume::consumer::LocalConsumer;
use crate::connection::{Connection, Work};
use crate::node::lease_pool::{ClaimOutcome, LeasePool, LeasePools};

/// A consumer's or get holder's use of its queue's pool.
#[derive(Debug, Default)]
pub(crate) struct PoolAccess {
    pool: Option<Arc<LeasePool>>,
    /// The value of [`LeasePools::opened`] at the last lookup.
    opened: u64,
    /// Whether it waits for the pool's next messages.
    is_waiting: bool,
    /// Whether its last settlements must be sent at once if it cannot claim a message.
    pub needs_flush: bool,
}

/// A client that waits for a pool's next messages.
#[derive(Debug)]
pub(crate) enum PoolWaiter {
    Consumer(ConsumerId),
    Get { channel: ChannelId, queue: String },
}

/// The result of a `basic.get` from a pool.
pub(crate) enum PooledGet {
    /// The message, and the number of those that are ready after it.
    Message(Delivery, u64),
    /// The get is repeated when the pool has been refilled.
    Waiting,
    /// The broker set must be asked.
    NoPool,
}

impl LocalConsumer {
    /// Returns its queue's pool, unless it has seen that this is closed.
    pub(super) fn current_pool(&mut self, pools: &LeasePools) -> Option<&Arc<LeasePool>> {
        let opened = pools.opened();
        if std::mem::replace(&mut self.pool.opened, opened) != opened {
            self.pool.pool = pools.find(self.set, self.queue);
        }
        self.pool.pool.as_ref()
    }
}

impl Connection {
    /// Fills a consumer's prefetch from its queue's pool. The messages go to the front of the work queue.
    pub(super) fn claim_for_consumer(&mut self, consumer: ConsumerId) {
        let Some(pool) = self
            .consumers
            .all
            .get(&consumer)
            .and_then(|entry| entry.pool.pool.clone())
        else {
            return;
        };
        let end = pool.end();
        self.take_events();
        if self.work.iter().any(
            |work| matches!(work, Work::Deliver(_, delivery, _) if delivery.consumer == consumer),
        ) {
            return self.work.push_back(Work::Next(consumer));
        }
        let may_claim =
            !self.consumers.has_channel_limit && !self.consumers.credit.contains_key(&consumer);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let prefetch = entry
            .prefetch_if_eligible()
            .filter(|_| may_claim && !entry.cancelling && entry.ahead.is_unused());
        let (set, room) = (
            entry.set,
            prefetch
                .map_or(0, u64::from)
                .saturating_sub(entry.unsettled),
        );
        let (mut claimed, mut needs_flush) = (0, false);
        while (claimed as u64) < room {
            match pool.claim(consumer, end) {
                ClaimOutcome::Message(delivery, body, flush) => {
                    self.work
                        .insert(claimed, Work::Deliver(set, delivery, body));
                    (claimed, needs_flush) = (claimed + 1, needs_flush || flush);
                    continue;
                }
                ClaimOutcome::Empty(_) if entry.pool.is_waiting => {}
                ClaimOutcome::Empty(_) => {
                    entry.pool.is_waiting = true;
                    self.consumers
                        .pool_waiters
                        .push((entry.queue, PoolWaiter::Consumer(consumer)));
                    pool.notify(&self.context.mailbox);
                }
                ClaimOutcome::Closed => entry.pool.pool = None,
            }
            break;
        }
        if claimed > 0 {
            self.node.stats.claimed.inc_by(claimed as u64);
        }
        let is_served = claimed > 0 && claimed as u64 == room;
        if (std::mem::take(&mut entry.pool.needs_flush) && !is_served) || needs_flush {
            self.context.mark_for_flush(set);
        }
    }

    /// Takes one message from the pool for a get holder.
    pub(super) fn claim_for_get(&mut self, holder: ConsumerId, queue: &str) -> PooledGet {
        // The broker set knows a holder only after its first get.
        let entry = self
            .consumers
            .all
            .get_mut(&holder)
            .filter(|entry| entry.has_fetched);
        let Some(entry) = entry.filter(|entry| self.node.cluster.leases_valid(entry.set)) else {
            return PooledGet::NoPool;
        };
        let (set, id) = (entry.set, entry.queue);
        let Some((pool, handle)) = entry
            .current_pool(&self.node.pools)
            .cloned()
            .zip(self.node.cluster.set(set))
        else {
            return PooledGet::NoPool;
        };
        let ready_from = |no: u64| {
            handle
                .with(|replica| replica.machine().ready_from_pooled(id, no))
                .unwrap_or(0)
        };
        match pool.claim(holder, u64::MAX) {
            ClaimOutcome::Message(delivery, _, needs_flush) => {
                self.node.stats.claimed.inc();
                let ready = ready_from(delivery.first_no + 1);
                if needs_flush {
                    self.context.mark_for_flush(set);
                }
                PooledGet::Message(delivery, ready)
            }
            ClaimOutcome::Empty(next) if ready_from(next) > 0 => {
                let (channel, queue) = (entry.channel, queue.to_owned());
                self.consumers
                    .pool_waiters
                    .push((id, PoolWaiter::Get { channel, queue }));
                pool.notify(&self.context.mailbox);
                self.context.mark_for_flush(set);
                PooledGet::Waiting
            }
            ClaimOutcome::Empty(_) | ClaimOutcome::Closed => {
                pool.close();
                entry.pool.pool = None;
                PooledGet::NoPool
            }
        }
    }

    /// Lets the clients that wait for a queue's pool try again.
    pub(in crate::connection) fn on_pool_available(&mut self, queue: QueueId) {
        for (_, waiter) in self
            .consumers
            .pool_waiters
            .extract_if(.., |(id, _)| *id == queue)
        {
            match waiter {
                PoolWaiter::Consumer(consumer) => {
                    if let Some(entry) = self.consumers.all.get_mut(&consumer) {
                        entry.pool.is_waiting = false;
                    }
                    self.work.push_back(Work::Next(consumer));
                }
                PoolWaiter::Get { channel, queue } => {
                    self.work.push_back(Work::Get { channel, queue })
                }
            }
        }
    }

    /// Closes a queue's pool before messages are requeued, so that those are delivered next.
    pub(in crate::connection) fn close_pool(&self, set: SetId, queue: QueueId) {
        if let Some(pool) = self.node.pools.find(set, queue) {
            pool.close();
        }
    }
}
