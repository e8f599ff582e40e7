//! The overview, feature flags, deprecated features and logins. A field without a comment has RabbitMQ's meaning.
//!
//! The overview's optional fields are absent with `disable_stats`. Serialize it through a [`Value`], which sorts the keys.

#![allow(missing_docs)]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The cluster's versions, totals and listeners.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct Overview {
    pub node: String,
    pub cluster_name: String,
    pub cluster_tags: BTreeMap<String, String>,
    pub node_tags: BTreeMap<String, String>,
    pub product_name: String,
    pub product_version: String,
    pub management_version: String,
    pub rabbitmq_version: String,
    /// Leveret's own release. The other versions are those that the node advertises to clients.
    pub leveret_version: String,
    pub erlang_version: String,
    pub erlang_full_version: String,
    pub crypto_lib_version: String,
    pub release_series_support_status: String,
    pub rates_mode: String,
    pub sample_retention_policies: SampleRetention,
    pub exchange_types: Value,
    pub default_queue_type: String,
    pub disable_stats: bool,
    pub enable_queue_totals: bool,
    pub is_op_policy_updating_enabled: bool,
    pub require_definition_json_extension: bool,
    pub object_totals: ObjectTotals,
    /// Empty unless the user has the tag `monitoring` or `administrator`.
    pub listeners: Vec<ListenerRow>,
    /// Empty in the same cases as `listeners`.
    pub contexts: Vec<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_stats: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub churn_rates: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_totals: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statistics_db_event_queue: Option<u64>,
}

/// The periods for which samples are kept, in seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct SampleRetention {
    pub global: Vec<u64>,
    pub basic: Vec<u64>,
    pub detailed: Vec<u64>,
}

/// The numbers of objects in the virtual hosts that the user can see.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ObjectTotals {
    pub connections: u64,
    pub queues: u64,
    pub exchanges: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub channels: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumers: Option<u64>,
}

/// A port on which a node accepts connections.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ListenerRow {
    pub node: String,
    pub protocol: String,
    pub ip_address: String,
    pub port: u16,
    pub socket_opts: Value,
    pub tls: bool,
}

/// A feature flag of RabbitMQ, or a feature level.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct FeatureFlag {
    pub name: String,
    pub desc: String,
    pub doc_url: String,
    pub state: String,
    pub stability: String,
    pub require_level: String,
    pub experiment_level: String,
    pub callbacks: Vec<String>,
    pub provided_by: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct DeprecatedFeature {
    pub name: String,
    pub desc: String,
    pub doc_url: String,
    pub state: String,
    pub deprecation_phase: String,
    pub provided_by: String,
}

shapes! {
    /// The response of `GET /api/whoami`.
    Identity {
        name: String, tags: Vec<String>, is_internal_user: bool,
        /// In minutes.
        #[serde(skip_serializing_if = "Option::is_none")] #[cfg_attr(test, ts(optional))] login_session_timeout: Option<u32>
    }
    /// A node's authentication attempts over one protocol.
    LoginAttempts { protocol: String, auth_attempts: u64, auth_attempts_failed: u64, auth_attempts_succeeded: u64 }
}
