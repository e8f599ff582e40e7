//! The behaviour of earlier feature levels. Logs of released versions are replayed, and a cluster stays at its level during a rolling
//! upgrade, so a command must have the same effect at a given level for ever.
//!
//! The other modules implement the newest level, and name no level. Where an earlier one differs, they ask whether a
//! [`TopologyRule`] is in force. Only the encodings of commands and snapshots compare levels themselves.

mod restart;

use super::Topology;
use leveret_base::{ClusterLevel, Millis};
use leveret_queue::set::{KeyMode, QueueConfig};

/// A rule or feature that the first feature level did not have.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TopologyRule {
    Tracing,
    /// A queue records when it was declared and changed.
    QueueTimes,
    /// Each vhost has an account number.
    Accounts,
    MessageGroups,
    FairQueuing,
    Mqtt,
    /// The exchange type `x-federation-upstream` exists.
    FederationExchanges,
    /// Clients can declare `amq.rabbitmq.event`.
    EventExchange,
    /// A pattern is searched in bounded time, and one that cannot be is refused.
    BoundedPatterns,
    /// IDs of nodes and broker sets go beyond 1,023.
    WideIds,
    /// A node that has left the cluster cannot announce a start.
    DepartedNodesStayOut,
    /// A delayed exchange keeps its messages in a holding queue.
    DelayedQueues,
    /// No policy applies to an internal queue.
    InternalQueuesHaveNoPolicy,
    /// The record of a deleted queue stays until its dead letters have been published.
    DeadLettersOutliveTheirQueue,
    /// A non-durable exchange stays when the node that declared it restarts.
    ExchangesOutliveTheirNode,
    /// An outage does not count towards the expiry of an MQTT session.
    OutageIsNoAbsence,
    /// Only a queue's oldest partition expires or auto-deletes it.
    HomeSetDeletesQueue,
    /// A queue with message groups can have several partitions.
    GroupsSpread,
    /// The exchange type `x-jms-topic` exists.
    JmsExchanges,
    /// The sessions and retained messages of MQTT are in the broker sets.
    MqttShards,
    /// Queues have delivery limits and message keys, and the exchange type `x-message-deduplication` exists.
    LimitsAndKeys,
    /// A declaration with an unusable delivery limit is equivalent to a queue without that argument.
    UnusableLimitsAreNotCompared,
}

impl TopologyRule {
    pub fn holds_at(self, level: ClusterLevel) -> bool {
        let introduced = match self {
            Self::Tracing => ClusterLevel::THIRD,
            Self::QueueTimes | Self::Accounts => ClusterLevel::FOURTH,
            Self::MessageGroups => ClusterLevel::FIFTH,
            Self::FairQueuing
            | Self::Mqtt
            | Self::FederationExchanges
            | Self::EventExchange
            | Self::BoundedPatterns
            | Self::WideIds
            | Self::DepartedNodesStayOut => ClusterLevel::SIXTH,
            Self::DelayedQueues
            | Self::InternalQueuesHaveNoPolicy
            | Self::DeadLettersOutliveTheirQueue
            | Self::ExchangesOutliveTheirNode
            | Self::OutageIsNoAbsence
            | Self::GroupsSpread
            | Self::JmsExchanges
            | Self::MqttShards
            | Self::LimitsAndKeys
            | Self::HomeSetDeletesQueue => ClusterLevel::SEVENTH,
            Self::UnusableLimitsAreNotCompared => ClusterLevel::EIGHTH,
        };
        level >= introduced
    }
}

impl Topology {
    pub(crate) fn follows(&self, rule: TopologyRule) -> bool {
        rule.holds_at(self.level)
    }

    /// Switches to the rules of a feature level.
    pub(crate) fn enable_level(&mut self, level: ClusterLevel) {
        self.level = self.level.max(level);
        if TopologyRule::InternalQueuesHaveNoPolicy.holds_at(level) {
            // Internal queues lose their policies, as they do on a replica that loads a snapshot.
            self.match_all_policies();
        }
        self.assign_missing_accounts();
        self.version.bump();
    }

    /// Completes a change from the level `before`. The layout must be up to date.
    pub(crate) fn finish_level_change(&mut self, before: ClusterLevel) {
        if before < ClusterLevel::SIXTH && self.level >= ClusterLevel::SIXTH {
            // Patterns that needed too many steps match from this level on, as they do on a replica that loads a snapshot.
            self.match_all_policies();
            self.scheduling.pin_spread_queues(&self.queues);
        }
    }
}

/// Removes the features above `level` from a queue's configuration. `message_ttl` returns the TTL that no retention period shortens.
pub(crate) fn limit_to_level(
    config: &mut QueueConfig,
    level: ClusterLevel,
    message_ttl: impl FnOnce() -> Option<Millis>,
) {
    if level < ClusterLevel::SECOND {
        config.message_ttl = message_ttl();
        (config.retain, config.deduplication) = (None, None);
    }
    if level < ClusterLevel::FOURTH {
        config.receive_limit = None;
    }
    if !TopologyRule::LimitsAndKeys.holds_at(level) {
        (config.limits, config.keys) = Default::default();
    }
    if level < ClusterLevel::EIGHTH {
        config.keys = config.keys.map(KeyMode::without_refusals);
    }
    config.groups &= TopologyRule::MessageGroups.holds_at(level);
    config.fair &= TopologyRule::FairQueuing.holds_at(level);
}

fn is_limit_or_keys(key: &str) -> bool {
    matches!(
        key.trim_end_matches("-per-group"),
        "max-in-flight"
            | "max-delivery-rate"
            | "delivery-burst"
            | "message-keys"
            | "message-deduplication"
    )
}

/// The feature level from which an argument is checked. Nodes of earlier releases accept any value for it.
pub(crate) fn argument_level(key: &str) -> ClusterLevel {
    match key {
        "x-retention" | "x-rewind" | "x-deduplication" => ClusterLevel::SECOND,
        "x-trace" | "x-receipt-handle" => ClusterLevel::THIRD,
        "x-receive-limit" => ClusterLevel::FOURTH,
        "x-message-groups" => ClusterLevel::FIFTH,
        "x-fair-queuing" => ClusterLevel::SIXTH,
        _ if key.strip_prefix("x-").is_some_and(is_limit_or_keys) => ClusterLevel::SEVENTH,
        _ => ClusterLevel::FIRST,
    }
}

/// Returns the feature level that introduced a policy key. Keys from later levels must be allowed on all queue types, because releases that
/// do not know a key ignore it when matching.
pub(crate) fn policy_key_level(key: &str) -> ClusterLevel {
    match key {
        "retention" | "rewind" | "deduplication" => ClusterLevel::SECOND,
        "trace" => ClusterLevel::THIRD,
        "receive-limit" => ClusterLevel::FOURTH,
        "fair-queuing" | "max-parts" | "failover" => ClusterLevel::SIXTH,
        _ if key.starts_with("x-cache-") => ClusterLevel::EIGHTH,
        _ if is_limit_or_keys(key.trim_start_matches("x-")) => ClusterLevel::SEVENTH,
        _ => ClusterLevel::FIRST,
    }
}
