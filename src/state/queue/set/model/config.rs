//! The settings of queues and consumers that commands carry.

#[cfg(doc)]
use super::command::Command;
use super::command::Enqueue;
use super::delivery_limits::DeliveryLimits;
#[cfg(doc)]
use super::effect::Reply;
use super::keys::KeyMode;
use super::pause::PauseState;
#[cfg(doc)]
use leveret_base::ClusterLevel;
use leveret_base::{Millis, SessionId, Timestamp, fields, limits, variants};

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
    pub pause: PauseState,
    /// `x-max-in-flight`, `x-max-delivery-rate` and their forms for groups (from [`ClusterLevel::SEVENTH`] on).
    pub limits: DeliveryLimits,
    /// `x-message-keys` (from [`ClusterLevel::SEVENTH`] on). Only later messages have their keys.
    pub keys: Option<KeyMode>,
    /// A message beyond the delivery limit stays, and is retried ever later (from [`ClusterLevel::NINTH`] on).
    pub backs_off: bool,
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
    Time(Timestamp),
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

/// The limit on the messages delivered to a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credit {
    /// At most this many unsettled (prefetch ≥ 1, not for `no_ack`).
    Prefetch(u32),
    /// A window the node renews with [`Command::Grant`] as messages reach the socket (prefetch 0, and `no_ack`).
    Window(u32),
}

impl QueueConfig {
    /// Returns whether a message that the full queue refuses becomes its dead letter.
    #[must_use]
    pub fn dead_letters_refused(&self) -> bool {
        self.overflow == Overflow::RejectPublishDlx && self.dead_letters
    }

    /// Whether a message of this priority may be pooled, given that one with a higher priority may arrive meanwhile. In quorum queues
    /// that is so rare that only priorities below the default are excluded.
    pub(crate) fn allows_reserving(&self, level: u8) -> bool {
        let ordinary = self.default_priority > 0 && level >= self.default_priority;
        !self.decides_each_delivery() && (self.max_priority.is_none() || ordinary)
    }

    /// Whether a leased message can keep other messages from being delivered.
    pub(crate) fn limits_leases(&self) -> bool {
        self.groups
            || self.limits.queue.in_flight.is_some()
            || self.limits.group.in_flight.is_some()
    }

    /// Whether no node may send a message before its lease is committed.
    pub(crate) fn decides_each_delivery(&self) -> bool {
        self.groups || self.limits.is_set() || self.keys.is_some()
    }

    /// Whether the queue can have lanes.
    pub(crate) fn supports_fair_queuing(&self) -> bool {
        !self.groups
            && self.stream.is_none()
            && self.max_priority.unwrap_or(0) <= limits::FAIR_PRIORITY_MAX
    }

    /// The priority level of a message with this priority property.
    pub(crate) fn level_of(&self, priority: Option<u8>) -> u8 {
        priority
            .unwrap_or(self.default_priority)
            .min(self.max_priority.unwrap_or(0))
    }

    /// Whether these messages join the lane of their group, if they have one.
    pub(crate) fn schedules_fairly(&self, run: &Enqueue) -> bool {
        (self.fair || run.fair)
            && self.supports_fair_queuing()
            && self.level_of(run.priority) == self.level_of(None)
    }

    /// Removes the settings that cannot be combined with message groups, and fair queuing where it is unsupported.
    /// A stream has no groups, delivery limits or keys.
    #[must_use]
    pub fn normalized(mut self) -> Self {
        self.groups &= self.stream.is_none();
        if self.stream.is_some() {
            (self.limits, self.keys) = Default::default();
        }
        if self.groups {
            (self.max_priority, self.retain) = (None, None);
        }
        self.fair &= self.supports_fair_queuing();
        self
    }

    /// Returns whether the number or the size of the queue's messages is limited.
    #[must_use]
    pub fn has_length_limit(&self) -> bool {
        self.max_length.is_some() || self.max_length_bytes.is_some()
    }

    /// Returns whether the queue is deleted when it is no longer used.
    #[must_use]
    pub fn deletes_itself(&self) -> bool {
        self.auto_delete || self.expires.is_some()
    }
}

fields!(QueueConfig {
    message_ttl,
    expires,
    max_length,
    max_length_bytes,
    overflow,
    dead_letters,
    at_least_once,
    max_priority,
    default_priority,
    single_active,
    active_by_priority,
    delivery_limit,
    count_every_return,
    visibility,
    timeout_action,
    auto_delete,
    delayed_retry,
    stream
} + { retain, deduplication, receive_limit, groups,
    pause,
    fair,
    limits,
    keys,
    backs_off });

fields!(DelayedRetry {
    failed,
    returned,
    min,
    max
});

fields!(RetainConfig { rewind, retention });

fields!(StreamRules { max_age, max_bytes });

variants!(Overflow { 0 => DropHead, 1 => RejectPublish, 2 => RejectPublishDlx });

variants!(TimeoutAction { 0 => Nothing, 1 => Cancel, 2 => Close });

variants!(Credit { 0 => Prefetch(count), 1 => Window(count) });
