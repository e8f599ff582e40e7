//! The responses that browse, trace and rewind messages. All times are in milliseconds since the Unix epoch.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A page of `GET /api/leveret/queues/VHOST/QUEUE/messages`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessagePage {
    /// The messages, with their properties and headers.
    pub items: Vec<Value>,
    /// The `skip` parameter for the next page. The last page has none.
    pub next: Option<u64>,
    /// The number of messages that could not be read, if there were any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<u64>,
    /// The unavailable broker sets whose partitions were left out, if there were any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped_sets: Vec<u32>,
}

/// A page of `GET /api/leveret/trace/VHOST`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TracePage {
    /// The events. Their fields depend on their kind.
    pub items: Vec<Value>,
    /// The `since` parameter for the next page. The last page has none.
    pub next: Option<u64>,
    /// Whether events of the listed messages are missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// The response to `POST /api/leveret/queues/VHOST/QUEUE/rewind`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
    pub copy: Option<RewindCopy>,
}

/// The copy that a rewind request started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
