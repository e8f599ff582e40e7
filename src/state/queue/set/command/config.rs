//! The settings of queues and consumers that commands carry.

#[cfg(doc)]
use super::{ClusterLevel, Command, Reply};
use leveret_base::{Millis, SessionId};

/// A queue's rules, already merged from arguments and policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueConfig {
    /// `x-message-ttl`, ms.
    pub message_ttl: Option<Millis>,
    /// `x-expires`, ms: the queue is deleted after this long without use.
    pub expires: Option<Millis>,
    /// `x-max-length`, ready messages.
    pub max_length: Option<u64>,
    /// `x-max-length-bytes`, body bytes of ready messages.
    pub max_length_bytes: Option<u64>,
    /// `x-overflow`.
    pub overflow: Overflow,
    /// Whether the queue has a dead-letter exchange. The destination is in the topology.
    pub dead_letters: bool,
    /// `x-dead-letter-strategy: at-least-once`: dead letters count as part of the queue until they have been forwarded.
    pub at_least_once: bool,
    /// Priority levels above 0 (`x-max-priority`); `None` = one level.
    pub max_priority: Option<u8>,
    /// Priority of a message without one (quorum queues: 4; classic: 0).
    pub default_priority: u8,
    /// `x-single-active-consumer`.
    pub single_active: bool,
    /// The single active consumer is the one with the highest `x-priority` (quorum queues).
    pub active_by_priority: bool,
    /// `x-delivery-limit`; `None` = unlimited.
    pub delivery_limit: Option<u32>,
    /// `x-receive-limit`: a message received this many times is dead-lettered instead of being received again (from
    /// [`ClusterLevel::FOURTH`] on).
    pub receive_limit: Option<u32>,
    /// Every return counts towards the delivery limit, nack too (RabbitMQ before 4.3).
    pub count_every_return: bool,
    /// Lease length, ms: `x-visibility-timeout`, or the consumer timeout.
    pub visibility: Millis,
    /// The effect on a consumer when one of its leases times out.
    pub timeout_action: TimeoutAction,
    /// The queue is deleted when its last consumer leaves.
    pub auto_delete: bool,
    /// `x-delayed-retry-*`.
    pub delayed_retry: Option<DelayedRetry>,
    /// `x-rewind`: the queue retains consumed messages (from [`ClusterLevel::SECOND`] on).
    pub retain: Option<RetainConfig>,
    /// `x-message-groups`: the messages of a group are delivered one at a time (from [`ClusterLevel::FIFTH`] on). This never changes for an
    /// existing queue.
    pub groups: bool,
    /// `x-fair-queuing`: message groups take turns (from [`ClusterLevel::SIXTH`] on). A change affects only later messages.
    pub fair: bool,
    /// `x-deduplication`, ms: how long a deduplication key is remembered (from [`ClusterLevel::SECOND`] on).
    pub deduplication: Option<Millis>,
    /// Set for a stream, with its retention rules. A queue never becomes a stream, nor a stream a queue.
    pub stream: Option<StreamRules>,
    /// Whether an operator has paused deliveries (from [`ClusterLevel::SIXTH`] on).
    pub pause: crate::set::PauseState,
    /// `x-max-in-flight`, `x-max-delivery-rate` and their forms for groups (from [`ClusterLevel::SEVENTH`] on).
    pub limits: crate::set::DeliveryLimits,
    /// `x-message-keys` (from [`ClusterLevel::SEVENTH`] on). Only later messages have their keys.
    pub keys: Option<crate::set::KeyMode>,
}

/// How long a queue retains messages, counted from when they became visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainConfig {
    /// `x-rewind`, ms: how long a message can be restored by a rewind.
    pub rewind: Millis,
    /// `x-retention`, ms: after this time a message is deleted, even if a rewind has restored it.
    pub retention: Option<Millis>,
}

/// The retention rules of a stream. Without any, it keeps all messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamRules {
    /// `x-max-age`, ms.
    pub max_age: Option<Millis>,
    /// `x-max-length-bytes`, body bytes.
    pub max_bytes: Option<u64>,
}

/// Where a stream's consumer begins (`x-stream-offset`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StreamStart {
    /// The oldest stored message.
    First,
    /// The start of the newest run.
    Last,
    /// The next message published after the consumer attaches.
    #[default]
    Next,
    /// This offset, or the oldest stored message if the offset has been dropped.
    Offset(u64),
    /// The first message at or after this moment, ms.
    Time(Millis),
    /// The first message within this many ms before now.
    Ago(Millis),
}

/// The effect on a consumer when one of its leases times out. The message becomes visible again in every case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimeoutAction {
    /// The consumer continues, and a late settlement is harmless.
    #[default]
    Nothing,
    /// The consumer is cancelled (`x-consumer-timeout`, as in RabbitMQ 4.3).
    Cancel,
    /// The consumer's channel is closed (`x-strict-lease`, as in RabbitMQ before 4.3).
    Close,
}

/// The handling of a publish that exceeds a length limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Overflow {
    /// The oldest ready messages are dropped, or dead-lettered with reason `maxlen`.
    #[default]
    DropHead,
    /// The publish is refused (basic.nack).
    RejectPublish,
    /// The publish is refused and dead-lettered with reason `maxlen`.
    RejectPublishDlx,
}

/// Returned messages wait before they are visible: `min(min * max(delivery count, 1), max)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayedRetry {
    /// Applies to returns that count as failed.
    pub failed: bool,
    /// Applies to returns that do not count as failed.
    pub returned: bool,
    /// Minimum delay, ms.
    pub min: Millis,
    /// Maximum delay, ms.
    pub max: Millis,
}

/// The settings of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerConfig {
    /// The session that owns the consumer.
    pub session: SessionId,
    /// Channel of the owner.
    pub channel: u16,
    /// Messages are consumed on delivery, without a lease.
    pub no_ack: bool,
    /// With `no_ack` and [`Credit::Window`]: a delivered message is kept until [`Command::Grant`] confirms that it was sent. Unsent
    /// messages return to the queue when the consumer ends (from [`ClusterLevel::SECOND`] on).
    pub until_sent: bool,
    /// No other consumer on the queue.
    pub exclusive: bool,
    /// `x-priority`, higher first.
    pub priority: i32,
    /// The consumer's flow control.
    pub credit: Credit,
    /// Lease length, ms, if not the queue's.
    pub visibility: Option<Millis>,
    /// The start position in a stream, or in a queue's retained messages.
    pub start: StreamStart,
    /// The consumer reads a queue's retained messages, and removes nothing. Below [`ClusterLevel::THIRD`] it is refused with
    /// [`Reply::Late`].
    pub read_only: bool,
    /// The leases outlive the consumer, until they are settled by receipt or time out. Refused below the same feature level.
    pub keep_leases: bool,
    /// The effect of a lease timeout, overriding the queue's setting.
    pub timeout_action: Option<TimeoutAction>,
    /// The consumer moves messages for an operator, so the queue's delivery limits do not apply to it (from [`ClusterLevel::EIGHTH`] on).
    pub is_mover: bool,
}

impl QueueConfig {
    /// Whether a message of this priority may be pooled, given that one with a higher priority may arrive meanwhile. In quorum queues
    /// that is so rare that only priorities below the default are excluded.
    pub(in crate::set) fn allows_reserving(&self, level: u8) -> bool {
        let ordinary = self.default_priority > 0 && level >= self.default_priority;
        !self.decides_each_delivery() && (self.max_priority.is_none() || ordinary)
    }

    /// Whether a leased message can keep other messages from being delivered.
    pub(in crate::set) fn limits_leases(&self) -> bool {
        self.groups
            || self.limits.queue.in_flight.is_some()
            || self.limits.group.in_flight.is_some()
    }

    /// Whether no node may send a message before its lease is committed.
    pub(in crate::set) fn decides_each_delivery(&self) -> bool {
        self.groups || self.limits.is_set() || self.keys.is_some()
    }
}

/// The limit on the messages delivered to a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credit {
    /// At most this many unsettled (prefetch ≥ 1, not for `no_ack`).
    Prefetch(u32),
    /// A window the node renews with [`Command::Grant`] as messages reach the socket (prefetch 0, and `no_ack`).
    Window(u32),
}
