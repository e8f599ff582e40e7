//! Buffers extra leased messages for a fast consumer, so that the next one is sent as soon as one is settled.
//!
//! Prefetch credit returns only when a settlement is committed, so a consumer with a prefetch of 1 would wait for a disk write after every
//! message. While no other consumer takes messages, the broker set therefore leases some beyond the prefetch ([`Command::ReadAhead`]), and
//! they wait here until the client has settled enough. Their number is what the client processes, at its recent rate, in the time of four
//! commits, clamped to between `WORK_MIN` and `WORK_MAX`. Settlements are sent together when half of that number has accumulated.
//!
//! Messages that the client has not reached after [`RECALL_AFTER`] are recalled ([`Command::Recall`]), as if they had never been leased.
//! All are recalled before the client requeues a message, so that it is delivered next. Deliveries that arrive until the recall is applied
//! are stale.
//!
//! Invariants: messages are sent in the order of their delivery numbers, and no client holds more than its prefetch. `leveret_queue`
//! decides whether other consumers are taking messages.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use leveret_base::ClusterLevel;
use leveret_base::limits::LEASES_AHEAD_MAX;
use leveret_queue::set::{Command, Delivery};

use crate::consume::consumer::HeldDelivery;
use crate::consume::leases::HeldLeases;
use crate::consume::pace::ClientPace;
use crate::node::lease_pool::{RECALL_AFTER, buffered_work};
use crate::work::ClientIo;

/// One consumer's buffer of messages leased beyond its prefetch, and the measurements that size it.
#[derive(Debug, Default)]
pub(super) struct LeaseAhead {
    /// The number of leases beyond the prefetch that was last requested from the broker set.
    allowed: u32,
    /// Whether messages may have been leased ahead since the last recall.
    is_active: bool,
    /// The sequence number of the recall in progress.
    recall_seq: Option<u64>,
    buffered: VecDeque<HeldDelivery>,
    pace: ClientPace,
    /// The moving average of the time to commit a settlement.
    commit_latency: Duration,
}

impl LeaseAhead {
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    pub fn recall_seq(&self) -> Option<u64> {
        self.recall_seq
    }

    /// Drops the buffered deliveries, because they will be reported again.
    pub fn clear(&mut self) {
        self.buffered.clear();
    }

    pub fn has_buffered(&self) -> bool {
        !self.buffered.is_empty()
    }

    pub fn buffered(&self) -> impl Iterator<Item = &Delivery> {
        self.buffered.iter().map(|(run, _)| run)
    }

    /// Returns the highest delivery number in the buffer, or 0.
    pub fn last_no(&self) -> u64 {
        self.buffered.back().map_or(0, |(run, _)| run.last_no())
    }

    /// Returns whether the buffer lasts although `unflushed` settlements have not been sent to the broker set yet.
    pub fn has_enough_buffered(&self, unflushed: u64) -> bool {
        self.has_buffered() && unflushed * 2 < u64::from(self.allowed)
    }

    /// Returns whether nothing is buffered or being recalled.
    pub fn is_unused(&self) -> bool {
        !self.has_buffered() && self.recall_seq.is_none()
    }

    /// Starts timing when an idle client receives a message.
    pub fn start_processing(&mut self) {
        self.pace.start(Instant::now());
    }

    /// Returns the time at which the buffered messages must be recalled.
    pub fn recall_at(&self, now: Instant) -> Option<Instant> {
        let since = self.pace.busy_since();
        self.has_buffered()
            .then(|| since.map_or(now, |since| since + RECALL_AFTER))
    }

    /// Takes a delivery that was leased ahead, that must wait behind such a one, or that is stale. Returns any other.
    pub fn intercept(&mut self, delivery: HeldDelivery) -> Option<HeldDelivery> {
        if !self.is_active || (self.is_unused() && !delivery.0.read_ahead) {
            return Some(delivery);
        }
        if self.recall_seq.is_none() {
            self.buffered.push_back(delivery);
        }
        None
    }

    /// Takes up to `room` messages from the first buffered run.
    pub fn release(&mut self, room: u64) -> Option<HeldDelivery> {
        if room == 0 {
            return None;
        }
        let (delivery, body) = self.buffered.pop_front()?;
        let Some(rest) = delivery.from_no(delivery.first_no + room) else {
            return Some((delivery, body));
        };
        self.buffered.push_front((rest, body.clone()));
        let count = delivery.count - rest.count;
        Some((Delivery { count, ..delivery }, body))
    }

    /// Handles `count` settlements, and adjusts the allowance. Returns whether a fast consumer gets no messages ahead, so that it probably
    /// shares its queue with others.
    pub fn on_settled(
        &mut self,
        io: &mut ClientIo,
        leases: &HeldLeases,
        count: u64,
        prefetch: u32,
    ) -> bool {
        let Some(handle) = io.node.cluster.set(leases.set()) else {
            return false;
        };
        let is_sample_due = self.pace.record(count, Instant::now());
        if is_sample_due {
            self.commit_latency = (self.commit_latency + handle.outbox().latency().last) / 2;
        }
        let is_starved = is_sample_due && self.allowed > 0 && !self.has_buffered();
        if let Some(count) = self.allowance_update(prefetch)
            && self.recall_seq.is_none()
            && (self.is_active || io.node.level() >= ClusterLevel::FIFTH)
        {
            if !std::mem::replace(&mut self.is_active, true) {
                // The broker set would ignore the command below feature level 5.
                io.node.send_feature_level(handle);
            }
            self.allowed = count;
            let consumer = leases.id();
            io.context
                .push(leases.set(), &Command::ReadAhead { consumer, count });
        }
        is_starved
    }

    /// Returns the new allowance, if it has at least doubled or halved. Smaller changes are not worth a command.
    fn allowance_update(&self, prefetch: u32) -> Option<u32> {
        let work = buffered_work(self.commit_latency);
        let target = work.as_nanos() / self.pace.message_time().as_nanos().max(1);
        let target =
            u32::try_from(target).map_or(LEASES_AHEAD_MAX, |target| target.min(LEASES_AHEAD_MAX));
        // A few more messages make no difference to a client with a large prefetch.
        let wanted = if target < prefetch / 2 { 0 } else { target };
        let changes = if wanted > self.allowed {
            wanted / 2 >= self.allowed
        } else {
            wanted <= self.allowed / 2 && self.allowed > 0
        };
        changes.then_some(wanted)
    }

    /// Recalls the messages that were leased but not sent. No more are leased ahead until the client proves fast again.
    pub fn recall(&mut self, io: &mut ClientIo, leases: &mut HeldLeases) {
        if !self.is_active || self.recall_seq.is_some() {
            return;
        }
        let consumer = leases.id();
        let buffered = self.buffered.drain(..).next().map(|(run, _)| run.first_no);
        let queued = io.work.remove_deliveries(|one| one == consumer);
        let first = buffered
            .into_iter()
            .chain(queued)
            .fold(leases.next_no(), u64::min);
        leases.set_next_no(first);
        self.allowed = 0;
        self.recall_seq = Some(
            io.context
                .push(leases.set(), &Command::Recall { consumer, first }),
        );
    }

    /// Completes the recall if its command is among those up to `applied`.
    pub fn end_recall(&mut self, applied: u64) {
        if self.recall_seq.take_if(|seq| *seq <= applied).is_some() {
            self.is_active = false;
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::node::lease_pool::WORK_MAX;
    use crate::work::test::delivery;

    /// Returns the allowances sent to the broker set while the client processes `steps` messages at a constant rate.
    fn sent(ahead: &mut LeaseAhead, prefetch: u32, message_time: Duration, steps: u32) -> Vec<u32> {
        let mut now = ahead.pace.busy_since().unwrap_or_else(Instant::now);
        ahead.pace.start(now);
        let mut sent = Vec::new();
        for _ in 0..steps {
            now += message_time;
            ahead.pace.record(1, now);
            if let Some(count) = ahead.allowance_update(prefetch) {
                ahead.allowed = count;
                sent.push(count);
            }
        }
        sent
    }

    #[test]
    fn fast_client_is_leased_a_few_milliseconds_of_work_ahead() {
        let mut ahead = LeaseAhead {
            commit_latency: Duration::from_micros(1250),
            ..LeaseAhead::default()
        };
        let fast_updates = sent(&mut ahead, 1, Duration::from_micros(100), 100);
        assert!(fast_updates.is_sorted(), "{fast_updates:?}");
        assert!((25..=50).contains(&ahead.allowed), "{fast_updates:?}");
        assert!(fast_updates.len() < 8, "{fast_updates:?}");
        // The client becomes slow, so the allowance halves until it is zero.
        let slow_updates = sent(&mut ahead, 1, Duration::from_millis(20), 20);
        assert_eq!(slow_updates.last(), Some(&0));
        assert!(slow_updates.len() < 8, "{slow_updates:?}");
        assert!(sent(&mut ahead, 1, Duration::from_millis(20), 100).is_empty());
    }

    #[test]
    fn buffered_messages_leave_in_order_and_only_as_far_as_there_is_room() {
        let mut ahead = LeaseAhead {
            is_active: true,
            ..LeaseAhead::default()
        };
        let leased_ahead = Delivery {
            read_ahead: true,
            ..delivery(1, 2, 3)
        };
        assert!(ahead.intercept((delivery(1, 1, 1), None)).is_some());
        assert!(ahead.intercept((leased_ahead, None)).is_none());
        assert!(ahead.intercept((delivery(1, 5, 1), None)).is_none());
        let released = [0, 2, 9, 9].map(|room| {
            ahead
                .release(room)
                .map(|(run, _)| (run.first_no, run.count))
        });
        assert_eq!(released, [None, Some((2, 2)), Some((4, 1)), Some((5, 1))]);
    }

    #[test]
    fn client_with_a_large_prefetch_is_leased_nothing_ahead() {
        let mut ahead = LeaseAhead {
            commit_latency: WORK_MAX,
            ..LeaseAhead::default()
        };
        assert!(sent(&mut ahead, 1000, Duration::from_micros(5), 1000).is_empty());
    }
}
