//! The events of the message trace. Serialize them through a [`Value`], which sorts the keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A page of `GET /api/leveret/trace/VHOST`, or of the events that one node sends to another.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct TracePage {
    /// The events, in time order.
    pub items: Vec<TraceEvent>,
    /// The `since` parameter for the next page. The last page has none.
    pub next: Option<u64>,
    /// Whether events of the listed messages are missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// An event of a message or of a queue. Its kind decides which fields it has. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS), ts(optional_fields))]
#[serde(default)]
pub struct TraceEvent {
    /// The time of the event.
    pub time: u64,
    /// Its kind, such as `published` or `acked`.
    pub event: String,
    /// The message's `x-message-uid`. An event of a whole queue has it only in a message's timeline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The node that recorded the event. The node that merges the traces adds it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether the event was inferred from a deadline instead of being recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub implied: Option<bool>,
    /// The virtual host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
    /// The exchange to which the message was published.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    /// The routing key with which it was published.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// The queue in which the event happened.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The queues to which the message was routed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queues: Option<Vec<String>>,
    /// The message TTL of each of those queues that has one, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_ttl: Option<BTreeMap<String, u64>>,
    /// The size of the message's body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_bytes: Option<u64>,
    /// The user who caused the event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The name of that user's connection, made of its two addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// The name that the client gave to its connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The channel number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub channel: Option<u64>,
    /// The tag of the consumer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer_tag: Option<String>,
    /// Whether the message was delivered before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redelivered: Option<bool>,
    /// The lease, in the form `CONSUMER.NUMBER`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// The lease's deadline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leased_until: Option<u64>,
    /// The reason for the event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The number of messages that a purge or a rewind affected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages: Option<u64>,
    /// The publish time of the oldest message that a rewind affected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_published_at: Option<u64>,
    /// The message's properties and headers.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub properties: Value,
    /// The fields that only a newer release knows, which are passed on unchanged.
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub unknown: Map<String, Value>,
}

impl TraceEvent {
    /// Returns the queues to which the message was routed, and the queue in which the event happened.
    pub fn all_queues(&self) -> impl Iterator<Item = &str> {
        let routed_to = self.queues.iter().flatten();
        routed_to.chain(&self.queue).map(String::as_str)
    }
}
