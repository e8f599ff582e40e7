//! Buffers extra leased messages for a fast consumer, so that the next one is sent as soon as one is settled.
//!
//! Prefetch credit returns only when a settlement is committed, so a consumer with a prefetch of 1 would wait for a disk write after every
//! message. While no other consumer takes messages, the broker set therefore leases some beyond the prefetch ([`Command::ReadAhead`]), and
//! they wait here until the client has settled enough. Their number is what the client processes, at its recent rate, in the time of four
//! commits, clamped to between [`WORK_MIN`] and `WORK_MAX`. Settlements are sent together when half of that number has accumulated.
//!
//! Messages that the client has not reached after [`RECALL_AFTER`] are recalled ([`Command::Recall`]), as if they had never been leased.
//! All are recalled before the client requeues a message, so that it is delivered next. Deliveries that arrive until the recall is applied
//! are stale.
//!
//! Invariants: messages are sent in the order of their delivery numbers, and no client holds more than its prefetch. `leveret_queue`
//! decides whether other consumers are taking messages.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_base::limits::LEASES_AHEAD_MAX;
use leveret_base::{ChannelId, ClusterLevel, ConsumerId, SetId};
use leveret_queue::set::{Command, Credit, Delivery};

use crate::connection::consume::consumer::{HolderKind, LocalConsumer};
use crate::connection::{Connection, Work};
use crate::node::lease_pool::{CONSUMER_BACKLOG_MIN, RECALL_AFTER, WORK_MIN, buffered_work};

/// The number of settlements between two samples of the commit latency.
const LATENCY_SAMPLE_INTERVAL: u32 = 8;

/// The cap on one message's measured processing time, so that the average recovers quickly after a client pauses.
const MESSAGE_TIME_MAX: Duration = Duration::from_millis(50);

/// A buffered run, with its bodies if its set is remote.
type BufferedDelivery = (Delivery, Option<Bytes>);

/// One consumer's buffer of messages leased beyond its prefetch, and the measurements that size it.
#[derive(Debug)]
pub(crate) struct LeaseAhead {
    /// The number of leases beyond the prefetch that was last requested from the broker set.
    allowed: u32,
    /// Whether messages may have been leased ahead since the last recall.
    active: bool,
    /// The sequence number of the recall in progress.
    recall_seq: Option<u64>,
    buffered: VecDeque<BufferedDelivery>,
    /// The time since which the client has been processing its first unsettled message.
    processing_since: Option<Instant>,
    /// The moving average of the client's time per message.
    message_time: Duration,
    /// The moving average of the time to commit a settlement.
    commit_latency: Duration,
    /// The number of settlements until the commit latency is sampled again.
    next_sample_in: u32,
}

impl Default for LeaseAhead {
    fn default() -> Self {
        Self {
            allowed: 0,
            active: false,
            recall_seq: None,
            buffered: VecDeque::new(),
            processing_since: None,
            message_time: MESSAGE_TIME_MAX,
            commit_latency: Duration::ZERO,
            next_sample_in: 0,
        }
    }
}

impl LeaseAhead {
    /// Returns the deliveries that have not been sent to the client yet.
    pub(crate) fn buffered(&self) -> impl Iterator<Item = &BufferedDelivery> {
        self.buffered.iter()
    }

    /// Returns whether the buffer lasts although `unflushed` settlements have not been sent to the broker set yet.
    pub(super) fn has_enough_buffered(&self, unflushed: u64) -> bool {
        !self.buffered.is_empty() && unflushed * 2 < u64::from(self.allowed)
    }

    /// Returns whether nothing is buffered or being recalled.
    pub(super) fn is_unused(&self) -> bool {
        self.buffered.is_empty() && self.recall_seq.is_none()
    }

    /// Measures the time between the messages that a client gets with `basic.get`. Returns whether it is time to try a lease pool.
    pub(crate) fn record_get(&mut self) -> bool {
        self.record_settled(1, Instant::now());
        self.is_sample_due() && self.message_time < WORK_MIN
    }

    fn is_sample_due(&mut self) -> bool {
        self.next_sample_in = self
            .next_sample_in
            .checked_sub(1)
            .unwrap_or(LATENCY_SAMPLE_INTERVAL);
        self.next_sample_in == 0
    }

    /// Starts timing when an idle client receives a message.
    pub(super) fn start_processing(&mut self) {
        self.processing_since = Some(Instant::now());
    }

    /// Updates the average time per message after the client has settled `count` messages.
    fn record_settled(&mut self, count: u64, now: Instant) {
        if let Some(processing_since) = self.processing_since.replace(now) {
            let count = u32::try_from(count.max(1)).unwrap_or(u32::MAX);
            let one = (now.duration_since(processing_since) / count).min(MESSAGE_TIME_MAX);
            self.message_time = (self.message_time * 7 + one) / 8;
        }
    }

    /// Returns the new allowance, if it has at least doubled or halved. Smaller changes are not worth a command.
    fn allowance_update(&self, prefetch: u32) -> Option<u32> {
        let work = buffered_work(self.commit_latency);
        let target = work.as_nanos() / self.message_time.as_nanos().max(1);
        let target =
            u32::try_from(target).map_or(LEASES_AHEAD_MAX, |target| target.min(LEASES_AHEAD_MAX));
        // A few more messages make no difference to a client with a large prefetch.
        let wanted = if target < prefetch / 2 { 0 } else { target };
        let changes = match wanted > self.allowed {
            true => wanted / 2 >= self.allowed,
            false => wanted <= self.allowed / 2 && self.allowed > 0,
        };
        changes.then_some(wanted)
    }
}

impl LocalConsumer {
    /// Returns the consumer's prefetch if it may be leased messages ahead. Leases that outlive their connection are excluded, because
    /// unsent messages would stay leased.
    pub(super) fn prefetch_if_eligible(&self) -> Option<u32> {
        let config = self.config.filter(|config| !config.keep_leases)?;
        let eligible =
            self.kind == HolderKind::Open && !self.no_ack && !self.stream && !self.reads_retained;
        match config.credit {
            Credit::Prefetch(prefetch) if eligible && !self.set.is_local() => Some(prefetch),
            _ => None,
        }
    }
}

impl Connection {
    /// Queues a delivery for sending. It is buffered instead if it was leased ahead, or if earlier ones are buffered.
    pub(in crate::connection) fn enqueue_delivery(
        &mut self,
        set: SetId,
        delivery: Delivery,
        body: Option<Bytes>,
    ) {
        let consumer = delivery.consumer;
        let entry = self.consumers.all.get_mut(&consumer);
        let Some(entry) = entry.filter(|entry| entry.ahead.active) else {
            return self.work.push_back(Work::Deliver(set, delivery, body));
        };
        if entry.ahead.recall_seq.is_some() {
            return;
        }
        if !delivery.read_ahead && entry.ahead.buffered.is_empty() {
            return self.work.push_back(Work::Deliver(set, delivery, body));
        }
        entry.ahead.buffered.push_back((delivery, body));
        self.consumers
            .recall_at
            .get_or_insert_with(|| Instant::now() + RECALL_AFTER);
        self.work.push_back(Work::Next(consumer));
    }

    /// Moves as many buffered messages as the prefetch allows to the front of the work queue.
    pub(super) fn release_buffered(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let prefetch = entry.prefetch_if_eligible().map_or(0, u64::from);
        let room = prefetch.saturating_sub(entry.unsettled);
        if room == 0 {
            return;
        }
        let Some((mut delivery, body)) = entry.ahead.buffered.pop_front() else {
            return;
        };
        let count = u64::from(delivery.count).min(room);
        if let Some(rest) = delivery.from_no(delivery.first_no + count) {
            entry.ahead.buffered.push_front((rest, body.clone()));
            delivery.count -= rest.count;
        }
        let set = entry.set;
        self.work.push_front(Work::Next(consumer));
        self.work.push_front(Work::Deliver(set, delivery, body));
    }

    /// Handles `count` settlements of a consumer: schedules its buffered messages and adjusts its allowance.
    pub(super) fn update_lease_ahead(&mut self, consumer: ConsumerId, count: u64) {
        if self.consumers.credit.contains_key(&consumer) {
            return;
        }
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let Some(prefetch) = entry.prefetch_if_eligible() else {
            return;
        };
        entry.ahead.record_settled(count, Instant::now());
        if entry.ahead.is_sample_due()
            && let Some(handle) = self.node.cluster.set(entry.set)
        {
            entry.ahead.commit_latency =
                (entry.ahead.commit_latency + handle.outbox().latency().last) / 2;
            // A fast consumer that gets no messages ahead probably shares its queue with others.
            if entry.ahead.allowed > 0
                && entry.ahead.buffered.is_empty()
                && entry.current_pool(&self.node.pools).is_none()
            {
                self.node
                    .try_open_pool(entry.set, entry.queue, CONSUMER_BACKLOG_MIN);
            }
        }
        if !entry.ahead.buffered.is_empty() {
            self.work.push_back(Work::Next(consumer));
        }
        let allowance_update = entry.ahead.allowance_update(prefetch);
        let Some(count) = allowance_update.filter(|_| entry.ahead.recall_seq.is_none()) else {
            return;
        };
        let (set, is_first) = (entry.set, !entry.ahead.active);
        if is_first && self.level() < ClusterLevel::FIFTH {
            return;
        }
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            (entry.ahead.allowed, entry.ahead.active) = (count, true);
        }
        self.consumers.leases_ahead = true;
        if let Some(handle) = self.node.cluster.set(set).filter(|_| is_first) {
            // The broker set would ignore the command below feature level 5.
            self.node.send_feature_level(handle);
        }
        self.context
            .push(set, &Command::ReadAhead { consumer, count });
    }

    /// Recalls the messages that were leased to a consumer but not sent. No more are leased ahead until the client proves fast again.
    pub(in crate::connection) fn recall(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        if !entry.ahead.active || entry.ahead.recall_seq.is_some() {
            return;
        }
        let (set, mut first) = (entry.set, entry.next_no);
        if let Some((delivery, _)) = entry.ahead.buffered.front() {
            first = first.min(delivery.first_no);
        }
        entry.ahead.buffered.clear();
        self.work.retain(|work| match work {
            Work::Deliver(_, delivery, _) if delivery.consumer == consumer => {
                first = first.min(delivery.first_no);
                false
            }
            _ => true,
        });
        let recall_seq = self.context.push(set, &Command::Recall { consumer, first });
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            entry.next_no = first;
            (entry.ahead.allowed, entry.ahead.recall_seq) = (0, Some(recall_seq));
        }
    }

    /// Like [`Self::recall`], for all consumers of one channel or of the connection.
    pub(in crate::connection) fn recall_all(&mut self, channel: Option<ChannelId>) {
        if !self.consumers.leases_ahead {
            return;
        }
        let of_channel =
            |entry: &LocalConsumer| channel.is_none_or(|channel| entry.channel == channel);
        let consumers = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| of_channel(entry));
        let consumers: Vec<ConsumerId> = consumers.map(|(consumer, _)| *consumer).collect();
        consumers
            .into_iter()
            .for_each(|consumer| self.recall(consumer));
    }

    /// Records that the broker set has applied the recall.
    pub(in crate::connection) fn recalled(&mut self, consumer: ConsumerId) {
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            (entry.ahead.active, entry.ahead.recall_seq) = (false, None);
        }
    }

    /// Completes a consumer's recall if it is among the skipped commands up to `applied`, whose results were not reported.
    pub(super) fn complete_recall_if_applied(&mut self, consumer: ConsumerId, applied: u64) {
        let entry = self.consumers.all.get(&consumer);
        let recall_seq = entry.and_then(|entry| entry.ahead.recall_seq);
        if recall_seq.is_some_and(|recall_seq| recall_seq <= applied) {
            self.recalled(consumer);
        }
    }

    /// Recalls the buffered messages that clients have not reached in time.
    pub(in crate::connection) fn recall_overdue(&mut self) {
        let now = Instant::now();
        let (mut overdue, mut next) = (Vec::new(), None);
        for (consumer, entry) in &self.consumers.all {
            if entry.ahead.buffered.is_empty() {
                continue;
            }
            let until = entry
                .ahead
                .processing_since
                .map_or(now, |processing_since| processing_since + RECALL_AFTER);
            match until <= now {
                true => overdue.push(*consumer),
                false => next = Some(next.map_or(until, |next: Instant| next.min(until))),
            }
        }
        self.consumers.recall_at = next;
        overdue
            .into_iter()
            .for_each(|consumer| self.recall(consumer));
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::node::lease_pool::WORK_MAX;

    /// Returns the allowances sent to the broker set while the client processes `steps` messages at a constant rate.
    fn sent(ahead: &mut LeaseAhead, prefetch: u32, message_time: Duration, steps: u32) -> Vec<u32> {
        let mut now = ahead.processing_since.unwrap_or_else(Instant::now);
        ahead.processing_since = Some(now);
        let mut sent = Vec::new();
        for _ in 0..steps {
            now += message_time;
            ahead.record_settled(1, now);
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
    fn client_with_a_large_prefetch_is_leased_nothing_ahead() {
        let mut ahead = LeaseAhead {
            commit_latency: WORK_MAX,
            ..LeaseAhead::default()
        };
        assert!(sent(&mut ahead, 1000, Duration::from_micros(5), 1000).is_empty());
    }
}
