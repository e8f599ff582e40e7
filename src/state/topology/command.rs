//! The topology's commands and replies. The commands are implemented in [`super::apply`].

mod codec;
pub(crate) mod settings;

use super::members::MembersCommand;
use super::scheduling::SchedulingCommand;
use crate::access::keys::KeyCommand;
use crate::command::settings::SettingsCommand;
use crate::queue::pause::PauseQueue;
use crate::queue::record::{ExchangeName, QueueRecord};
use crate::queue::settings::UpdateQueue;
use leveret_amqp::FieldTable;
use leveret_base::{BrokerError, NodeId, QueueId, SessionId, SetId};

/// The default vhost and user, with the user's permissions, that the first node creates in an empty topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialDefinitions {
    /// User name.
    pub user: String,
    /// Base64 of salt and hash, see [`super::hash_password`].
    pub password_hash: String,
    /// User tags, e.g. `administrator`.
    pub tags: Vec<String>,
    /// Vhost name.
    pub vhost: String,
    /// The user's permission patterns in that vhost: configure, write, read.
    pub permissions: [String; 3],
    /// The vhost's default queue type; empty: classic.
    pub default_queue_type: String,
}

/// The destination of a binding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A queue, by name.
    Queue(String),
    /// An exchange, by name.
    Exchange(String),
}

/// The fields of exchange.declare.
#[derive(Clone, Debug, PartialEq)]
pub struct DeclareExchange {
    /// Vhost name.
    pub vhost: String,
    /// Exchange name.
    pub name: String,
    /// Type, unchecked: `direct`, `fanout`, `topic`, `headers`.
    pub kind: String,
    /// Survives restarts.
    pub durable: bool,
    /// Deleted with its last outgoing binding.
    pub auto_delete: bool,
    /// Refuses publishes.
    pub internal: bool,
    /// Arguments.
    pub arguments: FieldTable,
    /// The declaring user, who needs permissions on a new exchange's alternate exchange. Empty for the broker itself, which is not checked.
    pub user: String,
    /// The declaring node. Below feature level 7, a non-durable exchange is deleted when this node restarts.
    pub node: NodeId,
    /// The declaring node's incarnation.
    pub incarnation: u64,
}

impl DeclareExchange {
    /// Returns the broker's own declaration of a durable exchange. The node that submits it sets `node` and `incarnation`.
    #[must_use]
    pub fn durable(vhost: &str, name: &str, kind: &str) -> Self {
        Self {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            kind: kind.to_owned(),
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: FieldTable::default(),
            user: String::new(),
            node: NodeId(0),
            incarnation: 0,
        }
    }

    /// Like [`Self::durable`], for the event exchange.
    #[must_use]
    pub fn events(vhost: &str) -> Self {
        Self {
            internal: true,
            ..Self::durable(vhost, crate::EVENT_EXCHANGE, "topic")
        }
    }
}

/// The fields of queue.declare.
#[derive(Clone, Debug, PartialEq)]
pub struct DeclareQueue {
    /// Vhost name.
    pub vhost: String,
    /// Queue name. The caller generates one if the client's was empty.
    pub name: String,
    /// Whether the name was generated. Quorum queues and streams refuse that, and other queues may then be named `amq.*`.
    pub server_named: bool,
    /// As requested by the client. Ignored if `exclusive`.
    pub durable: bool,
    /// Owned by `session`.
    pub exclusive: bool,
    /// Deleted with its last consumer.
    pub auto_delete: bool,
    /// Arguments.
    pub arguments: FieldTable,
    /// The declaring connection.
    pub session: SessionId,
    /// The declaring node.
    pub node: NodeId,
    /// The declaring node's incarnation.
    pub incarnation: u64,
    /// The broker sets for the queue if it is new. At least one.
    pub sets: Vec<SetId>,
    /// Allows an existing quorum queue to be redeclared as a classic queue with the same limits.
    pub relaxed: bool,
    /// Whether the zone of the declaring node becomes a new queue's home zone (from feature level 8 on).
    pub is_client_local: bool,
    /// The declaring user, who needs permissions on a new queue's dead-letter exchange. Empty for the broker itself, which is not checked.
    pub user: String,
}

impl DeclareQueue {
    /// Returns the broker's own declaration of a durable queue. The node that submits it sets `node`, `incarnation` and `sets`.
    #[must_use]
    pub fn durable(vhost: &str, name: &str, arguments: FieldTable) -> Self {
        Self {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            server_named: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments,
            session: SessionId::default(),
            node: NodeId(0),
            incarnation: 0,
            sets: Vec::new(),
            relaxed: false,
            is_client_local: false,
            user: String::new(),
        }
    }
}

/// The fields of queue.bind, exchange.bind and their opposites.
#[derive(Clone, Debug, PartialEq)]
pub struct Bind {
    /// Vhost name.
    pub vhost: String,
    /// The source exchange.
    pub source: String,
    /// The destination queue or exchange.
    pub destination: Destination,
    /// Binding key.
    pub routing_key: String,
    /// Arguments; part of the binding's identity.
    pub arguments: FieldTable,
    /// The requesting connection. Only its owner may bind an exclusive queue.
    pub session: SessionId,
}

/// One change of the topology.
#[derive(Clone, Debug, PartialEq)]
pub enum TopologyCommand {
    /// Reports that a node has started, and deletes what its older incarnations owned: exclusive and transient queues, and below feature
    /// level 7 non-durable exchanges. A duplicate or an older incarnation changes nothing. Reply: `Removed`.
    OpenNode {
        node: NodeId,
        incarnation: u64,
        first: Option<InitialDefinitions>,
    },
    /// Reply: `Done` or `Failed`.
    DeclareExchange(DeclareExchange),
    /// Succeeds if the exchange does not exist. Reply: `Removed`, including auto-deleted exchanges, or `Failed`.
    DeleteExchange {
        vhost: String,
        name: String,
        if_unused: bool,
    },
    /// Reply: `Done` or `Failed`.
    Bind(Bind),
    /// Succeeds if the binding, exchange or queue does not exist. Reply: `Removed` or `Failed`.
    Unbind(Bind),
    /// Reply: `Queue` or `Failed`.
    DeclareQueue(DeclareQueue),
    /// Reply: `Removed`.
    DeleteQueue { id: QueueId },
    /// Removes the record of a queue that these broker sets have deleted. Reply: `Removed`, or `Queue` if it continues in another set.
    CompleteDeletion { id: QueueId, sets: Vec<SetId> },
    /// Reports that a broker set has no dead letters left of these deleted queues. Reply: `Done`.
    ForgetDeletedQueues { set: SetId, queues: Vec<QueueId> },
    /// Creates a vhost, or updates its default queue type. An empty type means classic. Reply: `Done`.
    AddVhost {
        name: String,
        default_queue_type: String,
    },
    /// Deletes a vhost and everything in it. Reply: `Removed`.
    DeleteVhost { name: String },
    /// Creates or replaces a user, keeping its permissions. Reply: `Done`.
    PutUser {
        name: String,
        password_hash: String,
        tags: Vec<String>,
    },
    /// Reply: `Done`, even if the user does not exist.
    DeleteUser { name: String },
    /// Reply: `Done` or `Failed`.
    SetPermissions {
        user: String,
        vhost: String,
        configure: String,
        write: String,
        read: String,
    },
    /// Reply: `Done`, even if there are no permissions.
    ClearPermissions { user: String, vhost: String },
    /// Changes to nodes and broker sets.
    Members(MembersCommand),
    /// Users, vhosts' settings, limits, policies, parameters.
    Settings(SettingsCommand),
    /// Access keys.
    Keys(KeyCommand),
    /// Changes the settings and tags of an existing queue.
    UpdateQueue(UpdateQueue),
    /// Pauses or resumes a queue's deliveries.
    PauseQueue(PauseQueue),
    /// Changes the state that the controller schedules by.
    Scheduling(SchedulingCommand),
    /// Starts, changes or ends the move of a queue with its messages.
    Transfer(super::TransferChange),
    /// Changes an MQTT session or a retained message.
    Mqtt(super::MqttCommand),
    /// Sets a vhost's account number. Reply: `Done` or `Failed`.
    SetAccount { vhost: String, account: u64 },
}

/// The objects that a command deleted, so that their messages and connections can be cleaned up.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Removed {
    /// Queues, by id.
    pub queues: Vec<QueueRecord>,
    /// Exchanges, in the order of deletion.
    pub exchanges: Vec<ExchangeName>,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq)]
pub enum TopologyReply {
    /// The command succeeded.
    Done,
    /// The queue's current record. `created` is true if it is new.
    Queue {
        record: Box<QueueRecord>,
        created: bool,
    },
    /// The command succeeded, and deleted these objects.
    Removed(Removed),
    /// The node's id.
    Node(NodeId),
    /// The broker set's ID.
    Set(SetId),
    /// The command was refused, with this error for the client.
    Failed(BrokerError),
}
