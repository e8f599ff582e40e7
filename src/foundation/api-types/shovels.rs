//! The rows of `GET /api/shovels`, which also show the progress of a redrive or of a copy of retained messages.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The status of a shovel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ShovelRow {
    /// The node that runs it.
    pub node: String,
    /// The time at which it entered its state.
    pub timestamp: String,
    /// Its name.
    pub name: String,
    /// Its virtual host.
    pub vhost: String,
    /// `static` or `dynamic`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its state, with the fields of that state.
    #[serde(flatten)]
    pub state: ShovelRowState,
}

/// The state of a shovel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ShovelRowState {
    /// It forwards messages.
    Running(RunningShovel),
    /// It has failed.
    Terminated {
        /// The cause of the failure.
        #[serde(default)]
        reason: String,
    },
    /// It is connecting. A state that only a newer release knows is read as this one.
    #[default]
    #[serde(other)]
    Starting,
}

impl ShovelRowState {
    /// Returns RabbitMQ's name for the state.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running(_) => "running",
            Self::Terminated { .. } => "terminated",
        }
    }
}

/// The endpoints and progress of a running shovel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct RunningShovel {
    /// The source's URI, without credentials.
    pub src_uri: String,
    /// The destination's URI, without credentials.
    pub dest_uri: String,
    /// The source's protocol.
    pub src_protocol: String,
    /// The destination's protocol.
    pub dest_protocol: String,
    /// Whether the shovel had to declare its source queue.
    pub src_queue_declared: bool,
    /// Whether it had to declare its destination queue.
    pub dest_queue_declared: bool,
    /// `blocked` if the destination blocks it, and otherwise `running`.
    pub blocked_status: String,
    /// A likely mistake in its definition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The number of messages that it has yet to examine.
    pub remaining: Remaining,
    /// The number of messages in flight.
    pub pending: u64,
    /// The number of messages that it has forwarded.
    pub forwarded: u64,
    /// The number of messages that it has examined, including those that its filter skipped.
    pub examined: u64,
    /// The queues, exchanges and routing keys of its definition, under keys such as `src_queue`.
    #[serde(flatten)]
    #[cfg_attr(test, ts(skip))]
    pub places: Map<String, Value>,
}

/// The result of a shovel that has ended, in `GET /api/leveret/shovels/VHOST`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct EndedShovel {
    /// Its virtual host.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The node that ran it.
    pub node: String,
    /// The time at which it ended, in milliseconds since the Unix epoch.
    pub ended_at: u64,
    /// Whether it was stopped before it had finished.
    pub stopped: bool,
    /// The number of messages that it forwarded.
    pub forwarded: u64,
    /// The number of messages that it examined and left in the source.
    pub skipped: u64,
}

/// The number of messages after which a shovel ends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(untagged)]
pub enum Remaining {
    /// It ends after this many.
    Count(u64),
    /// It does not end. The text is `unlimited`.
    Unlimited(String),
}

impl Remaining {
    /// Returns the number, if there is a limit.
    #[must_use]
    pub const fn count(&self) -> Option<u64> {
        match self {
            Self::Count(count) => Some(*count),
            Self::Unlimited(_) => None,
        }
    }
}

impl From<Option<u64>> for Remaining {
    fn from(count: Option<u64>) -> Self {
        count.map_or_else(|| Self::Unlimited("unlimited".to_owned()), Self::Count)
    }
}

impl Default for Remaining {
    fn default() -> Self {
        None.into()
    }
}
