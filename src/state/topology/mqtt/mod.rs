//! The topology's part of MQTT: each vhost's [shards], and the members of [shared] subscriptions. Other subscriptions are bindings.
//!
//! The sessions and retained messages of feature level 6 are in [`crate::legacy::mqtt`].

mod codec;
mod shards;
mod shared;
#[cfg(test)]
mod test;

use std::collections::BTreeMap;

use bytes::Bytes;
use sha2::{Digest, Sha256};

pub use self::shards::MqttShards;
pub(crate) use self::shards::SHARD_PREFIX;
pub(crate) use self::shared::SharedSubscriptions;
use crate::QueueRecord;
use crate::legacy::mqtt::LegacyMqttState;
use leveret_amqp::AMQPValue;
use leveret_amqp::value::{as_text, long_string};
use leveret_base::coding::{CodecError, Reader};
use leveret_base::{Millis, PipeId, QueueId, SessionId, SetId};
use leveret_queue::set::mqtt::{MqttMessage, MqttWill, RetainedLimits};

const QUEUE_NAME_BYTES_MAX: usize = 255;

/// A vhost and a client ID.
pub type MqttSessionKey = (String, String);

/// A change that an owner makes to its session.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of the record")]
pub enum MqttSessionChange {
    /// Takes the session over, or creates it. A clean start first deletes it with its queues.
    Connect {
        node: PipeId,
        clean_start: bool,
        expiry: Option<Millis>,
        will: Option<Box<MqttWill>>,
    },
    /// Gives the session up. Without `flows`, the stored ones stay.
    Disconnect {
        expiry: Option<Millis>,
        discards_will: bool,
        flows: Option<Bytes>,
    },
    /// Tells the owner to leave, so that it can finish its last packets before another connection takes the session.
    AskOwnerToLeave,
    /// Replaces the packet identifiers in flight.
    SaveFlows(Bytes),
    /// Joins a shared subscription, or with `None` leaves it. Its queue is deleted when the last session leaves.
    Share {
        queue: String,
        subscription: Option<Bytes>,
    },
}

/// A change of the MQTT state. Reply: `Removed`, or `Failed`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MqttCommand {
    /// Fails with `ResourceLocked` unless it connects, asks the owner to leave, or comes from the session's owner.
    Session(MqttSessionKey, SessionId, MqttSessionChange),
    /// Replaces a topic's retained message in a vhost. An empty body deletes it. Beyond the limits it is deleted too, and the command fails
    /// with `ResourceError`.
    Retain(String, MqttMessage, RetainedLimits),
    /// Handles the deadlines that have passed.
    Expire,
    /// Forgets these due wills.
    WillsPublished(Vec<u64>),
    /// Creates a vhost's shards, one in each of these broker sets, unless it has some. This and the next commands need feature level 7.
    CreateShards(String, Vec<SetId>),
    /// Reports that the shards which begin with this queue exist and have imported their vhost's state, which is then dropped here.
    OpenShards(String, QueueId),
    /// Joins the shared subscription with this queue, or with `None` leaves it.
    Share(MqttSessionKey, String, Option<Bytes>),
    /// Deletes the queues and shared subscriptions of a session that has ended. Those that were created since the topology had this
    /// next queue ID stay, because they may belong to a later session.
    EndSession(MqttSessionKey, QueueId),
    /// Adds [`mqtt_client_id_argument`] to the queues of a session, which an operator may have declared or imported without it.
    AddClientId(MqttSessionKey),
}

/// Shortens a name that a queue cannot have, and keeps it unique.
fn queue_name(prefix: &str, name: &str, suffix: &str) -> String {
    let room = QUEUE_NAME_BYTES_MAX - prefix.len() - suffix.len();
    if name.len() <= room {
        return format!("{prefix}{name}{suffix}");
    }
    let hash: String = Sha256::digest(name)
        .iter()
        .take(16)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let end = (0..=room - hash.len())
        .rfind(|end| name.is_char_boundary(*end))
        .unwrap_or(0);
    format!("{prefix}{}{hash}{suffix}", &name[..end])
}

const SESSION_QUEUE_PREFIX: &str = "mqtt-subscription-";
const SHARED_QUEUE_PREFIX: &str = "mqtt-shared-";
pub(crate) const CLIENT_ID_ARGUMENT: &str = "x-mqtt-client-id";

/// Returns whether the queue with this name is deleted when its sessions end.
pub(crate) fn ends_with_sessions(queue: &str) -> bool {
    queue.starts_with(SESSION_QUEUE_PREFIX) || queue.starts_with(SHARED_QUEUE_PREFIX)
}

/// Returns whether the queue with this name serves subscriptions that can have QoS 2.
pub(crate) fn may_deliver_at_qos_2(queue: &str) -> bool {
    queue.starts_with(SHARED_QUEUE_PREFIX)
        || (queue.starts_with(SESSION_QUEUE_PREFIX) && queue.ends_with("qos1"))
}

/// Returns the names of a session's queues for QoS 0, and for QoS 1 and 2. They are RabbitMQ's.
#[must_use]
pub fn mqtt_queue_names(client_id: &str) -> [String; 2] {
    ["qos0", "qos1"].map(|suffix| queue_name(SESSION_QUEUE_PREFIX, client_id, suffix))
}

/// A shortened name ends at a character boundary, so it may be a few bytes below the limit.
fn may_be_shortened(client_id: &str) -> bool {
    SESSION_QUEUE_PREFIX.len() + client_id.len() + "qos0".len()
        > QUEUE_NAME_BYTES_MAX - char::MAX.len_utf8()
}

/// Returns the argument that a session's queues need if their names may not hold the whole client ID.
#[must_use]
pub fn mqtt_client_id_argument(client_id: &str) -> Option<(&'static str, AMQPValue)> {
    may_be_shortened(client_id).then(|| (CLIENT_ID_ARGUMENT, long_string(client_id)))
}

/// Returns the ID of the client to whose session a queue belongs.
fn client_id_of(queue: &QueueRecord) -> Option<&str> {
    let rest = queue.name.strip_prefix(SESSION_QUEUE_PREFIX)?;
    let named = rest
        .strip_suffix("qos0")
        .or_else(|| rest.strip_suffix("qos1"));
    let stated = crate::table::lookup(&queue.arguments, CLIENT_ID_ARGUMENT).and_then(as_text);
    stated
        .filter(|client_id| mqtt_queue_names(client_id).contains(&queue.name))
        .or(named.filter(|client_id| !may_be_shortened(client_id)))
}

/// Returns the name of the queue for `$share/GROUP/FILTER`, given `GROUP/FILTER`.
#[must_use]
pub fn mqtt_shared_queue_name(group_and_filter: &str) -> String {
    queue_name(SHARED_QUEUE_PREFIX, group_and_filter, "")
}

/// MQTT's state in the topology.
#[derive(Debug, Default)]
pub struct MqttState {
    shared: SharedSubscriptions,
    shards: BTreeMap<String, MqttShards>,
    pub(crate) legacy: LegacyMqttState,
}

impl MqttState {
    /// Returns the sessions, wills and retained messages that no shard has imported.
    #[must_use]
    pub fn legacy(&self) -> &LegacyMqttState {
        &self.legacy
    }

    /// Forgets a deleted vhost. Its connections are closed elsewhere, and their wills have nowhere to go.
    pub(crate) fn remove_vhost(&mut self, name: &str) {
        self.shards.remove(name);
        self.shared.remove_vhost(name);
        self.legacy.remove_vhost(name);
    }

    /// Encodes the section of feature level 6.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.legacy.encode(&self.shared, out);
    }

    pub(crate) fn decode(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        self.legacy.decode(&mut self.shared, reader)
    }
}
