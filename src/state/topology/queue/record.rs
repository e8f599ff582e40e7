//! The topology's records of queues, and the names of exchanges and bindings.
//!
//! A queue record's arguments always include `x-queue-type`, and an exclusive queue is never durable. [`QueueRecord::config`] combines
//! arguments and policies into the configuration of the queue's state machine.

use std::sync::Arc;

use crate::policy::{EffectivePolicy, stricter_limit};
use crate::queue::arguments::max_age;
use crate::queue::lease_timeout::CONSUMER_TIMEOUT_DEFAULT;
use crate::queue::settings::QueueSettings;
use crate::table::{integer, lookup, text};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{ClusterLevel, Feature, Millis, NodeId, QueueId, SessionId, SetId};
use leveret_queue::set::{
    DelayedRetry, Overflow, PauseState, QueueConfig, RetainConfig, StreamRules,
};

/// A queue's type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueKind {
    /// `classic`.
    Classic,
    /// `quorum`.
    Quorum,
    /// `stream`.
    Stream,
}

impl QueueKind {
    /// The value of `x-queue-type`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }

    /// Returns the name of RabbitMQ's Erlang module for this type, which appears in error texts.
    #[must_use]
    pub fn module(self) -> &'static str {
        match self {
            Self::Classic => "rabbit_classic_queue",
            Self::Quorum => "rabbit_quorum_queue",
            Self::Stream => "rabbit_stream_queue",
        }
    }

    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        match name {
            b"classic" => Some(Self::Classic),
            b"quorum" => Some(Self::Quorum),
            b"stream" => Some(Self::Stream),
            _ => None,
        }
    }
}

/// The state of a partition, which determines whether it accepts new messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartState {
    /// It accepts new messages.
    Active,
    /// It only delivers the messages that it already has.
    Draining,
    /// It is about to replace the active partition, and publishers wait until it has. Used from feature level 6 on.
    Incoming,
    /// It is active, and stays so after the switch that publishers are waiting for. Used from feature level 7 on.
    Staying,
}

impl PartState {
    /// Returns whether it is one of the partitions that publishers have last used.
    #[must_use]
    pub fn is_active(self) -> bool {
        matches!(self, Self::Active | Self::Staying)
    }
}

/// One partition of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The broker set that holds it.
    pub set: SetId,
    /// Whether it accepts new messages.
    pub state: PartState,
}

/// Where a queue's dead letters are published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterTarget {
    /// Exchange, not checked to exist.
    pub exchange: String,
    /// Routing key; the message's own keys if `None`.
    pub routing_key: Option<String>,
}

/// The name prefix of the queues that hold the history of `x-recent-history` exchanges. Clients cannot use it.
pub(crate) const HISTORY_PREFIX: &str = "amq.recent-history.";

/// Queue defaults from the configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueDefaults {
    /// `consumer_timeout`, ms.
    pub consumer_timeout: Millis,
    /// Whether the operator has set `consumer_timeout`. The default does not apply to classic queues.
    pub is_consumer_timeout_set: bool,
    /// Whether `consumer_timeout` requeues messages of every queue type without notifying the consumer.
    pub silent_consumer_timeout: bool,
    /// Delivery limit of quorum queues without `x-delivery-limit`; `None` = unlimited.
    pub quorum_delivery_limit: Option<u32>,
    /// Whether every requeue counts towards the delivery limit, including a nack, as in RabbitMQ before 4.3.
    pub count_every_return: bool,
}

impl Default for QueueDefaults {
    fn default() -> Self {
        Self {
            consumer_timeout: CONSUMER_TIMEOUT_DEFAULT,
            is_consumer_timeout_set: false,
            silent_consumer_timeout: false,
            quorum_delivery_limit: Some(20),
            count_every_return: false,
        }
    }
}

/// A queue.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueRecord {
    /// Its id, never reused.
    pub id: QueueId,
    /// Its vhost.
    pub vhost: Arc<str>,
    /// Its name, unique in the vhost.
    pub name: String,
    /// Whether it survives restarts. Always false for exclusive queues, whatever the client declared.
    pub durable: bool,
    /// The connection that owns it, if it is exclusive.
    pub exclusive: Option<SessionId>,
    /// Deleted with its last consumer.
    pub auto_delete: bool,
    /// Its type.
    pub kind: QueueKind,
    /// Arguments, with `x-queue-type`.
    pub arguments: Arc<FieldTable>,
    /// Its partitions, at least one. From feature level 6 on, draining partitions come first, oldest first.
    pub parts: Vec<Part>,
    /// The broker set of its oldest partition. That partition has seen every consumer and every use, so it alone expires or auto-deletes
    /// the queue. Once this set has deleted the queue, the deletion is final.
    pub home: SetId,
    /// Whether the queue has served clients without its home, which then no longer knows all its uses (from feature level 7 on).
    pub has_failed_over: bool,
    /// The lasting names of its partitions.
    pub keys: crate::PartitionKeys,
    /// The node that declared it.
    pub node: NodeId,
    /// That node's incarnation.
    pub incarnation: u64,
    /// The dead-letter target, from its arguments or else its policy.
    pub dead_letter: Option<DeadLetterTarget>,
    /// The policies that apply to it.
    pub effective: Option<Arc<EffectivePolicy>>,
    /// Settings that were changed after it was declared.
    pub settings: QueueSettings,
    /// Whether an operator has paused its deliveries.
    pub pause: PauseState,
    /// The zone of the node that declared it, if its leader locator was `client-local` (from feature level 8 on).
    pub client_zone: Option<Arc<str>>,
}

impl QueueRecord {
    /// Returns the broker set of the first active partition, or of the first partition if none is active.
    #[must_use]
    pub fn set(&self) -> SetId {
        self.parts
            .iter()
            .find(|part| part.state.is_active())
            .or(self.parts.first())
            .map_or(SetId::local(self.node), |part| part.set)
    }

    /// Returns the broker sets of the active partitions.
    pub fn active_sets(&self) -> impl Iterator<Item = SetId> + '_ {
        let active = self.parts.iter().filter(|part| part.state.is_active());
        active.map(|part| part.set)
    }

    /// Returns the broker sets that will be active after the switch in progress.
    pub fn next_sets(&self) -> impl Iterator<Item = SetId> + '_ {
        let next = self
            .parts
            .iter()
            .filter(|part| matches!(part.state, PartState::Incoming | PartState::Staying));
        next.map(|part| part.set)
    }

    /// Returns whether its publishers wait for a switch to other partitions.
    #[must_use]
    pub fn is_switching(&self) -> bool {
        self.next_sets().next().is_some()
    }

    /// Returns whether a partition may have to hold messages back for another.
    #[must_use]
    pub fn may_need_holds(&self) -> bool {
        self.is_moving() || (self.parts.len() > 1 && self.has_groups())
    }

    /// Returns whether a move or a change of partitions is still in progress.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        let mut parts = self.parts.iter();
        parts.any(|part| part.state != PartState::Active)
    }

    /// Returns the broker sets of all partitions.
    pub fn sets(&self) -> impl Iterator<Item = SetId> + '_ {
        self.parts.iter().map(|part| part.set)
    }

    /// Returns the initial number of partitions that `x-parts` requests.
    #[must_use]
    pub fn requested_parts(arguments: &FieldTable) -> usize {
        let requested = lookup(arguments, "x-parts").and_then(integer);
        requested
            .and_then(|parts| usize::try_from(parts).ok())
            .unwrap_or(1)
    }

    /// Returns whether the queue has a partition in `set`.
    #[must_use]
    pub fn has_part_in(&self, set: SetId) -> bool {
        self.parts.iter().any(|part| part.set == set)
    }

    /// Returns whether the queue is deleted when its node restarts.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.exclusive.is_some() || self.parts.iter().any(|part| part.set.is_local())
    }

    /// Returns whether the queue belongs to an `x-recent-history` exchange, and is created and deleted with it.
    #[must_use]
    pub fn is_history_queue(&self) -> bool {
        self.name.starts_with(HISTORY_PREFIX)
    }

    /// `queue 'q' in vhost '/'`, as error texts name it.
    #[must_use]
    pub fn title(&self) -> String {
        queue_title(&self.vhost, &self.name)
    }

    pub(crate) fn number_argument(&self, name: &str) -> Option<u64> {
        self.declared(name)
            .and_then(integer)
            .and_then(|value| u64::try_from(value).ok())
    }

    fn text_argument(&self, name: &str) -> Option<&[u8]> {
        self.declared(name).and_then(text)
    }

    pub(crate) fn policy(&self, key: &str) -> Option<&AMQPValue> {
        lookup(&self.effective.as_ref()?.definition, key)
    }

    /// Returns the smaller of the argument `x-{key}` and the policy value for `key`.
    pub(crate) fn min_of_argument_and_policy(&self, key: &str) -> Option<u64> {
        let declared = self.number_argument(&format!("x-{key}"));
        let policy = self.policy(key).and_then(integer);
        let policy = policy.and_then(|value| u64::try_from(value).ok());
        match (declared, policy) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// Stores a new effective policy and recomputes the dead-letter target.
    pub(crate) fn set_effective(&mut self, effective: Option<Arc<EffectivePolicy>>) {
        self.effective = effective;
        let setting = |argument: &str, key: &str| {
            let value = self.declared(argument).or_else(|| self.policy(key));
            let word = value.and_then(text);
            word.map(|word| String::from_utf8_lossy(word).into_owned())
        };
        let exchange = setting("x-dead-letter-exchange", "dead-letter-exchange");
        let routing_key = setting("x-dead-letter-routing-key", "dead-letter-routing-key");
        let declared = exchange.map(|exchange| DeadLetterTarget {
            exchange,
            routing_key,
        });
        self.dead_letter = self.settings.dead_letter().or(declared);
    }

    /// Returns whether the queue deduplicates publishes.
    #[must_use]
    pub fn has_deduplication(&self) -> bool {
        self.min_of_argument_and_policy("deduplication").is_some()
    }

    /// Returns whether the queue has message groups, whose messages are delivered one at a time.
    #[must_use]
    pub fn has_groups(&self) -> bool {
        Self::requests_groups(&self.arguments)
    }

    /// Returns whether these declaration arguments enable message groups.
    #[must_use]
    pub fn requests_groups(arguments: &FieldTable) -> bool {
        lookup(arguments, "x-message-groups") == Some(&AMQPValue::Boolean(true))
    }

    /// Returns whether deliveries carry receipts by default. A consumer can override this.
    #[must_use]
    pub fn has_receipts(&self) -> bool {
        lookup(&self.arguments, "x-receipt-handle") == Some(&AMQPValue::Boolean(true))
    }

    /// Returns how long consumed messages are retained for rewind, which is at most `retention`.
    fn rewind_config(&self, retention: Option<Millis>) -> Option<RetainConfig> {
        let rewind = self
            .min_of_argument_and_policy("rewind")
            .filter(|rewind| *rewind > 0);
        rewind.map(|rewind| RetainConfig {
            rewind: retention.map_or(Millis(rewind), |most| most.min(Millis(rewind))),
            retention,
        })
    }

    /// Builds the state machine's configuration from the arguments, policies and `defaults`. Features above the feature level `level` are
    /// left out.
    #[must_use]
    pub fn config(&self, defaults: &QueueDefaults, level: ClusterLevel) -> QueueConfig {
        let mut config = self.config_at_newest_level(defaults);
        let message_ttl = || self.min_of_argument_and_policy("message-ttl").map(Millis);
        crate::legacy::limit_to_level(&mut config, level, message_ttl);
        config.normalized()
    }

    /// Like [`Self::config`], for the partition in `set`.
    #[must_use]
    pub fn config_in(
        &self,
        set: SetId,
        defaults: &QueueDefaults,
        level: ClusterLevel,
    ) -> QueueConfig {
        let mut config = self.config(defaults, level);
        self.divide_limits(&mut config.limits);
        if set != self.home && level.has(Feature::HomeSetDeletesQueue) {
            (config.expires, config.auto_delete) = (None, false);
        }
        config
    }

    /// Returns whether a policy asks to mirror the queue, but has come after its declaration.
    #[must_use]
    pub fn lacks_mirrors(&self) -> bool {
        self.exclusive.is_none()
            && self.is_local()
            && self.policy(crate::policy::keys::MIRRORING).is_some()
    }

    /// Whether it was declared with a single active consumer.
    #[must_use]
    pub fn has_single_active(&self) -> bool {
        lookup(&self.arguments, "x-single-active-consumer") == Some(&AMQPValue::Boolean(true))
    }

    fn config_at_newest_level(&self, defaults: &QueueDefaults) -> QueueConfig {
        let retention = self.min_of_argument_and_policy("retention").map(Millis);
        let ttl = self.min_of_argument_and_policy("message-ttl").map(Millis);
        let quorum = self.kind == QueueKind::Quorum;
        let max_priority = if quorum {
            Some(31)
        } else {
            let levels = self.number_argument("x-max-priority");
            levels.map(|max| u8::try_from(max.max(1)).unwrap_or(u8::MAX))
        };
        let (visibility, timeout_action) = self.lease_timeout(defaults);
        let chosen_limit = self.chosen_delivery_limit();
        QueueConfig {
            message_ttl: ttl
                .into_iter()
                .chain(retention)
                .chain(self.settings.dead_letter_after())
                .min(),
            expires: self.min_of_argument_and_policy("expires").map(Millis),
            max_length: self.min_of_argument_and_policy("max-length"),
            max_length_bytes: self.min_of_argument_and_policy("max-length-bytes"),
            overflow: self.overflow(),
            dead_letters: self.dead_letter.is_some(),
            at_least_once: self.retains_dead_letters(),
            max_priority,
            default_priority: if quorum { 4 } else { 0 },
            single_active: self.has_single_active(),
            active_by_priority: quorum,
            delivery_limit: match chosen_limit {
                Some(limit) => (limit >= 0).then(|| u32::try_from(limit).unwrap_or(u32::MAX)),
                None => defaults.quorum_delivery_limit,
            }
            .filter(|_| quorum),
            receive_limit: self.receive_limit(),
            count_every_return: quorum && defaults.count_every_return,
            visibility,
            timeout_action,
            auto_delete: self.auto_delete,
            delayed_retry: self.delayed_retry(),
            retain: self.rewind_config(retention),
            deduplication: self.min_of_argument_and_policy("deduplication").map(Millis),
            groups: self.has_groups(),
            fair: self.requests_fair_queuing(),
            stream: self.stream_rules(),
            pause: self.pause,
            limits: self.delivery_limits(),
            keys: self.key_mode(),
            backs_off: quorum && chosen_limit.is_none() && self.dead_letter.is_none(),
        }
    }

    /// Returns a stream's retention rules. A policy overrides an argument.
    fn stream_rules(&self) -> Option<StreamRules> {
        if self.kind != QueueKind::Stream {
            return None;
        }
        let setting = |key: &str| {
            let declared = || lookup(&self.arguments, &format!("x-{key}"));
            self.policy(key).or_else(declared)
        };
        let bytes = setting("max-length-bytes").and_then(integer);
        Some(StreamRules {
            max_age: setting("max-age").and_then(|age| max_age(age).ok()),
            max_bytes: bytes.and_then(|bytes| u64::try_from(bytes).ok()),
        })
    }

    /// Returns the delivery limit of the arguments and the policies. A negative one means none.
    fn chosen_delivery_limit(&self) -> Option<i64> {
        let declared = lookup(&self.arguments, "x-delivery-limit").and_then(integer);
        let policy = self.policy("delivery-limit").and_then(integer);
        declared.into_iter().chain(policy).reduce(stricter_limit)
    }

    fn receive_limit(&self) -> Option<u32> {
        let limit = self.min_of_argument_and_policy("receive-limit")?;
        Some(u32::try_from(limit).unwrap_or(u32::MAX))
    }

    /// `x-strict-lease`, if it was declared.
    pub(crate) fn strict_lease(&self) -> Option<bool> {
        match lookup(&self.arguments, "x-strict-lease") {
            Some(AMQPValue::Boolean(strict)) => Some(*strict),
            _ => None,
        }
    }

    /// Returns whether dead letters are retained until the target queue confirms them. This requires `reject-publish`, because a queue that
    /// drops its head cannot wait.
    #[must_use]
    pub fn retains_dead_letters(&self) -> bool {
        if self.is_delayed_queue() {
            return true;
        }
        if self.kind != QueueKind::Quorum || self.dead_letter.is_none() {
            return false;
        }
        self.dead_letter_strategy() == Some(b"at-least-once")
            && self.overflow() == Overflow::RejectPublish
    }

    /// Returns whether a rejected or failed message may be dropped if its dead-letter queue is full.
    #[must_use]
    pub fn is_at_most_once(&self) -> bool {
        self.dead_letter_strategy() == Some(b"at-most-once")
    }

    fn dead_letter_strategy(&self) -> Option<&[u8]> {
        let declared = self.text_argument("x-dead-letter-strategy");
        declared.or_else(|| self.policy("dead-letter-strategy").and_then(text))
    }

    fn overflow(&self) -> Overflow {
        let quorum = self.kind == QueueKind::Quorum;
        let declared = self.text_argument("x-overflow");
        let policy = self.policy("overflow").and_then(text);
        match if quorum {
            policy.or(declared)
        } else {
            declared.or(policy)
        } {
            Some(b"reject-publish") => Overflow::RejectPublish,
            Some(b"reject-publish-dlx") if !quorum => Overflow::RejectPublishDlx,
            _ => Overflow::DropHead,
        }
    }

    fn delayed_retry(&self) -> Option<DelayedRetry> {
        if self.kind != QueueKind::Quorum {
            return None;
        }
        let policy = self.policy("delayed-retry-type").and_then(text);
        let kind = policy.or_else(|| self.text_argument("x-delayed-retry-type"))?;
        let (failed, returned) = match kind {
            b"all" => (true, true),
            b"failed" => (true, false),
            b"returned" => (false, true),
            _ => return None,
        };
        let min = self.min_of_argument_and_policy("delayed-retry-min")?;
        let max = self
            .min_of_argument_and_policy("delayed-retry-max")
            .unwrap_or(min)
            .max(min);
        Some(DelayedRetry {
            failed,
            returned,
            min: Millis(min),
            max: Millis(max),
        })
    }
}

/// An exchange's full name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExchangeName {
    /// Vhost.
    pub vhost: String,
    /// Name.
    pub name: String,
}

/// A binding, as listings show it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BindingRef<'a> {
    /// Vhost.
    pub vhost: &'a str,
    /// Source exchange; empty for the implicit binding of every queue.
    pub source: &'a str,
    /// Whether `destination` is a queue (otherwise an exchange).
    pub to_queue: bool,
    /// Name of the destination.
    pub destination: &'a str,
    /// Binding key.
    pub routing_key: &'a str,
    /// See [`Self::arguments`].
    pub encoded_arguments: &'a [u8],
}

impl BindingRef<'_> {
    /// Decodes the arguments.
    #[must_use]
    pub fn arguments(&self) -> FieldTable {
        crate::graph::decode_arguments(self.encoded_arguments)
    }
}

/// `queue 'q' in vhost '/'`.
pub(crate) fn queue_title(vhost: &str, name: &str) -> String {
    format!("queue '{name}' in vhost '{vhost}'")
}

/// `exchange 'x' in vhost '/'`.
pub(crate) fn exchange_title(vhost: &str, name: &str) -> String {
    format!("exchange '{name}' in vhost '{vhost}'")
}
