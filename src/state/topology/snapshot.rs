//! Snapshots of the topology, from which a node starts when it joins or restarts.
//!
//! A version byte is followed by every map in key order, so equal topologies have equal bytes. Routing indices and effective policies are
//! rebuilt on restore. An inconsistent snapshot is rejected and leaves the state machine unchanged.
//!
//! - Version 2 is only read.
//! - Version 3 is written at feature level 1.
//! - Version 4 is written at feature levels 2 and 3, and appends the level.
//! - Version 5 is written at feature levels 4 and 5, and also appends access keys, queue settings and account numbers.
//! - Version 6 is written at feature level 6, and also appends the pause states of queues, the retiring sets, the nodes of
//!   shovels, the layout of the nodes, the scheduling state, and the state of MQTT if there is any.
//! - Version 7 is written from feature level 7 on, and has the records of deleted queues and MQTT's shards before the other state of MQTT.

use bytes::BufMut;

use super::access::{Permission, Permissions, TopicPermissions, User};
use super::command::{CodecError, get_texts, put_texts};
use super::pattern::Pattern;
use super::table::{get_table, put_table};
use super::{QueueTable, Topology, Version, Vhost};
use crate::access::password::Hashing;
use crate::command::settings_codec::{get_int, get_optional, put_int, put_optional};
use crate::queue::deleted::DeletedQueues;
use crate::queue::parts::{get_parts, put_parts};
use crate::queue::record::{DeadLetterTarget, QueueKind, QueueRecord};
use crate::queue::settings::QueueSettings;
use leveret_base::coding::{Reader, Writer};
use leveret_base::{ClusterLevel, Digest, NodeId, QueueId, SessionId};

const VERSION: u8 = 7;
/// The format without deleted queues and home sets.
const VERSION_WITH_LAYOUT: u8 = 6;
/// The format without pause states.
const VERSION_WITH_KEYS: u8 = 5;
/// The format without the additions of feature level 4.
const VERSION_WITH_LEVEL: u8 = 4;
/// The format without a feature level.
const VERSION_WITHOUT_LEVEL: u8 = 3;
/// The format without settings, policies and parameters.
const VERSION_WITHOUT_SETTINGS: u8 = 2;

impl Topology {
    /// Serialises the topology. Equal topologies produce equal bytes.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let is_first_level = self.level == ClusterLevel::FIRST;
        out.put_u8(match self.level {
            ClusterLevel::FIRST => VERSION_WITHOUT_LEVEL,
            level if level < ClusterLevel::FOURTH => VERSION_WITH_LEVEL,
            level if level < ClusterLevel::SIXTH => VERSION_WITH_KEYS,
            ClusterLevel::SIXTH => VERSION_WITH_LAYOUT,
            _ => VERSION,
        });
        out.put_varint(self.version.all());
        out.put_varint(self.queues.next_id().0);
        self.members.encode(&mut out);
        out.put_varint(self.vhosts.all().len() as u64);
        self.vhosts.all().for_each(|vhost| vhost.encode(&mut out));
        out.put_varint(self.users.users().len() as u64);
        for user in self.users.users() {
            put_user(&mut out, user);
        }
        out.put_varint(self.queues.count());
        for queue in self.queues.all() {
            put_queue(&mut out, queue);
        }
        self.vhosts
            .all()
            .for_each(|vhost| vhost.encode_bindings(&mut out));
        self.parameters.encode(&mut out);
        if !is_first_level {
            out.put_u8(self.level.0);
        }
        if self.level >= ClusterLevel::FOURTH {
            self.users.encode_keys(&mut out);
            self.queues.encode_settings(&mut out);
            self.vhosts.encode_accounts(&mut out);
        }
        if self.level >= ClusterLevel::SIXTH {
            self.members.layout().encode(&mut out);
            self.queues.encode_pauses(&mut out);
            self.members.encode_retirements(&mut out);
            self.parameters.encode_runners(&mut out);
            self.scheduling.encode(&mut out);
            if self.level >= ClusterLevel::SEVENTH {
                self.deleted.encode(&mut out);
                self.queues.encode_homes(&mut out);
                self.queues.transfers.encode(&mut out);
                self.mqtt.encode_level_7(&mut out);
            }
            self.mqtt.encode(&mut out);
        }
        out
    }

    /// Returns a hash of the state, for comparing replicas.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut digest = Digest::default();
        digest.bytes(&self.snapshot());
        digest.value()
    }

    /// Replaces the state with the snapshot in `bytes`.
    ///
    /// # Errors
    /// Returns [`CodecError`] and changes nothing if the snapshot is invalid.
    pub fn restore(&mut self, bytes: &[u8]) -> Result<(), CodecError> {
        let mut reader = Reader::new(bytes);
        let topology = Self::read(&mut reader)?;
        if !reader.is_empty() {
            return Err(CodecError::Inconsistent);
        }
        *self = topology;
        Ok(())
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let version = reader.u8()?;
        if !(VERSION_WITHOUT_SETTINGS..=VERSION).contains(&version) {
            return Err(CodecError::UnknownVersion(version));
        }
        let has_settings = version != VERSION_WITHOUT_SETTINGS;
        let mut topology = Self::new();
        topology.version = Version::restored(reader.varint()?);
        topology.queues = QueueTable::restored(QueueId(reader.varint()?));
        topology.members = crate::MemberTable::decode(reader)?;
        for _ in 0..reader.varint()? {
            topology.vhosts.insert(Vhost::decode(reader, has_settings)?);
        }
        let users = (0..reader.varint()?).map(|_| get_user(reader, has_settings));
        topology.users = users.collect::<Result<_, _>>()?;
        for _ in 0..reader.varint()? {
            let queue = get_queue(reader, &topology)?;
            topology.insert_queue(queue);
        }
        for vhost in topology.vhosts.all_mut() {
            vhost.decode_bindings(reader, &topology.queues)?;
        }
        if has_settings {
            topology.parameters = crate::ParameterTable::decode(reader)?;
        }
        if version >= VERSION_WITH_LEVEL {
            topology.level = ClusterLevel(reader.u8()?);
        }
        if version >= VERSION_WITH_KEYS {
            topology.users.decode_keys(reader)?;
            topology.queues.decode_settings(reader)?;
            topology.vhosts.decode_accounts(reader)?;
        }
        if version >= VERSION_WITH_LAYOUT {
            topology.members.decode_layout(reader)?;
            topology.queues.decode_pauses(reader)?;
            topology.members.decode_retirements(reader)?;
            topology.parameters.decode_runners(reader)?;
            topology.scheduling.decode(reader)?;
            if version == VERSION {
                topology.deleted = DeletedQueues::decode(reader, &topology)?;
                topology.queues.decode_homes(reader)?;
                topology.queues.transfers.decode(reader)?;
                topology.mqtt.decode_level_7(reader)?;
            }
            topology.mqtt.decode(reader)?;
        }
        topology.assign_missing_accounts();
        topology.match_all_policies();
        Ok(topology)
    }
}

pub(super) fn put_option(out: &mut Vec<u8>, text: Option<&str>) {
    out.put_flag(text.is_some());
    if let Some(text) = text {
        out.put_blob(text.as_bytes());
    }
}

pub(super) fn get_option(reader: &mut Reader<'_>) -> Result<Option<String>, CodecError> {
    Ok(if reader.flag()? {
        Some(reader.text()?)
    } else {
        None
    })
}

fn put_user(out: &mut Vec<u8>, user: &User) {
    out.put_blob(user.name.as_bytes());
    out.put_blob(user.password_hash.as_bytes());
    put_texts(out, &user.tags);
    out.put_varint(user.permissions.len() as u64);
    for (vhost, permissions) in &user.permissions {
        out.put_blob(vhost.as_bytes());
        for permission in [Permission::Configure, Permission::Write, Permission::Read] {
            out.put_blob(permissions.pattern(permission).as_bytes());
        }
    }
    out.put_blob(user.hashing.name().as_bytes());
    out.put_varint(user.topic_permissions.len() as u64);
    for ((vhost, exchange), topic_permissions) in &user.topic_permissions {
        for text in [
            vhost,
            exchange,
            topic_permissions.write.source(),
            topic_permissions.read.source(),
        ] {
            out.put_blob(text.as_bytes());
        }
    }
    put_optional(out, user.max_connections.as_ref(), put_int);
    put_optional(out, user.max_channels.as_ref(), put_int);
    out.put_varint(user.created_version);
}

fn get_user(reader: &mut Reader<'_>, has_settings: bool) -> Result<User, CodecError> {
    let mut user = User {
        name: reader.text()?,
        password_hash: reader.text()?,
        tags: get_texts(reader)?,
        ..User::default()
    };
    for _ in 0..reader.varint()? {
        let vhost = reader.text()?;
        let permissions = Permissions::new(reader.text()?, reader.text()?, reader.text()?);
        user.permissions.insert(vhost, permissions);
    }
    if has_settings {
        user.hashing = Hashing::from_name(&reader.text()?).ok_or(CodecError::Inconsistent)?;
        for _ in 0..reader.varint()? {
            let key = (reader.text()?, reader.text()?);
            let topic_permissions = TopicPermissions {
                write: Pattern::new(reader.text()?),
                read: Pattern::new(reader.text()?),
            };
            user.topic_permissions.insert(key, topic_permissions);
        }
        user.max_connections = get_optional(reader, get_int)?;
        user.max_channels = get_optional(reader, get_int)?;
        user.created_version = reader.varint()?;
    }
    Ok(user)
}

pub(super) fn put_queue(out: &mut Vec<u8>, queue: &QueueRecord) {
    out.put_varint(queue.id.0);
    out.put_blob(queue.vhost.as_bytes());
    out.put_blob(queue.name.as_bytes());
    out.put_flag(queue.durable);
    out.put_flag(queue.exclusive.is_some());
    out.put_varint(queue.exclusive.unwrap_or_default().0);
    out.put_flag(queue.auto_delete);
    out.put_blob(queue.kind.name().as_bytes());
    put_table(out, &queue.arguments);
    put_parts(out, &queue.parts);
    out.put_varint(queue.node.0);
    out.put_varint(queue.incarnation);
    out.put_flag(queue.dead_letter.is_some());
    if let Some(target) = &queue.dead_letter {
        out.put_blob(target.exchange.as_bytes());
        put_option(out, target.routing_key.as_deref());
    }
}

pub(super) fn get_queue(
    reader: &mut Reader<'_>,
    topology: &Topology,
) -> Result<QueueRecord, CodecError> {
    let id = QueueId(reader.varint()?);
    let vhost = topology
        .vhosts
        .get(&reader.text()?)
        .ok_or(CodecError::Inconsistent)?;
    let name = reader.text()?;
    let durable = reader.flag()?;
    let exclusive = reader.flag()?;
    let owner = SessionId(reader.varint()?);
    let auto_delete = reader.flag()?;
    let kind = QueueKind::from_name(reader.blob()?).ok_or(CodecError::Inconsistent)?;
    let arguments = get_table(reader)?;
    let parts = get_parts(reader)?;
    let node = NodeId(reader.varint()?);
    let incarnation = reader.varint()?;
    let dead_letter = if reader.flag()? {
        let exchange = reader.text()?;
        Some(DeadLetterTarget {
            exchange,
            routing_key: get_option(reader)?,
        })
    } else {
        None
    };
    if id >= topology.queues.next_id() || parts.is_empty() {
        return Err(CodecError::Inconsistent);
    }
    Ok(QueueRecord {
        id,
        vhost: vhost.name().clone(),
        name,
        durable,
        exclusive: exclusive.then_some(owner),
        auto_delete,
        kind,
        arguments: arguments.into(),
        home: parts[0].set,
        has_failed_over: false,
        keys: crate::PartitionKeys::default(),
        parts,
        node,
        incarnation,
        dead_letter,
        effective: None,
        settings: QueueSettings::default(),
        pause: leveret_queue::set::PauseState::INITIAL,
    })
}
