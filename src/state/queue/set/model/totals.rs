//! Statistics for metrics. The sums over all queues are maintained incrementally, so reading them is O(1).

use super::DeathReason;
use super::delivery_limits::ReachedLimit;
use leveret_base::variants;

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
    /// Returns the number and the size of the ready messages.
    pub(crate) fn of_ready(&mut self) -> [&mut u64; 2] {
        [&mut self.ready, &mut self.ready_bytes]
    }

    /// Returns the number and the size of the leased messages.
    pub(crate) fn of_unsettled(&mut self) -> [&mut u64; 2] {
        [&mut self.unsettled, &mut self.unsettled_bytes]
    }

    pub(crate) const WORDS: usize = 21;

    /// The values in a fixed order, for the snapshot.
    pub(crate) fn words(&mut self) -> [&mut u64; Self::WORDS] {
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
    /// Their body bytes.
    pub dead_letter_bytes: u64,
    /// Attached consumers.
    pub consumers: u32,
    /// The consumer that alone gets messages (`x-single-active-consumer`).
    pub active: Option<leveret_base::ConsumerId>,
    /// Retained messages, including those that are ready or leased.
    pub retained: u64,
    /// Ready messages that a rewind restored.
    pub replayed: u64,
    /// The limit that holds ready messages back.
    pub reached_limit: Option<ReachedLimit>,
    /// If a limit on leases holds them back: the time since which the same deliveries have filled it. It is later on a replica that has
    /// loaded a snapshot meanwhile.
    pub limit_filled_at: Option<leveret_base::Timestamp>,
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
    /// Retries that were delayed because their message had exceeded the default delivery limit.
    pub backoffs: u64,
    /// Messages that reached neither a consumer nor another queue, by [`DiscardReason`].
    pub discarded: [u64; DiscardReason::NAMES.len()],
}

impl QueueStats {
    /// Returns the number of its messages in any state.
    #[must_use]
    pub const fn stored(&self) -> u64 {
        self.ready + self.unsettled + self.delayed + self.dead_letters + self.retained
    }
}

impl QueueCounters {
    /// Adds the counters of another partition.
    pub fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.delivered += other.delivered;
        self.delivered_auto += other.delivered_auto;
        self.got += other.got;
        self.got_auto += other.got_auto;
        self.redelivered += other.redelivered;
        self.acked += other.acked;
        self.duplicates += other.duplicates;
        self.leases_expired += other.leases_expired;
        self.backoffs += other.backoffs;
        (self.discarded.iter_mut().zip(other.discarded)).for_each(|(sum, count)| *sum += count);
    }

    /// Returns the name and the count of each reason for which messages were discarded.
    pub fn discards(&self) -> impl Iterator<Item = (&'static str, u64)> {
        (DiscardReason::NAMES.into_iter().zip(self.discarded)).filter(|(_, count)| *count > 0)
    }
}

/// The reason why the broker has discarded a message. The first four are those of a queue without a dead-letter exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscardReason {
    /// A consumer rejected it.
    Rejected,
    /// Its TTL ended.
    Expired,
    /// Its queue was too long.
    MaxLen,
    /// It exceeded the delivery limit.
    DeliveryLimit,
    /// The dead-letter exchange or the delayed exchange routed it to no queue.
    NoRoute,
    /// Its dead-letter queue was full.
    TargetFull,
    /// It would have returned to a queue in which it had died.
    Cycle,
    /// No copy of it was left.
    Lost,
}

impl DiscardReason {
    /// The names in metrics and in the API.
    pub const NAMES: [&str; 8] = [
        "rejected",
        "expired",
        "maxlen",
        "delivery_limit",
        "no_route",
        "target_full",
        "cycle",
        "lost",
    ];
}

impl From<DeathReason> for DiscardReason {
    fn from(reason: DeathReason) -> Self {
        match reason {
            DeathReason::Rejected => Self::Rejected,
            DeathReason::Expired => Self::Expired,
            DeathReason::MaxLen => Self::MaxLen,
            DeathReason::DeliveryLimit => Self::DeliveryLimit,
        }
    }
}

variants!(DiscardReason {
    0 => Rejected, 1 => Expired, 2 => MaxLen, 3 => DeliveryLimit, 4 => NoRoute, 5 => TargetFull, 6 => Cycle, 7 => Lost
});

/// The messages of one queue that were given up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLoss {
    /// The number of ready and delayed messages, and of pending dead letters.
    pub messages: u64,
    /// The number of messages that a rewind can no longer restore.
    pub retained: u64,
}
