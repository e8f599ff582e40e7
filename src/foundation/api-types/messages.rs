//! The responses that get, browse, change and rewind messages. All times are in milliseconds since the Unix epoch.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::rows::ConsumerRow;

/// A message of `POST /api/queues/VHOST/QUEUE/get`. The fields have the meaning that they have in RabbitMQ's HTTP API.
#[allow(missing_docs)]
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct MessageRow {
    pub exchange: String,
    pub routing_key: String,
    pub redelivered: bool,
    pub properties: Value,
    pub payload: String,
    pub payload_encoding: String,
    pub payload_bytes: u64,
    /// Absent for a browsed message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_count: Option<u32>,
}

/// A message that was read without being consumed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct BrowsedMessage {
    /// Its route, properties and body.
    #[serde(flatten)]
    pub message: MessageRow,
    /// Its position in the log. The broker set and the position together identify it in the queue.
    pub position: String,
    /// Its broker set. Absent between nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<u32>,
    /// The time at which it entered the queue.
    pub published_at: u64,
    /// The number of its deliveries.
    pub acquired_count: u32,
    /// The number of its failed deliveries.
    pub delivery_count: u32,
    /// The deadline of its lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leased_until: Option<u64>,
    /// The end of its delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub visible_at: Option<u64>,
    /// Its expiry, if it is neither leased nor delayed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// The reason why it was dead-lettered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The ID of the consumer that holds it. Present only between nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, ts(skip))]
    pub holder: Option<u64>,
    /// Present if it has a holder. Null unless the holder is a consumer that the user may see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, ts(optional))]
    pub consumer: Option<Option<ConsumerRow>>,
}

/// A page of `GET /api/leveret/queues/VHOST/QUEUE/messages`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct MessagePage {
    /// The messages.
    pub items: Vec<BrowsedMessage>,
    /// The `skip` parameter for the next page. The last page has none.
    pub next: Option<u64>,
    /// The number of messages that could not be read, if there were any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<u64>,
    /// The unavailable broker sets whose partitions were left out, if there were any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_sets: Vec<u32>,
}

shapes! {
    /// The response to `POST /api/queues/VHOST/QUEUE/cancel` or `reschedule`.
    ChangedMessages {
        /// The number of messages that had the key.
        messages: u64
    }
    /// The response to `POST /api/exchanges/VHOST/EXCHANGE/publish`.
    #[allow(missing_docs)]
    PublishedMessage { routed: bool }
    /// The response to `POST /api/leveret/queues/VHOST/QUEUE/messages`. It names each message as the request did.
    #[allow(missing_docs)]
    MessageActionResult { done: u64, missing: Vec<Value>, kept: Vec<KeptMessage> }
    /// A message that stays in the queue, because the action failed.
    #[allow(missing_docs)]
    KeptMessage { message: Value, reason: String }
}

/// The response to `POST /api/leveret/queues/VHOST/QUEUE/rewind`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct RewindResult {
    /// The number of messages that are ready again, or that an undo removed.
    pub messages: u64,
    /// The total size of their bodies.
    pub message_bytes: u64,
    /// The publish time of the oldest of them.
    pub first_published_at: Option<u64>,
    /// The publish time of the newest of them.
    pub last_published_at: Option<u64>,
    /// Whether the request only reported its effect.
    pub dry_run: bool,
    /// Present if the request copies the messages instead of rewinding the queue.
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub copy: Option<RewindCopy>,
}

/// The copy that a rewind request started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct RewindCopy {
    /// The name of the shovel that copies the messages.
    pub shovel: String,
    /// The number of retained messages that it examines.
    #[serde(default)]
    pub messages_retained: u64,
    /// The time from which it examines them.
    #[serde(default)]
    pub kept_since: u64,
}
