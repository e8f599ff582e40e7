//! The flow control of a consumer with a prefetch: when its settlements are sent, and how it is served without waiting for them.
//!
//! A consumer claims a message from its queue's [lease pool](crate::node::lease_pool) as soon as it has settled one, so a message never
//! waits behind a busy consumer. A consumer that finds the pool empty sends its settlements at once, and is served by the broker set or by
//! the pool's next messages.
//!
//! Invariant: a consumer claims only after it has received all leases that the broker set gave it before it pooled that message. Its
//! messages are therefore in order, and it never holds more than its prefetch.

use leveret_queue::set::Delivery;
use tokio::time::Instant;

use super::unsent::UnsentDeliveries;
use crate::consume::leases::HeldLeases;
use crate::consume::pace::ClientPace;
use crate::consume::pool_access::PoolAccess;
use crate::node::lease_pool::ClaimOutcome;
use crate::work::{ClientIo, Work};

/// With a larger prefetch, the messages that a consumer holds last for a commit.
const POOLED_PREFETCH_MAX: u32 = 256;

/// The state of one consumer's prefetch in one partition.
#[derive(Debug)]
pub(super) struct PrefetchFlow {
    limit: u32,
    /// Whether the consumer may be served from a pool.
    is_eligible: bool,
    /// Settlements that may not have been sent to the broker set yet.
    unflushed: u64,
    pace: ClientPace,
    pool: PoolAccess,
    /// Whether it waits for the pool's next messages.
    waits_for_pool: bool,
    /// Whether its last settlements must be sent at once if it cannot claim a message.
    owes_flush: bool,
}

impl PrefetchFlow {
    pub fn new(limit: u32, is_eligible: bool) -> Self {
        Self {
            limit,
            is_eligible,
            unflushed: 0,
            pace: ClientPace::default(),
            pool: PoolAccess::default(),
            waits_for_pool: false,
            owes_flush: false,
        }
    }

    /// Returns the number of messages that the connection itself may add to the `unsettled` ones.
    pub fn room(&self, unsettled: u64) -> u64 {
        let limit = if self.is_eligible { self.limit } else { 0 };
        u64::from(limit).saturating_sub(unsettled)
    }

    /// Counts `settled` more settlements, and returns whether they must be sent at once. That is so if the set counts half of the prefetch
    /// as used.
    fn needs_flush(&mut self, settled: u64, unsettled: u64) -> bool {
        self.unflushed += settled;
        let needs_flush = (unsettled + self.unflushed) * 2 >= self.limit.into();
        if needs_flush {
            self.unflushed = 0;
        }
        needs_flush
    }

    /// Handles `settled` acknowledgements or rejections, and returns whether they must be sent at once.
    #[inline]
    pub fn is_urgent(
        &mut self,
        io: &mut ClientIo,
        leases: &HeldLeases,
        (settled, unsettled): (u64, u64),
        is_urgent: bool,
    ) -> bool {
        if self.unflushed > 0 && !io.context.has_deferred(leases.set()) {
            // Another client's commands have taken the earlier settlements along.
            self.unflushed = 0;
        }
        let is_urgent = is_urgent || self.needs_flush(settled, unsettled);
        if !self.is_eligible || self.pool.refresh(&io.node.pools, leases).is_none() {
            return is_urgent;
        }
        // Nothing waits for these settlements if the client's next message comes from the pool.
        self.owes_flush |= is_urgent;
        io.work.push(Work::Next(leases.id()));
        false
    }

    /// Starts timing when an idle client receives a message.
    pub fn start_processing(&mut self) {
        self.pace.start(Instant::now());
    }

    /// Measures the client's speed after `count` settlements, and opens a pool if commits hold it back.
    #[inline]
    pub fn on_settled(&mut self, io: &ClientIo, leases: &HeldLeases, count: u64) {
        if self.is_eligible
            && self.limit <= POOLED_PREFETCH_MAX
            && self.pace.record(count, Instant::now())
            && self.pool.known().is_none()
        {
            io.node.try_open_pool(
                (leases.set(), leases.queue()),
                Some(self.limit),
                self.pace.message_time(),
            );
        }
    }

    /// Returns the messages that it is likely to claim next.
    pub fn upcoming(&self) -> impl Iterator<Item = Delivery> {
        self.pool.known().into_iter().flat_map(|pool| pool.runs())
    }

    /// Returns the end of the pool's messages. The connection must take its events before it claims up to there.
    pub fn pool_end(&self) -> Option<u64> {
        Some(self.pool.known()?.end())
    }

    /// Moves up to `room` messages before `end` from the pool to `unsent`. Returns whether the consumer has begun to wait for the pool.
    pub fn claim(
        &mut self,
        io: &mut ClientIo,
        leases: &HeldLeases,
        unsent: &mut UnsentDeliveries,
        (room, end): (u64, u64),
    ) -> bool {
        let (mut claimed, mut needs_flush, was_waiting) = (0, false, self.waits_for_pool);
        while claimed < room
            && let Some(pool) = self.pool.known()
        {
            match pool.claim(leases.id(), room - claimed, end) {
                ClaimOutcome::Message(delivery, body, flush) => {
                    unsent.push(delivery, body);
                    claimed += u64::from(delivery.count);
                    needs_flush |= flush;
                }
                ClaimOutcome::Empty(_) => {
                    if !std::mem::replace(&mut self.waits_for_pool, true) {
                        pool.notify(&io.context.mailbox);
                    }
                    break;
                }
                ClaimOutcome::Closed => self.pool.mark_closed(),
            }
        }
        if claimed > 0 {
            io.node.stats.claimed.inc_by(claimed);
        }
        let is_served = claimed > 0 && claimed == room;
        if (std::mem::take(&mut self.owes_flush) && !is_served) || needs_flush {
            io.context.mark_for_flush(leases.set());
        }
        self.waits_for_pool && !was_waiting
    }

    pub fn on_pool_available(&mut self) {
        self.waits_for_pool = false;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn settlements_are_flushed_before_the_prefetch_is_used_up() {
        let mut flow = PrefetchFlow::new(10, true);
        // A fast client settles ten messages one by one. Each half of the prefetch triggers one flush.
        let flushes: Vec<u32> = (1..=10).filter(|_| flow.needs_flush(1, 0)).collect();
        assert_eq!(flushes, [5, 10]);
        assert!(flow.needs_flush(1, 9));
    }
}
