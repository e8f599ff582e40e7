//! The commands of an MQTT shard.

use bytes::Bytes;

use super::record::{MqttSessionRecord, MqttWill, OwnerNode};
use leveret_base::{Millis, SessionId, fields, variants};

/// A change of a shard. A `String` is a client ID, and a `SessionId` is a connection. The reply is `Done` unless another is stated.
/// Every action may be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MqttAction {
    /// Takes a session, or creates it. Replies `Count` with the entry's index. `InUse` and `Late` mean that the connection must try
    /// again, because the session has another owner or the leader has not finished its duties.
    Connect(String, SessionId, MqttConnect),
    /// Gives a session up. Replies `InUse` unless it comes from the owner.
    Disconnect(String, SessionId, MqttDisconnect),
    /// Replaces the packet identifiers in flight. Replies `InUse` unless it comes from the owner.
    SaveFlows(String, SessionId, Bytes),
    /// Replaces a topic's retained message with the one that follows the command. Replies `Late` if the writer's condition fails.
    /// Beyond the limits, it deletes the earlier message and replies `Full`.
    Retain(MqttRetain),
    /// Changes nothing. Replies `Count` with the entry's index, from which on a replica has every earlier change.
    Sync,
    /// Handles some of the deadlines that have passed.
    Expire,
    /// Restarts the timers of the sessions without an owner, because their clients cannot connect.
    Resume,
    /// Takes the sessions from the connections of a node that has failed.
    ReleaseNode(OwnerNode),
    /// Takes the session from a connection that no longer exists.
    ReleaseOwner(OwnerNode, SessionId),
    /// Replies `Late` if a duty is finished, or if its will must no longer be retained.
    CheckDuty(MqttDutyId),
    /// Records that a due will has been retained.
    WillRetained(MqttDutyId),
    /// Forgets a duty.
    FinishDuty(MqttDutyId),
    /// Adds a session from the topology. Replies `Late` once the shard is in use.
    ImportSession(String, MqttSessionRecord),
    /// Adds a due will from the topology, with its number there. Replies `Late` once the shard is in use.
    ImportWill(u64, Box<MqttWill>),
    /// Creates offline sessions with this expiry for the client IDs that have none, because a recovery may have lost them.
    Adopt(Vec<String>, Option<Millis>),
    /// Records that the sessions have been adopted after recoveries that have declared this many nodes lost.
    FinishAdoption(u64),
}

/// A connection's request for a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttConnect {
    /// The connection's node.
    pub node: OwnerNode,
    /// Whether an existing session ends first.
    pub clean_start: bool,
    /// The Session Expiry Interval. `None` is for ever.
    pub expiry: Option<Millis>,
    /// The will.
    pub will: Option<Box<MqttWill>>,
    /// Whether the topology has queues or shared subscriptions for this client ID. They may come from RabbitMQ's definitions.
    pub has_definitions: bool,
    /// An owner that loses the session at once. Any other is first asked to leave.
    pub displaces: Option<SessionId>,
    /// Whether the connection waits for the client's earlier wills. Otherwise these are no longer retained.
    pub awaits_wills: bool,
}

/// The last state of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttDisconnect {
    /// The Session Expiry Interval.
    pub expiry: Option<Millis>,
    /// Whether the will is discarded.
    pub discards_will: bool,
    /// The packet identifiers in flight. Without them, the stored ones stay.
    pub flows: Option<Bytes>,
    /// The number of the session's own queues, unless the connection was refused.
    pub queues: Option<u32>,
}

/// The most that a vhost or a shard retains. The limits are part of each command, because nodes may be configured differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedLimits {
    /// The number of messages.
    pub messages: u64,
    /// The size of their topics, properties and payloads.
    pub bytes: u64,
}

/// The origin of a retained message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetainedWriter {
    /// A client or an operator.
    Client,
    /// A will. It is retained only if the topic still has this [version](crate::set::mqtt::RetainedTopic::version), which it does not
    /// change.
    Will(u64),
    /// The migration from the topology. It writes only until the shard is in use.
    Import,
}

/// A message to retain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttRetain {
    /// The MQTT topic.
    pub topic: String,
    /// The message's slot in the entry. The reader of the entry sets it.
    pub slot: u32,
    /// The size of the payload. An empty payload deletes the topic's message.
    pub body_bytes: u32,
    /// The size of the encoded properties.
    pub properties_bytes: u32,
    /// The QoS with which it was published.
    pub qos: u8,
    /// The Message Expiry Interval.
    pub ttl: Option<Millis>,
    /// The part of the vhost's limits that its other shards leave.
    pub limits: RetainedLimits,
    /// The origin.
    pub writer: RetainedWriter,
}

impl MqttAction {
    /// Returns whether the action would harm a later connection of its client, if it were applied after its sender has given up.
    pub(crate) fn is_withdrawable(&self) -> bool {
        matches!(self, Self::Connect(..) | Self::Retain(_))
    }

    pub(crate) fn is_import(&self) -> bool {
        matches!(self, Self::ImportSession(..) | Self::ImportWill(..))
            || matches!(self, Self::Retain(retain) if retain.writer == RetainedWriter::Import)
    }
}

variants!(MqttAction {
    0 => Connect(client_id, session, connect),
    1 => Disconnect(client_id, session, disconnect),
    2 => SaveFlows(client_id, session, flows),
    3 => Retain(retain),
    4 => Sync,
    5 => Expire,
    6 => Resume,
    7 => ReleaseNode(node),
    8 => CheckDuty(duty),
    9 => WillRetained(duty),
    10 => FinishDuty(duty),
    11 => ImportSession(client_id, record),
    12 => ImportWill(number, will),
    13 => ReleaseOwner(node, session),
    14 => Adopt(client_ids, expiry),
    15 => FinishAdoption(lost_nodes),
});
variants!(RetainedWriter { 0 => Client, 1 => Will(version), 2 => Import });
fields!(MqttConnect {
    node,
    clean_start,
    expiry,
    will,
    has_definitions,
    displaces,
    awaits_wills
});
fields!(MqttDisconnect {
    expiry,
    discards_will,
    flows,
    queues
});
fields!(RetainedLimits { messages, bytes });
fields!(
    MqttRetain {
        topic,
        body_bytes,
        properties_bytes,
        qos,
        ttl,
        limits,
        writer
    } + { slot }
);

/// The kinds of [`MqttDuty`](crate::set::mqtt::MqttDuty).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants are those of the duty")]
pub enum MqttDutyKind {
    CloseOwner,
    EndSession,
    PublishWill,
}

impl MqttDutyKind {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::CloseOwner, Self::EndSession, Self::PublishWill];
}

/// The identity of a duty in its shard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MqttDutyId {
    /// The kind.
    pub kind: MqttDutyKind,
    /// The client ID of its session.
    pub client_id: String,
    /// A number that no other duty of this kind has had.
    pub number: u64,
}

variants!(MqttDutyKind { 0 => CloseOwner, 1 => EndSession, 2 => PublishWill });

fields!(MqttDutyId {
    kind,
    client_id,
    number
});
