//! The topology's commands and replies, and the encoding of commands in the log.
//!
//! Every replica must decode the same command, even one written by an older release. A command is a version byte, a tag byte, and its
//! fields in order. Decoding never panics, and never allocates based on a length in the input. The commands are implemented in
//! [`super::apply`].

use bytes::BufMut;

use super::keys::KeyCommand;
use super::members::MembersCommand;
use super::pause::PauseQueue;
use super::queue_settings::UpdateQueue;
use super::record::{ExchangeName, QueueRecord};
use super::scheduling::SchedulingCommand;
use super::settings::SettingsCommand;
use super::table::{get_table, put_table};
use leveret_amqp::FieldTable;
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{BrokerError, ClusterLevel, NodeId, QueueId, SessionId, SetId};

/// First byte of every encoded command.
const VERSION: u8 = 1;

/// An error decoding a topology command or snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The input ends inside a value, or text is not UTF-8.
    #[error(transparent)]
    Truncated(#[from] Truncated),
    /// Written by a newer release.
    #[error("unknown version {0}")]
    UnknownVersion(u8),
    /// No such command, value type or kind.
    #[error("unknown tag {0}")]
    UnknownTag(u8),
    /// Tables nested deeper than `TABLE_DEPTH_MAX`.
    #[error("tables nested too deep")]
    TooDeep,
    /// A table name longer than 255 bytes.
    #[error("name longer than 255 bytes")]
    NameTooLong,
    /// A snapshot that contradicts itself.
    #[error("inconsistent snapshot")]
    Inconsistent,
}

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
    /// The declaring node. A non-durable exchange is deleted when this node restarts.
    pub node: NodeId,
    /// The declaring node's incarnation.
    pub incarnation: u64,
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
    /// The declaring user, who needs permissions on a new queue's dead-letter exchange. Empty for the broker itself, which is not checked.
    pub user: String,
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
    /// Reports that a node has started, and deletes what its older incarnations owned: exclusive and transient queues, and non-durable
    /// exchanges. A duplicate or an older incarnation changes nothing. Reply: `Removed`.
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

fn put_text(out: &mut impl BufMut, text: &str) {
    out.put_blob(text.as_bytes());
}

pub(super) fn put_texts(out: &mut impl BufMut, texts: &[String]) {
    out.put_varint(texts.len() as u64);
    for text in texts {
        put_text(out, text);
    }
}

pub(super) fn get_texts(reader: &mut Reader<'_>) -> Result<Vec<String>, CodecError> {
    let mut texts = Vec::new();
    for _ in 0..reader.varint()? {
        texts.push(reader.text()?);
    }
    Ok(texts)
}

fn get_sets(reader: &mut Reader<'_>) -> Result<Vec<SetId>, CodecError> {
    let mut sets = Vec::new();
    for _ in 0..reader.varint()? {
        sets.push(SetId(reader.u32()?));
    }
    Ok(sets)
}

fn get_flags<const N: usize>(reader: &mut Reader<'_>) -> Result<[bool; N], CodecError> {
    let bits = reader.u8()?;
    Ok(std::array::from_fn(|at| bits >> at & 1 != 0))
}

fn put_flags<const N: usize>(out: &mut impl BufMut, flags: [bool; N]) {
    let bits = flags
        .iter()
        .rev()
        .fold(0, |bits, flag| bits << 1 | u8::from(*flag));
    out.put_u8(bits);
}

impl InitialDefinitions {
    fn encode(&self, out: &mut impl BufMut) {
        put_text(out, &self.user);
        put_text(out, &self.password_hash);
        put_texts(out, &self.tags);
        put_text(out, &self.vhost);
        for pattern in &self.permissions {
            put_text(out, pattern);
        }
        put_text(out, &self.default_queue_type);
    }

    /// `full` is true if the permissions and default queue type are present, which older releases did not write.
    fn decode(reader: &mut Reader<'_>, full: bool) -> Result<Self, CodecError> {
        let mut seed = Self {
            user: reader.text()?,
            password_hash: reader.text()?,
            tags: get_texts(reader)?,
            vhost: reader.text()?,
            permissions: [".*".to_owned(), ".*".to_owned(), ".*".to_owned()],
            default_queue_type: String::new(),
        };
        if full {
            seed.permissions = [reader.text()?, reader.text()?, reader.text()?];
            seed.default_queue_type = reader.text()?;
        }
        Ok(seed)
    }
}

impl DeclareExchange {
    fn encode(&self, out: &mut impl BufMut) {
        put_text(out, &self.vhost);
        put_text(out, &self.name);
        put_text(out, &self.kind);
        put_flags(out, [self.durable, self.auto_delete, self.internal, false]);
        put_table(out, &self.arguments);
        put_text(out, &self.user);
        out.put_varint(self.node.0);
        out.put_varint(self.incarnation);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (vhost, name, kind) = (reader.text()?, reader.text()?, reader.text()?);
        let [durable, auto_delete, internal, _] = get_flags(reader)?;
        Ok(Self {
            vhost,
            name,
            kind,
            durable,
            auto_delete,
            internal,
            arguments: get_table(reader)?,
            user: reader.text()?,
            node: NodeId(reader.varint()?),
            incarnation: reader.varint()?,
        })
    }
}

impl DeclareQueue {
    fn encode(&self, out: &mut impl BufMut) {
        put_text(out, &self.vhost);
        put_text(out, &self.name);
        let flags = [
            self.server_named,
            self.durable,
            self.exclusive,
            self.auto_delete,
            self.relaxed,
        ];
        put_flags(out, flags);
        put_table(out, &self.arguments);
        out.put_varint(self.session.0);
        out.put_varint(self.node.0);
        out.put_varint(self.incarnation);
        out.put_varint(self.sets.len() as u64);
        for set in &self.sets {
            out.put_u32_le(set.0);
        }
        put_text(out, &self.user);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (vhost, name) = (reader.text()?, reader.text()?);
        let [server_named, durable, exclusive, auto_delete, relaxed] = get_flags(reader)?;
        Ok(Self {
            vhost,
            name,
            relaxed,
            server_named,
            durable,
            exclusive,
            auto_delete,
            arguments: get_table(reader)?,
            session: SessionId(reader.varint()?),
            node: NodeId(reader.varint()?),
            incarnation: reader.varint()?,
            sets: get_sets(reader)?,
            user: reader.text()?,
        })
    }
}

impl Bind {
    fn encode(&self, out: &mut impl BufMut) {
        put_text(out, &self.vhost);
        put_text(out, &self.source);
        let (tag, name) = match &self.destination {
            Destination::Queue(name) => (0, name),
            Destination::Exchange(name) => (1, name),
        };
        out.put_u8(tag);
        put_text(out, name);
        put_text(out, &self.routing_key);
        put_table(out, &self.arguments);
        out.put_varint(self.session.0);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            vhost: reader.text()?,
            source: reader.text()?,
            destination: match reader.u8()? {
                0 => Destination::Queue(reader.text()?),
                1 => Destination::Exchange(reader.text()?),
                other => return Err(CodecError::UnknownTag(other)),
            },
            routing_key: reader.text()?,
            arguments: get_table(reader)?,
            session: SessionId(reader.varint()?),
        })
    }
}

impl TopologyCommand {
    /// Appends the command's bytes.
    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_u8(VERSION);
        out.put_u8(self.tag());
        match self {
            Self::OpenNode {
                node,
                incarnation,
                first,
            } => {
                out.put_varint(node.0);
                out.put_varint(*incarnation);
                out.put_flag(first.is_some());
                if let Some(seed) = first {
                    seed.encode(out);
                }
            }
            Self::DeclareExchange(declare) => declare.encode(out),
            Self::DeleteExchange {
                vhost,
                name,
                if_unused,
            } => {
                put_text(out, vhost);
                put_text(out, name);
                out.put_flag(*if_unused);
            }
            Self::Bind(bind) | Self::Unbind(bind) => bind.encode(out),
            Self::DeclareQueue(declare) => declare.encode(out),
            Self::DeleteQueue { id } => out.put_varint(id.0),
            Self::AddVhost {
                name,
                default_queue_type,
            } => {
                put_text(out, name);
                put_text(out, default_queue_type);
            }
            Self::DeleteVhost { name } | Self::DeleteUser { name } => put_text(out, name),
            Self::PutUser {
                name,
                password_hash,
                tags,
            } => {
                put_text(out, name);
                put_text(out, password_hash);
                put_texts(out, tags);
            }
            Self::SetPermissions {
                user,
                vhost,
                configure,
                write,
                read,
            } => {
                for text in [user, vhost, configure, write, read] {
                    put_text(out, text);
                }
            }
            Self::ClearPermissions { user, vhost } => {
                put_text(out, user);
                put_text(out, vhost);
            }
            Self::Members(command) => command.encode(out),
            Self::Settings(command) => {
                let mut bytes = Vec::new();
                command.encode(&mut bytes);
                out.put_slice(&bytes);
            }
            Self::Keys(command) => command.encode(out),
            Self::PauseQueue(command) => command.encode(out),
            Self::Scheduling(command) => command.encode(out),
            Self::UpdateQueue(command) => command.encode(out),
            Self::SetAccount { vhost, account } => {
                put_text(out, vhost);
                out.put_varint(*account);
            }
        }
    }

    fn tag(&self) -> u8 {
        match self {
            Self::OpenNode { .. } => 16,
            Self::DeclareExchange(_) => 2,
            Self::DeleteExchange { .. } => 3,
            Self::Bind(_) => 4,
            Self::Unbind(_) => 5,
            Self::DeclareQueue(_) => 6,
            Self::DeleteQueue { .. } => 7,
            Self::AddVhost { .. } => 8,
            Self::DeleteVhost { .. } => 9,
            Self::PutUser { .. } => 10,
            Self::DeleteUser { .. } => 11,
            Self::SetPermissions { .. } => 12,
            Self::ClearPermissions { .. } => 13,
            Self::Members(_) => 14,
            Self::Settings(_) => 15,
            Self::Keys(_) => 17,
            Self::UpdateQueue(_) => 18,
            Self::SetAccount { .. } => 19,
            Self::PauseQueue(_) => 20,
            Self::Scheduling(_) => 80,
        }
    }

    /// The feature level from which the command may be sent. Nodes of earlier releases cannot decode it.
    #[must_use]
    pub fn required_level(&self) -> ClusterLevel {
        match self {
            Self::Keys(_) | Self::UpdateQueue(_) | Self::SetAccount { .. } => ClusterLevel::FOURTH,
            Self::Members(MembersCommand::SetProfile { .. }) => ClusterLevel::SIXTH,
            Self::PauseQueue(_) | Self::Scheduling(_) => ClusterLevel::SIXTH,
            _ => ClusterLevel::FIRST,
        }
    }

    /// Decodes one command, leaving the bytes after it unread.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not a command.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let version = reader.u8()?;
        if version != VERSION {
            return Err(CodecError::UnknownVersion(version));
        }
        Ok(match reader.u8()? {
            tag @ (1 | 16) => Self::OpenNode {
                node: NodeId(reader.varint()?),
                incarnation: reader.varint()?,
                first: if reader.flag()? {
                    Some(InitialDefinitions::decode(reader, tag == 16)?)
                } else {
                    None
                },
            },
            2 => Self::DeclareExchange(DeclareExchange::decode(reader)?),
            3 => Self::DeleteExchange {
                vhost: reader.text()?,
                name: reader.text()?,
                if_unused: reader.flag()?,
            },
            4 => Self::Bind(Bind::decode(reader)?),
            5 => Self::Unbind(Bind::decode(reader)?),
            6 => Self::DeclareQueue(DeclareQueue::decode(reader)?),
            7 => Self::DeleteQueue {
                id: QueueId(reader.varint()?),
            },
            8 => Self::AddVhost {
                name: reader.text()?,
                default_queue_type: reader.text()?,
            },
            9 => Self::DeleteVhost {
                name: reader.text()?,
            },
            10 => Self::PutUser {
                name: reader.text()?,
                password_hash: reader.text()?,
                tags: get_texts(reader)?,
            },
            11 => Self::DeleteUser {
                name: reader.text()?,
            },
            12 => Self::SetPermissions {
                user: reader.text()?,
                vhost: reader.text()?,
                configure: reader.text()?,
                write: reader.text()?,
                read: reader.text()?,
            },
            13 => Self::ClearPermissions {
                user: reader.text()?,
                vhost: reader.text()?,
            },
            14 => Self::Members(MembersCommand::decode(reader)?),
            15 => Self::Settings(SettingsCommand::decode(reader)?),
            17 => Self::Keys(KeyCommand::decode(reader)?),
            18 => Self::UpdateQueue(UpdateQueue::decode(reader)?),
            19 => Self::SetAccount {
                vhost: reader.text()?,
                account: reader.varint()?,
            },
            20 => Self::PauseQueue(PauseQueue::decode(reader)?),
            80 => Self::Scheduling(SchedulingCommand::decode(reader)?),
            other => return Err(CodecError::UnknownTag(other)),
        })
    }
}
