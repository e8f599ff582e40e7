//! The rows of the lists that RabbitMQ's HTTP API has too. A field without a comment has the meaning that it has there.
//!
//! The fields of a flattened `Option` are all present or all absent. `sampled` holds counters and gauges, each with its `…_details`.
//! Serialize a row through a [`Value`], which sorts the keys.

#![allow(missing_docs)]

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::balance::Partition;
use crate::sets::DiskBytes;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueRow {
    pub name: String,
    pub vhost: String,
    pub r#type: String,
    pub node: String,
    pub state: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub exclusive: bool,
    pub paused: bool,
    pub internal: bool,
    pub internal_owner: bool,
    pub arguments: Value,
    pub settings: Value,
    pub effective_policy_definition: Value,
    pub policy: Option<String>,
    pub operator_policy: Option<String>,
    pub storage_version: u8,
    /// The subscription whose backlog the queue holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subscription: Option<QueueSubscription>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub replicas: Option<QueueReplicas>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub counts: Option<QueueCounts>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub statistics: Option<QueueStatistics>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub consumer_tags: Option<QueueConsumerTags>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub details: Option<QueueDetails>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub sampled: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueSubscription {
    pub topic: String,
    pub name: String,
}

/// Absent for a classic queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueReplicas {
    pub leader: Option<String>,
    pub members: Vec<String>,
    pub online: Vec<String>,
}

/// Absent with `disable_stats`, unless `enable_queue_totals` is set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueCounts {
    pub messages: u64,
    pub messages_ready: u64,
    pub messages_unacknowledged: u64,
    pub messages_delayed: u64,
    /// The delivery limit that holds ready messages back.
    pub limited_by: Option<String>,
    /// For how many ms the same deliveries have filled that limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_filled_for: Option<u64>,
    /// True if a partition is in an unavailable broker set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counts_partial: Option<bool>,
}

/// Absent with `disable_stats`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueStatistics {
    pub message_stats: Map<String, Value>,
    pub consumers: u32,
    pub active_consumers: u32,
    pub consumer_utilisation: f64,
    pub consumer_capacity: f64,
    pub messages_ram: u64,
    pub messages_ready_ram: u64,
    pub messages_unacknowledged_ram: u64,
    pub messages_persistent: u64,
    pub messages_paged_out: u64,
    pub messages_dlx: u64,
    pub messages_retained: u64,
    pub message_bytes: u64,
    pub message_bytes_ready: u64,
    pub message_bytes_unacknowledged: u64,
    pub message_bytes_ram: u64,
    pub message_bytes_persistent: u64,
    pub message_bytes_paged_out: u64,
    pub message_bytes_dlx: u64,
    pub memory: u64,
    pub reductions: u64,
    pub reductions_details: Rate,
    /// By reason.
    pub messages_discarded: BTreeMap<String, u64>,
    pub disk_bytes: DiskBytes,
    pub head_message_timestamp: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_pid_details: Option<ConnectionName>,
    /// A number, or `unlimited`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivery_limit: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_files: Option<Map<String, Value>>,
}

/// Null in a list, and absent there with `disable_stats`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueConsumerTags {
    pub exclusive_consumer_tag: Option<String>,
    pub single_active_consumer_tag: Option<String>,
}

/// Absent in a list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueDetails {
    pub consumer_details: Vec<ConsumerRow>,
    pub incoming: Vec<Value>,
    pub deliveries: Vec<Value>,
    /// The number of open connections that have published to the queue.
    pub publishers: u64,
    pub tags: BTreeMap<String, String>,
    pub created_at: Option<u64>,
    pub modified_at: Option<u64>,
    pub partitions: Vec<Partition>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub r#move: Option<QueueMove>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_zone: Option<String>,
    pub pinned: bool,
    pub failover: String,
}

/// The progress of a queue's move to the broker set `to`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueMove {
    pub to: u32,
    pub copied_bytes: u64,
    pub total_bytes: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct Rate {
    pub rate: f64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ConnectionName {
    pub name: String,
    pub peer_host: String,
    pub peer_port: u16,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ConnectionRow {
    pub name: String,
    pub vhost: String,
    pub user: String,
    pub user_who_performed_action: String,
    pub node: String,
    pub protocol: String,
    pub r#type: String,
    pub state: String,
    /// The reason for which an operator has blocked publishing.
    pub held: Option<String>,
    pub connected_at: u64,
    pub host: String,
    pub port: u16,
    pub peer_host: String,
    pub peer_port: u16,
    pub auth_mechanism: String,
    pub timeout: u64,
    pub frame_max: u32,
    pub channel_max: u16,
    pub channels: u32,
    pub client_properties: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_id: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_provided_name: Option<Value>,
    pub ssl: bool,
    pub ssl_protocol: Option<String>,
    pub ssl_key_exchange: Option<String>,
    pub ssl_cipher: Option<String>,
    pub ssl_hash: Option<String>,
    pub peer_cert_subject: Option<String>,
    pub peer_cert_issuer: Option<String>,
    pub peer_cert_serial_number: Option<String>,
    pub peer_cert_validity: Option<String>,
    pub recv_cnt: u64,
    pub send_cnt: u64,
    pub send_pend: u64,
    pub reductions: u64,
    pub reductions_details: Rate,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub sampled: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ChannelRow {
    pub name: String,
    pub vhost: String,
    pub user: String,
    pub user_who_performed_action: String,
    pub node: String,
    pub state: String,
    pub number: u16,
    pub connection_details: ConnectionName,
    pub confirm: bool,
    pub transactional: bool,
    pub prefetch_count: u16,
    pub global_prefetch_count: u16,
    pub consumer_count: usize,
    pub messages_uncommitted: usize,
    pub acks_uncommitted: usize,
    pub messages_unacknowledged: u64,
    pub messages_unconfirmed: u64,
    pub pending_raft_commands: u64,
    pub cached_segments: u64,
    pub reductions: u64,
    pub reductions_details: Rate,
    pub message_stats: Map<String, Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer_details: Option<Vec<ConsumerRow>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publishes: Option<Vec<Value>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deliveries: Option<Vec<Value>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ConsumerRow {
    pub consumer_tag: String,
    pub activity_status: String,
    pub active: bool,
    pub ack_required: bool,
    pub exclusive: bool,
    pub prefetch_count: u32,
    pub arguments: Value,
    pub consumer_timeout: u64,
    pub queue: QueueName,
    pub channel_details: ConsumerChannel,
    /// Null unless the consumer's node has a replica of the queue.
    pub messages_unacknowledged: Option<u64>,
    /// In ms.
    pub oldest_unacknowledged_age: Option<u64>,
    /// Null unless the consumer is the only one on its channel.
    pub ack_rate: Option<f64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct QueueName {
    pub name: String,
    pub vhost: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ConsumerChannel {
    pub name: String,
    pub user: String,
    pub node: String,
    pub connection_name: String,
    pub peer_host: String,
    pub peer_port: u16,
    pub number: u16,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct NodeRow {
    pub name: String,
    pub r#type: String,
    pub role: String,
    pub zone: Option<String>,
    pub running: bool,
    #[serde(flatten)]
    pub report: NodeReport,
}

/// What a node reports about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct NodeReport {
    pub being_drained: bool,
    pub partitions: Vec<String>,
    pub enabled_plugins: Vec<String>,
    /// Bytes by category, or `not_available`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Value>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub process: Option<NodeProcess>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub sampled: Map<String, Value>,
}

/// Absent if the node does not respond. That is recognised by missing fields, so a new field needs `#[serde(default)]`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct NodeProcess {
    pub os_pid: String,
    pub processors: usize,
    pub uptime: u64,
    pub run_queue: u64,
    pub fd_total: u64,
    pub sockets_total: u64,
    pub proc_total: u64,
    pub mem_limit: u64,
    pub disk_free_limit: u64,
    pub net_ticktime: u64,
    pub mem_alarm: bool,
    pub disk_free_alarm: bool,
    pub mem_calculation_strategy: String,
    pub rates_mode: String,
    pub db_dir: String,
    pub config_files: Vec<PathBuf>,
    pub log_files: Vec<String>,
    pub applications: Vec<Value>,
    pub auth_mechanisms: Vec<Value>,
    pub cluster_links: Vec<Value>,
    pub exchange_types: Value,
    pub contexts: Value,
    pub metrics_gc_queue_length: Map<String, Value>,
    pub ra_open_file_metrics: Map<String, Value>,
    pub rabbitmq_version: String,
    pub leveret_version: String,
    pub erlang_version: String,
    pub erlang_full_version: String,
    pub crypto_lib_version: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ExchangeRow {
    pub name: String,
    pub vhost: String,
    pub r#type: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    pub arguments: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_stats: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages_delayed: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incoming: Option<Vec<Value>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outgoing: Option<Vec<Value>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct BindingRow {
    pub source: String,
    pub vhost: String,
    pub destination: String,
    pub destination_type: String,
    pub routing_key: String,
    pub arguments: Value,
    /// Absent in definitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub properties_key: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct VhostRow {
    pub name: String,
    pub description: String,
    pub default_queue_type: String,
    pub tags: Vec<String>,
    pub tracing: bool,
    pub protected_from_deletion: bool,
    /// The account ID for SQS and SNS.
    pub account: Option<String>,
    pub metadata: Value,
    pub cluster_state: Map<String, Value>,
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub sampled: Map<String, Value>,
}

/// A link has the fields of an exchange or those of a queue, as its `type` says.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct FederationLinkRow {
    pub id: String,
    pub node: String,
    pub vhost: String,
    pub r#type: String,
    pub upstream: String,
    pub uri: String,
    pub status: String,
    pub timestamp: String,
    pub forwarded: u64,
    /// The messages that wait at the upstream or are in flight. Known only while the link runs.
    pub lag: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upstream_exchange: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upstream_queue: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer_tag: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_connection: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_channel: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct UserRow {
    pub name: String,
    pub password_hash: String,
    pub hashing_algorithm: String,
    pub tags: Vec<String>,
    pub limits: Value,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct PermissionRow {
    pub user: String,
    pub vhost: String,
    pub configure: String,
    pub write: String,
    pub read: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct TopicPermissionRow {
    pub user: String,
    pub vhost: String,
    pub exchange: String,
    pub write: String,
    pub read: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct PolicyRow {
    pub vhost: String,
    pub name: String,
    pub pattern: String,
    #[serde(rename = "apply-to")]
    pub apply_to: String,
    pub definition: Value,
    pub priority: i64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ParameterRow {
    pub component: String,
    pub vhost: String,
    pub name: String,
    pub value: Value,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct GlobalParameterRow {
    pub name: String,
    pub value: Value,
}

/// The limits of a virtual host or of a user.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct LimitRow {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    pub value: Value,
}
