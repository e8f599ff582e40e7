//! The documents of `/api/leveret/migration`, which `leveret migrate` uses.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The options of a migration.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MigrationRequest {
    /// The URL of the source's management API, with the credentials of an administrator.
    pub from: String,
    /// The source's AMQP URI. The default has the host and credentials of `from`.
    pub amqp: Option<String>,
    /// The CA certificates that verify the source, on every node. The default is the host's.
    pub cacertfile: Option<String>,
    /// A regular expression for the queues whose order must be kept. Queues with a single active consumer always are.
    pub ordered: Option<String>,
    /// Whether to copy the messages of streams.
    pub streams: bool,
    /// The seconds without messages or clients after which the migration, or its abort, ends.
    pub quiet_period: u64,
    /// Whether only to check the source.
    pub dry_run: bool,
    /// The operator's confirmation that the nodes in [`MigrationStatus::uncounted_nodes`] have no delayed messages. Earlier releases refuse
    /// a request with this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_delayed_messages: bool,
}

impl Default for MigrationRequest {
    fn default() -> Self {
        Self {
            from: String::new(),
            amqp: None,
            cacertfile: None,
            ordered: None,
            streams: false,
            quiet_period: 60,
            dry_run: false,
            no_delayed_messages: false,
        }
    }
}

/// The result of checking a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationCheck {
    /// A description of the source and its contents.
    pub summary: String,
    /// The problems that prevent a migration.
    pub errors: Vec<String>,
    /// Differences, and other matters that need the operator's attention.
    pub warnings: Vec<String>,
}

/// The phase of a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationPhase {
    /// Messages move from the source to this cluster.
    #[default]
    Running,
    /// Messages move back to the source.
    Aborting,
    /// The source is empty and has no clients.
    Finished,
    /// This cluster has returned all messages and has no clients.
    Aborted,
}

impl MigrationPhase {
    /// Returns whether nothing moves any more.
    #[must_use]
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Finished | Self::Aborted)
    }
}

/// The progress of a migration, and at its end the report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationStatus {
    /// The start time in ms since the Unix epoch, which identifies the migration.
    pub started_at: u64,
    /// The source's URL, without credentials.
    pub source: String,
    /// Its phase.
    pub phase: MigrationPhase,
    /// Whether it was interrupted in this cluster. The counts of moved messages then lack the last seconds before that.
    pub resumed: bool,
    /// The time at which it will end unless a message or client appears, in ms since the Unix epoch.
    pub ends_at: Option<u64>,
    /// The reason why the source cannot be read at the moment.
    pub error: Option<String>,
    /// The definitions that could not be copied.
    pub problems: Vec<String>,
    /// The clients that have not moved yet.
    pub clients: Vec<String>,
    /// The messages that wait in the source's delayed-message exchanges, or in this cluster's during an abort.
    pub delayed: u64,
    /// The source's nodes whose delayed messages cannot be counted. The migration does not end by itself while there are any.
    pub uncounted_nodes: Vec<String>,
    /// At the end: the messages that have stayed on the side that was left, in words.
    pub left_behind: Vec<String>,
    /// Every queue of the source.
    pub queues: Vec<MigratedQueue>,
}

/// The counts of a queue on one side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SideCounts {
    /// Messages that wait for a consumer.
    pub ready: u64,
    /// Messages that are delivered and not acknowledged.
    pub unacknowledged: u64,
    /// Consumers, without the migration's own.
    pub consumers: u64,
}

/// One queue of a migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigratedQueue {
    /// Its vhost.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// Its current activity.
    pub state: QueueState,
    /// Its counts at the source.
    pub source: SideCounts,
    /// Its counts in this cluster.
    pub here: SideCounts,
    /// The messages that were moved to this cluster.
    pub moved: u64,
    /// The messages that an abort has moved back.
    pub returned: u64,
    /// How many of both had been delivered before, so that they may be duplicates.
    pub redelivered: u64,
    /// For a stream: a message's offset here minus its offset at the source.
    pub offset_difference: Option<i64>,
    /// For a stream: the source's offset from which copying continues.
    pub next_offset: Option<i64>,
    /// The size of the source's next message, if it did not fit below the queue's `max-length-bytes`.
    pub next_message_bytes: Option<u64>,
    /// Whether its messages are left to expire at the source, unless a consumer in this cluster wants them.
    pub waits_for_expiry: bool,
    /// If their own TTLs are the reason: the time by which those that were seen have expired, in ms since the Unix epoch.
    pub expires_by: Option<u64>,
    /// For the queue of an MQTT session or a STOMP subscription: the ID of its copy in this cluster.
    pub session_queue_id: Option<u64>,
}

/// The activity of a queue in a migration. Stored jobs and the HTTP API have it as its displayed text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum QueueState {
    /// The migration has not examined the queue yet.
    #[default]
    Unknown,
    /// The queue's node at the source is down, or the queue lacks a quorum there.
    Unavailable,
    /// The queue is a stream whose messages the migration does not copy.
    UncopiedStream,
    /// The source no longer has the queue.
    Deleted,
    /// The operator has forced the migration to end.
    Ended,
    /// The migration leaves the queue at the source, for this reason.
    Skipped(String),
    /// The migration retries after this error.
    Failed(String),
    /// Any other activity, in words.
    Other(String),
}

impl fmt::Display for QueueState {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => Ok(()),
            Self::Unavailable => out.write_str("failed: it is unavailable at the source"),
            Self::UncopiedStream => out.write_str("stream: not copied"),
            Self::Deleted => out.write_str("deleted at the source"),
            Self::Ended => out.write_str("ended by the operator"),
            Self::Skipped(reason) => write!(out, "skipped: {reason}"),
            Self::Failed(error) => write!(out, "failed: {error}"),
            Self::Other(text) => out.write_str(text),
        }
    }
}

impl From<QueueState> for String {
    fn from(state: QueueState) -> Self {
        state.to_string()
    }
}

impl From<String> for QueueState {
    fn from(text: String) -> Self {
        use QueueState::{Deleted, Ended, Unavailable, UncopiedStream, Unknown};
        let fixed = [Unknown, Unavailable, UncopiedStream, Deleted, Ended];
        let known = fixed.into_iter().find(|state| text == state.to_string());
        known.unwrap_or_else(|| match text.split_once(": ") {
            Some(("skipped", reason)) => Self::Skipped(reason.to_owned()),
            Some(("failed", error)) => Self::Failed(error.to_owned()),
            _ => Self::Other(text),
        })
    }
}

impl SideCounts {
    /// Returns the number of ready and unacknowledged messages.
    #[must_use]
    pub fn messages(self) -> u64 {
        self.ready + self.unacknowledged
    }
}
