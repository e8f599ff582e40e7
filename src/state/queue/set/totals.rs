//! Statistics for metrics. The sums over all queues are maintained incrementally, so reading them is O(1).

use super::machine::SetMachine;
use super::mqtt::MqttShard;
use super::queue::Queue;
use leveret_base::QueueId;

/// Gauges summed over the queues of a broker set, and cumulative counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetTotals {
    /// Queues.
    pub queues: u64,
    /// Attached consumers.
    pub consumers: u64,
    /// Ready messages.
    pub ready: u64,
    /// Body bytes of ready messages.
    pub ready_bytes: u64,
    /// Leased messages.
    pub unsettled: u64,
    /// Body bytes of leased messages.
    pub unsettled_bytes: u64,
    /// Total messages enqueued.
    pub enqueued: u64,
    /// Total publishes refused by a length limit.
    pub refused: u64,
    /// Total messages delivered with manual acknowledgement.
    pub delivered_manual: u64,
    /// Total messages delivered with automatic acknowledgement.
    pub delivered_auto: u64,
    /// Total messages fetched by basic.get with manual acknowledgement.
    pub got_manual: u64,
    /// Total messages fetched by basic.get with automatic acknowledgement.
    pub got_auto: u64,
    /// Total basic.get calls on an empty queue.
    pub got_nothing: u64,
    /// Total messages redelivered.
    pub redelivered: u64,
    /// Total messages acknowledged.
    pub acked: u64,
    /// Total messages dead-lettered or dropped by basic.reject or basic.nack.
    pub died_rejected: u64,
    /// Total messages dead-lettered or dropped by TTL.
    pub died_expired: u64,
    /// Total messages dead-lettered or dropped by a length limit.
    pub died_max_len: u64,
    /// Total messages dead-lettered or dropped by the delivery limit.
    pub died_delivery_limit: u64,
    /// Total settlements that named no active lease.
    pub late_settles: u64,
    /// Total leases that timed out.
    pub leases_expired: u64,
}

impl SetTotals {
    pub(super) const WORDS: usize = 21;

    /// The values in a fixed order, for the snapshot.
    pub(super) fn words(&mut self) -> [&mut u64; Self::WORDS] {
        [
            &mut self.queues,
            &mut self.consumers,
            &mut self.ready,
            &mut self.ready_bytes,
            &mut self.unsettled,
            &mut self.unsettled_bytes,
            &mut self.enqueued,
            &mut self.refused,
            &mut self.delivered_manual,
            &mut self.delivered_auto,
            &mut self.got_manual,
            &mut self.got_auto,
            &mut self.got_nothing,
            &mut self.redelivered,
            &mut self.acked,
            &mut self.died_rejected,
            &mut self.died_expired,
            &mut self.died_max_len,
            &mut self.died_delivery_limit,
            &mut self.late_settles,
            &mut self.leases_expired,
        ]
    }
}

/// The statistics of one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// Ready messages.
    pub ready: u64,
    /// Body bytes of ready messages.
    pub ready_bytes: u64,
    /// Leased messages.
    pub unsettled: u64,
    /// Body bytes of leased messages.
    pub unsettled_bytes: u64,
    /// Messages that become visible later.
    pub delayed: u64,
    /// Dead letters waiting to be published.
    pub dead_letters: u64,
    /// Attached consumers.
    pub consumers: u32,
    /// The consumer that alone gets messages (`x-single-active-consumer`).
    pub active: Option<leveret_base::ConsumerId>,
    /// Retained messages, including those that are ready or leased.
    pub retained: u64,
    /// Ready messages that a rewind restored.
    pub replayed: u64,
    /// The limit that holds ready messages back.
    pub reached_limit: Option<super::ReachedLimit>,
    /// If a limit on leases holds them back: the time since which the same deliveries have filled it. It is later on a replica that has
    /// loaded a snapshot meanwhile.
    pub limit_filled_at: Option<leveret_base::Millis>,
}

/// Message counters of one queue since this replica loaded it, for listings. They are not in snapshots, so they differ between replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueCounters {
    /// Messages enqueued.
    pub published: u64,
    /// Delivered to consumers that acknowledge.
    pub delivered: u64,
    /// Delivered to consumers that do not acknowledge.
    pub delivered_auto: u64,
    /// Fetched to be acknowledged.
    pub got: u64,
    /// Fetched without acknowledgement.
    pub got_auto: u64,
    /// Redelivered by any method.
    pub redelivered: u64,
    /// Acknowledged.
    pub acked: u64,
    /// Duplicate publishes that were not stored.
    pub duplicates: u64,
    /// Leases that timed out.
    pub leases_expired: u64,
}

impl super::queue::QueueContext {
    /// Returns the sums over all queues.
    pub(super) fn gauges(&mut self) -> [&mut u64; 8] {
        let [
            queues,
            consumers,
            ready,
            ready_bytes,
            unsettled,
            unsettled_bytes,
            ..,
        ] = self.totals.words();
        [
            queues,
            consumers,
            ready,
            ready_bytes,
            unsettled,
            unsettled_bytes,
            &mut self.retained,
            &mut self.retained_bytes,
        ]
    }
}

impl Queue {
    /// Returns this queue's share of the gauges of its broker set.
    pub(super) fn gauges(&self) -> [u64; 8] {
        let (stats, levels) = (self.stats(), self.backlog().levels().iter());
        let retained = levels.filter_map(|level| Some(level.history.as_ref()?.retained.size()));
        let (count, bytes) = retained.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1));
        [
            1,
            stats.consumers.into(),
            stats.ready,
            stats.ready_bytes,
            stats.unsettled,
            stats.unsettled_bytes,
            count,
            bytes,
        ]
    }

    fn stored_bytes(&self) -> u64 {
        let overhead = self.overhead_bytes();
        let size = |(count, bytes): (u64, u64)| bytes + count * overhead;
        let (stats, delayed, dead) = (self.stats(), self.delayed(), self.dead_letters());
        let leased = if self.is_stream() {
            0
        } else {
            size((stats.unsettled, stats.unsettled_bytes))
        };
        // The retained messages include the ready and leased ones.
        let histories = self
            .backlog()
            .levels()
            .iter()
            .filter_map(|level| level.history.as_ref());
        let retained: u64 = histories.map(|history| size(history.retained.size())).sum();
        let visible = retained.max(size((stats.ready, stats.ready_bytes)) + leased);
        let topics = self
            .mqtt()
            .map(MqttShard::retained_size)
            .unwrap_or_default();
        visible
            + size(topics.into())
            + size((
                delayed.count() + dead.count(),
                delayed.bytes() + dead.bytes(),
            ))
    }
}

impl SetMachine {
    /// Estimates the uncompressed size of a queue's messages in all states.
    #[must_use]
    pub fn stored_bytes_of(&self, queue: QueueId) -> u64 {
        self.queues
            .get(&queue)
            .map_or(0, |queue| queue.stored_bytes())
    }

    /// Returns the sum of [`Self::stored_bytes_of`]. O(queues).
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.queues.values().map(|queue| queue.stored_bytes()).sum()
    }
}
