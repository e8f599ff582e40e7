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
//! - Version 7 is written at feature level 7, and has the records of deleted queues and MQTT's shards before the other state of MQTT.
//! - Version 8 is written from feature level 8 on, and has the ranks, the home zones and the settings for zones in the same place.

use std::sync::Arc;

use bytes::BufMut;

use super::access::{Permission, Permissions, TopicPermissions, User};
use super::{QueueTable, Topology, Version, Vhost};
use crate::legacy::codec::WithoutSettings;
use crate::queue::deleted::DeletedQueues;
use crate::queue::record::{DeadLetterTarget, QueueKind, QueueRecord};
use crate::table::Table;
use leveret_amqp::FieldTable;
use leveret_base::coding::{CodecError, Fixed, Format, List, Maybe, Reader, Stored, Writer};
use leveret_base::{ClusterLevel, Digest, QueueId, SessionId};
use leveret_base::{fields, stored_as};

const VERSION: u8 = 8;
/// The format without ranks and home zones.
const VERSION_WITH_DELETED_QUEUES: u8 = 7;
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
            ClusterLevel::SEVENTH => VERSION_WITH_DELETED_QUEUES,
            _ => VERSION,
        });
        out.put_varint(self.version.all());
        out.put_varint(self.queues.next_id().0);
        self.members.encode(&mut out);
        out.put_varint(self.vhosts.all().len() as u64);
        self.vhosts.all().for_each(|vhost| vhost.encode(&mut out));
        out.put_varint(self.users.users().len() as u64);
        for user in self.users.users() {
            user.put(&mut out);
        }
        out.put_varint(self.queues.count());
        for queue in self.queues.all() {
            queue.put(&mut out);
        }
        self.vhosts
            .all()
            .for_each(|vhost| vhost.encode_bindings(&mut out));
        self.parameters.put(&mut out);
        if !is_first_level {
            out.put_u8(self.level.0);
        }
        if self.level >= ClusterLevel::FOURTH {
            self.users.encode_keys(&mut out);
            self.queues.encode_settings(&mut out);
            self.vhosts.encode_accounts(&mut out);
        }
        if self.level >= ClusterLevel::SIXTH {
            self.members.layout().put(&mut out);
            self.queues.encode_pauses(&mut out);
            self.members.encode_retirements(&mut out);
            self.parameters.encode_runners(&mut out);
            self.scheduling.put(&mut out);
            if self.level >= ClusterLevel::SEVENTH {
                self.deleted.encode(&mut out);
                self.queues.encode_homes(&mut out);
                self.queues.transfers.encode(&mut out);
                self.mqtt.encode_level_7(&mut out);
            }
            if self.level >= ClusterLevel::EIGHTH {
                self.members.encode_level_8(&mut out);
                self.queues.encode_client_zones(&mut out);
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

    /// Returns a hash of all that clients can define. Returns `None` if there are MQTT sessions or retained messages, which it omits.
    #[must_use]
    pub fn definitions_digest(&self) -> Option<u64> {
        let (mut out, mut digest) = (Vec::new(), Digest::default());
        for vhost in self.vhosts.all() {
            vhost.encode(&mut out);
            vhost.encode_bindings(&mut out);
        }
        self.users.users().for_each(|user| user.put(&mut out));
        self.queues.all().for_each(|queue| queue.put(&mut out));
        self.parameters.put(&mut out);
        self.users.encode_keys(&mut out);
        self.queues.encode_settings(&mut out);
        self.queues.encode_pauses(&mut out);
        digest.bytes(&out);
        (self.listed_queue_count() == self.queues.count()).then(|| digest.value())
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
        let users: Vec<User> = match has_settings {
            true => Stored::get(reader)?,
            false => List::<WithoutSettings>::get(reader)?,
        };
        topology.users = users.into_iter().collect();
        for _ in 0..reader.varint()? {
            let queue = get_queue(reader, &topology)?;
            topology.insert_queue(queue);
        }
        for vhost in topology.vhosts.all_mut() {
            vhost.decode_bindings(reader, &topology.queues)?;
        }
        if has_settings {
            topology.parameters = Stored::get(reader)?;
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
            topology.scheduling = Stored::get(reader)?;
            if version >= VERSION_WITH_DELETED_QUEUES {
                topology.deleted = DeletedQueues::decode(reader, &topology)?;
                topology.queues.decode_homes(reader)?;
                topology.queues.transfers.decode(reader)?;
                topology.mqtt.decode_level_7(reader)?;
            }
            if version == VERSION {
                topology.members.decode_level_8(reader)?;
                topology.queues.decode_client_zones(reader)?;
            }
            topology.mqtt.decode(reader)?;
        }
        topology.assign_missing_accounts();
        topology.match_all_policies();
        Ok(topology)
    }
}

fields!(User {
    name,
    password_hash,
    tags,
    permissions,
    hashing,
    topic_permissions,
    max_connections as Maybe<Fixed>,
    max_channels as Maybe<Fixed>,
    created_version,
});
fields!(TopicPermissions { write, read });
stored_as!(
    Permissions as [String; 3],
    |permissions| [Permission::Configure, Permission::Write, Permission::Read]
        .map(|kind| permissions.pattern(kind).to_owned()),
    |[configure, write, read]| Self::new(configure, write, read)
);

// The other fields are in later sections, or are derived.
fields!(QueueRecord {
    id,
    vhost,
    name,
    durable,
    exclusive as QueueField,
    auto_delete,
    kind,
    arguments as QueueField,
    parts,
    node,
    incarnation,
    dead_letter,
} + { home, has_failed_over, keys, effective, settings, pause, client_zone });
fields!(DeadLetterTarget {
    exchange,
    routing_key
});

/// The fields of a queue's record that have an encoding of their own.
struct QueueField;

/// The number follows even if the queue has no owner.
impl Format<Option<SessionId>> for QueueField {
    fn put(owner: &Option<SessionId>, out: &mut Vec<u8>) {
        (owner.is_some(), owner.unwrap_or_default()).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Option<SessionId>, CodecError> {
        let (is_exclusive, owner): (bool, _) = Stored::get(from)?;
        Ok(is_exclusive.then_some(owner))
    }
}

impl Format<Arc<FieldTable>> for QueueField {
    fn put(arguments: &Arc<FieldTable>, out: &mut Vec<u8>) {
        Table::put(arguments, out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Arc<FieldTable>, CodecError> {
        Table::get(from).map(Arc::new)
    }
}

impl Stored for QueueKind {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_blob(self.name().as_bytes());
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Self::from_name(from.blob()?).ok_or(CodecError::Inconsistent)
    }
}

/// Reads a queue's record, and checks it against the part of the topology that has been read.
pub(super) fn get_queue(
    reader: &mut Reader<'_>,
    topology: &Topology,
) -> Result<QueueRecord, CodecError> {
    let queue = QueueRecord::get(reader)?;
    match (topology.vhosts.get(&queue.vhost), queue.parts.first()) {
        (Some(vhost), Some(part)) if queue.id < topology.queues.next_id() => Ok(QueueRecord {
            vhost: vhost.name().clone(),
            home: part.set,
            ..queue
        }),
        _ => Err(CodecError::Inconsistent),
    }
}
