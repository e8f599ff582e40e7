//! Exchange records: their types, and the meaning of their arguments and policies.
//!
//! Declaration is in [`crate::vhost::exchanges`].

use std::sync::Arc;

use crate::policy::EffectivePolicy;
use crate::queue::record::HISTORY_PREFIX;
use crate::queue::traces::traced;
use crate::table::{integer, lookup, text};
use leveret_amqp::FieldTable;
use leveret_base::NodeId;

/// The exchange to which the broker publishes its events. Only the broker creates and deletes it (from feature level 6 on).
pub const EVENT_EXCHANGE: &str = "amq.rabbitmq.event";

/// An exchange's type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExchangeKind {
    /// `direct`.
    Direct,
    /// `fanout`.
    Fanout,
    /// `topic`.
    Topic,
    /// `headers`.
    Headers,
    /// `x-consistent-hash`: one target by the hash of the key, a header or a property; binding keys are weights.
    ConsistentHash,
    /// `x-modulus-hash`: one binding by the hash of the keys.
    ModulusHash,
    /// `x-random`: any one binding.
    Random,
    /// `x-local-random`: any one queue. Every node serves every queue, so all are local.
    LocalRandom,
    /// `x-delayed-message`: routes as the type in its `x-delayed-type` argument, when a message's delay has ended.
    Delayed,
    /// `x-recent-history`: a fanout that first sends its most recent messages to each new binding.
    RecentHistory,
    /// `x-federation-upstream`: a fanout that drops the messages which may not cross a federation link.
    FederationUpstream,
    /// `x-jms-topic`: every binding whose JMS selector is true for the message's headers.
    JmsTopic,
    /// `x-message-deduplication`: a fanout whose queues drop the messages with a known `x-deduplication-header`.
    Deduplication,
}

impl ExchangeKind {
    /// The type's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::Random => "x-random",
            Self::Deduplication => "x-message-deduplication",
            Self::JmsTopic => "x-jms-topic",
            Self::LocalRandom => "x-local-random",
            Self::Delayed => "x-delayed-message",
            Self::RecentHistory => "x-recent-history",
            Self::FederationUpstream => "x-federation-upstream",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        match name {
            "x-consistent-hash" => Some(Self::ConsistentHash),
            "x-modulus-hash" => Some(Self::ModulusHash),
            "x-random" => Some(Self::Random),
            "x-local-random" => Some(Self::LocalRandom),
            "x-delayed-message" => Some(Self::Delayed),
            "x-recent-history" => Some(Self::RecentHistory),
            "x-federation-upstream" => Some(Self::FederationUpstream),
            "x-jms-topic" => Some(Self::JmsTopic),
            "x-message-deduplication" => Some(Self::Deduplication),
            "direct" => Some(Self::Direct),
            "fanout" => Some(Self::Fanout),
            "topic" => Some(Self::Topic),
            "headers" => Some(Self::Headers),
            _ => None,
        }
    }
}

/// An exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct Exchange {
    /// Its vhost.
    pub vhost: Arc<str>,
    /// Its name; empty for the default exchange.
    pub name: Arc<str>,
    /// Its type.
    pub kind: ExchangeKind,
    /// Survives restarts.
    pub durable: bool,
    /// Deleted with its last outgoing binding.
    pub auto_delete: bool,
    /// Refuses publishes.
    pub internal: bool,
    /// Arguments.
    pub arguments: FieldTable,
    /// `alternate-exchange`, by its arguments or else its policy.
    pub alternate: Option<String>,
    /// Whether messages published to it are traced.
    pub traced: bool,
    /// The policies that apply to it.
    pub effective: Option<Arc<EffectivePolicy>>,
    /// The node that declared it.
    pub node: NodeId,
    /// That node's incarnation.
    pub incarnation: u64,
    /// The ID of its cache, if it deduplicates messages.
    pub cache_id: u64,
}

impl Exchange {
    /// The type that it routes as: its own, or the underlying type of an `x-delayed-message` exchange.
    #[must_use]
    pub fn routes_as(&self) -> ExchangeKind {
        match self.kind {
            ExchangeKind::Delayed => delayed_kind(&self.arguments).unwrap_or(ExchangeKind::Direct),
            kind => kind,
        }
    }

    /// For an `x-recent-history` exchange: the queue that holds its history, and the number of messages kept.
    #[must_use]
    pub fn history(&self) -> Option<(String, u64)> {
        if self.kind != ExchangeKind::RecentHistory {
            return None;
        }
        let length = lookup(&self.arguments, HISTORY_LENGTH).and_then(integer);
        let length = length.and_then(|length| u64::try_from(length).ok());
        Some((
            history_queue(&self.name),
            length.unwrap_or(HISTORY_LENGTH_DEFAULT),
        ))
    }

    /// Applies the current effective policy.
    pub(crate) fn set_effective(&mut self, effective: Option<Arc<EffectivePolicy>>) {
        const KEY: &str = "alternate-exchange";
        let policy = effective
            .as_ref()
            .and_then(|effective| lookup(&effective.definition, KEY));
        let value = lookup(&self.arguments, KEY).or(policy);
        let word = value.and_then(text);
        self.alternate = word.map(|word| String::from_utf8_lossy(word).into_owned());
        self.traced = traced(&self.arguments, effective.as_deref());
        self.effective = effective;
    }
}

/// The argument of `x-recent-history` that sets the number of messages kept.
pub(crate) const HISTORY_LENGTH: &str = "x-recent-history-length";
/// RabbitMQ's default.
const HISTORY_LENGTH_DEFAULT: u64 = 20;

/// The queue that keeps an exchange's last messages.
pub fn history_queue(exchange: &str) -> String {
    format!("{HISTORY_PREFIX}{exchange}")
}

/// The type named by `x-delayed-type`, if it is valid for an `x-delayed-message` exchange.
pub(crate) fn delayed_kind(arguments: &FieldTable) -> Option<ExchangeKind> {
    let name = lookup(arguments, "x-delayed-type").and_then(text)?;
    let kind = ExchangeKind::from_name(std::str::from_utf8(name).ok()?)?;
    (!matches!(
        kind,
        ExchangeKind::Delayed | ExchangeKind::FederationUpstream | ExchangeKind::JmsTopic
    ))
    .then_some(kind)
}
