//! The behaviour of earlier feature levels. Logs of released versions are replayed, and a cluster stays at its level during a rolling
//! upgrade, so a command must have the same effect at a given level for ever.
//!
//! The other modules implement the newest level, and name no level. Where an earlier one differs, they ask for a
//! [`Feature`]. Only the encodings of commands and snapshots compare levels themselves.

pub(crate) mod codec;
pub(crate) mod mqtt;

use super::{OPERATOR, Principal, Topology};
use leveret_base::{ClusterLevel, Feature, Millis};
use leveret_queue::set::{KeyMode, QueueConfig};

impl Topology {
    /// Returns whether the cluster's feature level enables a feature.
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.level.has(feature)
    }

    /// Returns whether a replica keeps the epochs of pipes.
    #[must_use]
    pub fn has_pipe_epochs(&self) -> bool {
        self.has(Feature::PipeEpochs)
    }

    /// Returns whether a replica keeps the failed nodes, and counts recoveries.
    #[must_use]
    pub fn records_failures(&self) -> bool {
        self.has(Feature::NodeFailures)
    }

    /// Switches to the rules of a feature level.
    pub(crate) fn enable_level(&mut self, level: ClusterLevel) {
        self.level = self.level.max(level);
        if level.has(Feature::InternalQueuesHaveNoPolicy) {
            // Internal queues lose their policies, as they do on a replica that loads a snapshot.
            self.match_all_policies();
        }
        self.assign_missing_accounts();
        self.version.bump();
    }

    /// Completes a change from the level `before`. The layout must be up to date.
    pub(crate) fn finish_level_change(&mut self, before: ClusterLevel) {
        if !before.has(Feature::Scheduling) && self.has(Feature::Scheduling) {
            // Patterns that needed too many steps match from this level on, as they do on a replica that loads a snapshot.
            self.match_all_policies();
            self.scheduling.pin_spread_queues(&self.queues);
        }
    }
}

/// Returns the user that a declaration names. Only releases before 0.3.0 name one, because later ones authorize before they propose.
pub(crate) fn declaring_user(name: &str) -> Option<Principal> {
    match name {
        "" => None,
        OPERATOR => Some(Principal::operator()),
        _ => Some(Principal::internal(name, Vec::new())),
    }
}

/// Removes the features above `level` from a queue's configuration. `message_ttl` returns the TTL that no retention period shortens.
pub(crate) fn limit_to_level(
    config: &mut QueueConfig,
    level: ClusterLevel,
    message_ttl: impl FnOnce() -> Option<Millis>,
) {
    if !level.has(Feature::RetentionAndDeduplication) {
        config.message_ttl = message_ttl();
        (config.retain, config.deduplication) = (None, None);
    }
    if !level.has(Feature::ReceivingOverHttp) {
        config.receive_limit = None;
    }
    if !level.has(Feature::LimitsAndKeys) {
        (config.limits, config.keys) = Default::default();
    }
    if !level.has(Feature::RefusalOfDuplicates) {
        config.keys = config.keys.map(KeyMode::without_refusals);
    }
    config.backs_off &= level.has(Feature::FailedMessagesStay);
    config.groups &= level.has(Feature::MessageGroups);
    config.fair &= level.has(Feature::FairQueuing);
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
        crate::HOME_ZONE => ClusterLevel::EIGHTH,
        _ if key.starts_with("x-cache-") => ClusterLevel::EIGHTH,
        _ if key.starts_with("ha-") => ClusterLevel::NINTH,
        _ if is_limit_or_keys(key.trim_start_matches("x-")) => ClusterLevel::SEVENTH,
        _ => ClusterLevel::FIRST,
    }
}
