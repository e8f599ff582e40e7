//! The rows of SNS and CMQ topics, of MQTT and of the stream protocol. Times are in ms since the Unix epoch.
#![allow(missing_docs)]

use std::collections::BTreeMap;

use serde_json::Value;

use crate::rows::QueueName;

shapes! {
    TopicRow {
        name: String, vhost: String, routing: String, fifo: bool, max_message_size: Option<u64>, tags: BTreeMap<String, String>,
        owner: String, created_at: Option<u64>, subscriptions: usize
    }
    /// `queue` and `delivery_stats` are null if the subscription is a plain binding. The counts are also null if its queue is unreachable.
    SubscriptionRow {
        name: String, topic: String, vhost: String, state: String, protocol: String, endpoint: String, format: String, retry: String,
        filter_tags: Vec<String>, binding_keys: Vec<String>, filter_policy: Option<String>, filter_policy_scope: String,
        dead_letter_queue: Option<String>, owner: String, created_at: Option<u64>, queue: Option<String>, delivery_stats: Value,
        messages: Option<u64>, messages_ready: Option<u64>, messages_unacknowledged: Option<u64>
    }

    /// `name` is the client ID. A session without `expiry_interval_ms` never expires.
    MqttSessionRow {
        vhost: String, name: String, state: String, node: Option<String>, expiry_interval_ms: Option<u64>, expires_at: Option<u64>,
        will: Option<MqttWillRow>, subscription_count: usize
    }
    MqttWillRow { topic: String, retain: bool, delay_ms: u64 }
    MqttSessionDetails { #[serde(flatten)] row: MqttSessionRow, subscriptions: Vec<MqttSubscriptionRow> }
    MqttSubscriptionRow { filter: String, qos: u8, queue: String }
    /// `name` is the topic.
    RetainedRow { vhost: String, name: String, qos: u8, payload_bytes: u32, expires_at: Option<u64> }
    RetainedDetails { #[serde(flatten)] row: RetainedRow, payload: String, payload_encoding: String, properties: Value }

    /// The fields that stream publishers and stream consumers share.
    StreamMember { stream: String, queue: QueueName, node: String, connection_details: StreamConnection }
    StreamConnection { name: String, user: String, node: String, peer_host: String, peer_port: u16 }
    StreamPublisherRow {
        #[serde(flatten)] member: StreamMember, publisher_id: u8, reference: String, published: u64, confirmed: u64, errored: u64
    }
    StreamConsumerRow {
        #[serde(flatten)] member: StreamMember, subscription_id: u8, credits: u64, consumed: u64, offset: u64, offset_lag: u64,
        active: bool, activity_status: String, properties: Value
    }
    /// A stream's stored offsets and the last publishing IDs of its publishers, by reference.
    StreamTracking { offsets: BTreeMap<String, u64>, writers: BTreeMap<String, u64> }
}
