//! The topology's part of MQTT: each vhost's [shards], and the members of [shared] subscriptions. Other subscriptions are bindings.
//!
//! At feature level 6, the topology also holds the sessions, wills and retained messages. Their commands do not change its version unless
//! they delete a queue. From level 7 on, those commands fail, and the state stays only until its vhost's shards have imported it.
//!
//! Invariants:
//! - A session has at most one owner, and only the owner's commands change it.
//! - A session without an owner has an entry in `deadlines`, unless it never expires and has no will.
//! - A will leaves its session and enters `due_wills` in one step, so it is never both cancelled and published.

mod apply;
mod codec;
mod retained;
mod shards;
mod shared;
#[cfg(test)]
mod test;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use sha2::{Digest, Sha256};

use self::retained::RetainedMessages;
pub use self::shards::MqttShards;
pub(crate) use self::shards::SHARD_PREFIX;
use self::shared::SharedSubscriptions;
use crate::QueueRecord;
use leveret_amqp::AMQPValue;
use leveret_amqp::value::{as_text, long_string};
use leveret_base::{Millis, PipeId, QueueId, SessionId, SetId, Timestamp};
use leveret_queue::set::mqtt::{MqttMessage, MqttSessionRecord, MqttWill, RetainedLimits};

/// The number of displaced owners that nodes can look up. A node that falls further behind checks all its connections.
const DISPLACED_MAX: usize = 4096;
/// The most deadlines that one command handles.
const DEADLINES_PER_COMMAND_MAX: usize = 512;
const QUEUE_NAME_BYTES_MAX: usize = 255;

/// A vhost and a client ID.
pub type MqttSessionKey = (String, String);
/// The numbers of displaced owners and of wills so far, the next deadline, and the number of vhosts with shards.
pub type MqttProgress = (u64, u64, Option<Timestamp>, usize);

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

/// The sessions, wills and retained messages of all vhosts.
#[derive(Debug, Default)]
pub struct MqttState {
    sessions: BTreeMap<MqttSessionKey, MqttSessionRecord>,
    retained: RetainedMessages,
    /// Wills to publish, with their vhosts, by a rising number.
    due_wills: BTreeMap<u64, (String, MqttWill)>,
    next_will: u64,
    deadlines: BTreeSet<(Timestamp, MqttSessionKey)>,
    shared: SharedSubscriptions,
    shards: BTreeMap<String, MqttShards>,
    /// The most recent owners that lost their session, and the number of all.
    displaced: VecDeque<SessionId>,
    displaced_count: u64,
    /// The time of the command that is being applied.
    pub(crate) now: Timestamp,
}

impl MqttState {
    /// Returns a session.
    #[must_use]
    pub fn session(&self, key: &MqttSessionKey) -> Option<&MqttSessionRecord> {
        self.sessions.get(key)
    }

    /// Returns a vhost's sessions by client ID.
    pub fn sessions_of<'a>(
        &'a self,
        vhost: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a MqttSessionRecord)> {
        let from_vhost = self.sessions.range((vhost.to_owned(), String::new())..);
        from_vhost
            .map_while(move |((of, id), record)| (of == vhost).then_some((id.as_str(), record)))
    }

    /// Returns whether a connection owns a session.
    #[must_use]
    pub fn is_owner(&self, key: &MqttSessionKey, session: SessionId) -> bool {
        self.session(key)
            .is_some_and(|record| record.is_owned_by(session))
    }

    /// Returns the numbers of sessions, of retained messages, and of their bytes.
    #[must_use]
    pub fn totals(&self) -> [u64; 3] {
        let [messages, bytes] = self.retained.totals();
        [self.sessions.len() as u64, messages, bytes]
    }

    /// Returns a vhost's retained messages from the topic `first` on, in order, each with the time of its expiry.
    pub fn retained_from<'a>(
        &'a self,
        vhost: &str,
        first: &str,
    ) -> impl Iterator<Item = (&'a MqttMessage, Option<Timestamp>)> + use<'a> {
        self.retained.from(vhost, first)
    }

    /// Returns the wills that are waiting to be published, with their numbers and vhosts.
    pub fn due_wills(&self) -> impl Iterator<Item = (u64, &str, &MqttWill)> {
        self.due_wills
            .iter()
            .map(|(number, (vhost, will))| (*number, vhost.as_str(), will))
    }

    /// Returns the time from which [`MqttCommand::Expire`] has something to do.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(self.retained.next_expiry())
            .min()
    }

    /// Returns the number of owners that have been displaced so far, and those after the first `seen`, if all of them are still known.
    #[must_use]
    pub fn displaced_since(&self, seen: u64) -> (u64, Option<Vec<SessionId>>) {
        let new = self
            .displaced_count
            .checked_sub(seen)
            .and_then(|new| usize::try_from(new).ok());
        let skipped = new.and_then(|new| self.displaced.len().checked_sub(new));
        (
            self.displaced_count,
            skipped.map(|skipped| self.displaced.range(skipped..).copied().collect()),
        )
    }

    /// Returns a value that changes whenever the nodes may have new work.
    #[must_use]
    pub fn progress(&self) -> MqttProgress {
        (
            self.displaced_count,
            self.next_will,
            self.next_deadline(),
            self.shards.len(),
        )
    }

    fn take(&mut self, key: &MqttSessionKey) -> Option<MqttSessionRecord> {
        let record = self.sessions.remove(key)?;
        if let Some(at) = record.deadline() {
            self.deadlines.remove(&(at, key.clone()));
        }
        Some(record)
    }

    fn put(&mut self, key: MqttSessionKey, record: MqttSessionRecord) {
        self.deadlines
            .extend(record.deadline().map(|at| (at, key.clone())));
        self.sessions.insert(key, record);
    }

    fn make_will_due(&mut self, vhost: &str, record: &mut MqttSessionRecord) {
        if let Some(will) = record.will.take() {
            self.due_wills
                .insert(self.next_will, (vhost.to_owned(), *will));
            self.next_will += 1;
        }
    }

    /// Takes a session from its owner, who is told unless it gave the session up itself.
    fn release(&mut self, record: &mut MqttSessionRecord, is_displaced: bool) {
        if let Some(owner) = record.release(self.now).filter(|_| is_displaced) {
            self.displace(owner);
        }
    }

    fn displace(&mut self, owner: SessionId) {
        self.displaced_count += 1;
        self.displaced.push_back(owner);
        self.displaced
            .drain(..self.displaced.len().saturating_sub(DISPLACED_MAX));
    }

    /// Forgets a deleted vhost. Its connections are closed elsewhere, and their wills have nowhere to go.
    pub(crate) fn remove_vhost(&mut self, name: &str) {
        self.shards.remove(name);
        self.shared.remove_vhost(name);
        self.remove_level_6_state(name);
    }

    fn remove_level_6_state(&mut self, name: &str) {
        self.sessions.retain(|(vhost, _), _| vhost != name);
        self.deadlines.retain(|(_, (vhost, _))| vhost != name);

        self.due_wills.retain(|_, (vhost, _)| vhost != name);
        self.retained.remove_vhost(name);
    }
}
