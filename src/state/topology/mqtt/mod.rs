//! The replicated state of MQTT: sessions, wills and retained messages (feature level 6).
//!
//! Every node has this state, so a client may reconnect to any of them. A session's subscriptions are the bindings of its queues. These
//! commands do not change the topology's version unless they delete a queue, so they leave route caches alone.
//!
//! Invariants:
//! - A session has at most one owner, and only the owner's commands change it.
//! - A session without an owner has an entry in `deadlines`, unless it never expires and has no will.
//! - A will leaves its session and enters `due_wills` in one step, so it is never both cancelled and published.

mod apply;
mod codec;
mod retained;
#[cfg(test)]
mod test;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use sha2::{Digest, Sha256};

pub use self::retained::RetainedLimits;
use self::retained::RetainedMessages;
use leveret_base::{Millis, PipeId, SessionId};

/// The number of earlier owners whose leases a new owner ends.
const EARLIER_OWNERS_MAX: usize = 3;
/// The number of displaced owners that nodes can look up. A node that falls further behind checks all its connections.
const DISPLACED_MAX: usize = 4096;
/// The most deadlines that one command handles.
const DEADLINES_PER_COMMAND_MAX: usize = 512;
const QUEUE_NAME_BYTES_MAX: usize = 255;

/// A vhost and a client ID.
pub type MqttSessionKey = (String, String);

/// A will or a retained message, in the stored form of every message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MqttMessage {
    /// The MQTT topic.
    pub topic: String,
    /// The encoded properties.
    pub properties: Bytes,
    /// The payload.
    pub body: Bytes,
    /// The Message Expiry Interval.
    pub ttl: Option<Millis>,
}

/// The message that is published when a connection ends without a DISCONNECT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttWill {
    /// The message.
    pub message: MqttMessage,
    /// Its exchange.
    pub exchange: String,
    /// Its routing key.
    pub routing_key: String,
    /// Whether it is also retained.
    pub retain: bool,
    /// The Will Delay Interval.
    pub delay: Millis,
}

/// The state of one client ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MqttSessionRecord {
    /// The connection that uses the session, and its node.
    pub owner: Option<(SessionId, PipeId)>,
    /// Recent owners, which may still hold leases on the session's messages.
    pub earlier_owners: Vec<SessionId>,
    /// Whether the owner continued an existing session.
    pub is_resumed: bool,
    /// How long the session outlives its connection. `None` is for ever.
    pub expiry: Option<Millis>,
    /// The time at which the last owner left.
    pub offline_since: Millis,
    /// The will that is neither due nor discarded.
    pub will: Option<Box<MqttWill>>,
    /// The packet identifiers in flight at QoS 2, as the owner encodes them.
    pub flows: Bytes,
    /// The shared subscriptions, by queue, as the owner encodes them.
    pub shared: BTreeMap<String, Bytes>,
}

impl MqttSessionRecord {
    fn is_owned_by(&self, session: SessionId) -> bool {
        self.owner.is_some_and(|(owner, _)| owner == session)
    }

    /// Returns the time at which a session without an owner ends, if it ever does.
    #[must_use]
    pub fn ends_at(&self) -> Option<Millis> {
        self.expiry
            .map(|expiry| Millis(self.offline_since.0.saturating_add(expiry.0)))
    }

    /// Returns the next time at which the will is due or the session ends.
    fn deadline(&self) -> Option<Millis> {
        let will = self
            .will
            .as_ref()
            .map(|will| Millis(self.offline_since.0.saturating_add(will.delay.0)));
        will.into_iter()
            .chain(self.ends_at())
            .min()
            .filter(|_| self.owner.is_none())
    }
}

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
    deadlines: BTreeSet<(Millis, MqttSessionKey)>,
    /// The number of sessions in each shared subscription, by vhost and queue.
    members: BTreeMap<(String, String), u32>,
    /// The most recent owners that lost their session, and the number of all.
    displaced: VecDeque<SessionId>,
    displaced_count: u64,
    /// The time of the command that is being applied.
    pub(crate) now: Millis,
}

impl MqttState {
    /// Returns a session.
    #[must_use]
    pub fn session(&self, key: &MqttSessionKey) -> Option<&MqttSessionRecord> {
        self.sessions.get(key)
    }

    /// Returns the client IDs of a vhost's sessions, in order.
    pub fn client_ids<'a>(&'a self, vhost: &'a str) -> impl Iterator<Item = &'a str> {
        let from_vhost = self.sessions.range((vhost.to_owned(), String::new())..);
        from_vhost.map_while(move |((of, id), _)| (of == vhost).then_some(id.as_str()))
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
    ) -> impl Iterator<Item = (&'a MqttMessage, Option<Millis>)> + use<'a> {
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
    pub fn next_deadline(&self) -> Option<Millis> {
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

    /// Returns a value that changes whenever an owner is displaced, a will becomes due or the next deadline changes.
    #[must_use]
    pub fn progress(&self) -> (u64, u64, Option<Millis>) {
        (self.displaced_count, self.next_will, self.next_deadline())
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
        let Some((owner, _)) = record.owner.take() else {
            return;
        };
        record.offline_since = self.now;
        record.earlier_owners.truncate(EARLIER_OWNERS_MAX - 1);
        record.earlier_owners.insert(0, owner);
        if is_displaced {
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
        self.sessions.retain(|(vhost, _), _| vhost != name);
        self.deadlines.retain(|(_, (vhost, _))| vhost != name);
        self.members.retain(|(vhost, _), _| vhost != name);
        self.due_wills.retain(|_, (vhost, _)| vhost != name);
        self.retained.remove_vhost(name);
    }
}
