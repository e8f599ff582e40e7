//! The encoding of topology commands in the log.
//!
//! Every replica must decode the same command, even one written by an older release. A command is a version byte, a tag byte, and its
//! fields in order. Decoding never panics, and never allocates based on a length in the input.

use bytes::BufMut;

use super::{
    Bind, CodecError, DeclareExchange, DeclareQueue, Destination, InitialDefinitions,
    TopologyCommand,
};
use crate::table::{get_table, put_table};
use crate::{
    KeyCommand, MembersCommand, PauseQueue, SchedulingCommand, SettingsCommand, UpdateQueue,
};
use leveret_base::coding::{Reader, Writer};
use leveret_base::{ClusterLevel, NodeId, QueueId, SessionId, SetId};

/// First byte of every encoded command.
const VERSION: u8 = 1;

fn put_text(out: &mut impl BufMut, text: &str) {
    out.put_blob(text.as_bytes());
}

pub(crate) fn put_texts(out: &mut impl BufMut, texts: &[String]) {
    out.put_varint(texts.len() as u64);
    for text in texts {
        put_text(out, text);
    }
}

pub(crate) fn get_texts(reader: &mut Reader<'_>) -> Result<Vec<String>, CodecError> {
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
            Self::Transfer(change) => change.encode(out),
            Self::CompleteDeletion { id, sets } => {
                out.put_varint(id.0);
                out.put_varint(sets.len() as u64);
                sets.iter().for_each(|set| out.put_u32_le(set.0));
            }
            Self::ForgetDeletedQueues { set, queues } => {
                out.put_u32_le(set.0);
                out.put_varint(queues.len() as u64);
                for queue in queues {
                    out.put_varint(queue.0);
                }
            }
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
            Self::Mqtt(command) => command.encode(out),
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
            Self::Mqtt(_) => 81,
            Self::ForgetDeletedQueues { .. } => 82,
            Self::CompleteDeletion { .. } => 83,
            Self::Transfer(_) => 84,
        }
    }

    /// The feature level from which the command may be sent. Nodes of earlier releases cannot decode it.
    #[must_use]
    pub fn required_level(&self) -> ClusterLevel {
        match self {
            Self::Keys(_) | Self::UpdateQueue(_) | Self::SetAccount { .. } => ClusterLevel::FOURTH,
            Self::Members(MembersCommand::SetProfile { .. }) => ClusterLevel::SIXTH,
            Self::PauseQueue(_) | Self::Scheduling(_) | Self::Mqtt(_) => ClusterLevel::SIXTH,
            Self::DeclareExchange(declare) if declare.name == crate::EVENT_EXCHANGE => {
                ClusterLevel::SIXTH
            }
            Self::ForgetDeletedQueues { .. }
            | Self::CompleteDeletion { .. }
            | Self::Transfer(_) => ClusterLevel::SEVENTH,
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
            81 => Self::Mqtt(crate::MqttCommand::decode(reader)?),
            80 => Self::Scheduling(SchedulingCommand::decode(reader)?),
            82 => {
                let set = SetId(reader.u32()?);
                let mut queues = Vec::new();
                for _ in 0..reader.varint()? {
                    queues.push(QueueId(reader.varint()?));
                }
                Self::ForgetDeletedQueues { set, queues }
            }
            84 => Self::Transfer(crate::TransferChange::decode(reader)?),
            83 => Self::CompleteDeletion {
                id: QueueId(reader.varint()?),
                sets: (0..reader.varint()?)
                    .map(|_| reader.u32().map(SetId))
                    .collect::<Result<_, _>>()?,
            },
            other => return Err(CodecError::UnknownTag(other)),
        })
    }
}
