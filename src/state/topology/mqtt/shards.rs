//! The internal queues that hold a vhost's MQTT sessions and retained messages (feature level 7).
//!
//! Their vhost does not list their names, so no client can address them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{MqttCommand, MqttSessionKey, MqttState, mqtt_client_id_argument, mqtt_queue_names};
use crate::{DeclareQueue, QueueRecord, Removed, Topology, TopologyReply, precondition};
use leveret_amqp::value::{long_string, table};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::fields;
use leveret_base::{BrokerError, Digest, Feature, NodeId, QueueId, SessionId, SetId};

pub(crate) const SHARD_PREFIX: &str = "amq.mqtt.";

/// The shards of one vhost. Their queue IDs are consecutive, and their number never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MqttShards {
    /// The first shard.
    pub first: QueueId,
    count: u64,
    /// Whether clients may use them.
    pub is_open: bool,
}

impl MqttShards {
    /// Returns the shard of a client ID or a topic. The hash is part of the stored format.
    #[must_use]
    pub fn of(self, name: &str) -> QueueId {
        let mut digest = Digest::default();
        digest.bytes(name.as_bytes());
        QueueId(
            self.first.0 + (digest.value().wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) % self.count,
        )
    }

    /// Returns all shards.
    pub fn all(self) -> impl Iterator<Item = QueueId> {
        (self.first.0..self.first.0 + self.count).map(QueueId)
    }
}

impl QueueRecord {
    /// Returns whether the queue is a shard of MQTT's state.
    #[must_use]
    pub fn is_mqtt_shard(&self) -> bool {
        self.name.starts_with(SHARD_PREFIX)
    }
}

impl MqttState {
    /// Returns a vhost's shards, if it has any.
    #[must_use]
    pub fn shards(&self, vhost: &str) -> Option<MqttShards> {
        self.shards.get(vhost).copied()
    }

    /// Returns the shards of all vhosts.
    pub fn all_shards(&self) -> impl Iterator<Item = MqttShards> {
        self.shards.values().copied()
    }

    /// Returns the vhosts whose shards are needed and are not open yet.
    #[must_use]
    pub fn vhosts_to_open(&self) -> BTreeSet<&str> {
        let created = self
            .shards
            .iter()
            .filter_map(|(vhost, shards)| (!shards.is_open).then_some(vhost));
        created
            .chain(self.legacy.vhosts())
            .map(String::as_str)
            .collect()
    }

    pub(crate) fn encode_level_7(&self, out: &mut Vec<u8>) {
        self.shards.put(out);
        self.shared.encode(out);
    }

    pub(crate) fn decode_level_7(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        self.shards = Stored::get(reader)?;
        if self.shards.values().any(|shards| shards.count == 0) {
            return Err(CodecError::Inconsistent);
        }
        self.shared.decode(reader)
    }
}

impl Topology {
    /// Returns the queues that users see, which are all but MQTT's shards.
    pub fn listed_queues(&self) -> impl Iterator<Item = &QueueRecord> {
        self.queues().filter(|queue| !queue.is_mqtt_shard())
    }

    /// Returns the number of [`Self::listed_queues`].
    #[must_use]
    pub fn listed_queue_count(&self) -> u64 {
        self.queues
            .count()
            .saturating_sub(self.mqtt.all_shards().map(|shards| shards.count).sum())
    }

    /// Like [`Self::queue`], for an operator's command on placement, which also applies to MQTT's shards.
    #[must_use]
    pub fn queue_or_shard(&self, vhost: &str, name: &str) -> Option<&QueueRecord> {
        let shard = || {
            self.mqtt
                .shards(vhost)?
                .all()
                .filter_map(|id| self.queue_by_id(id))
                .find(|shard| shard.name == name)
        };
        self.queue(vhost, name).or_else(shard)
    }

    /// Returns whether a client ID has queues or shared subscriptions.
    #[must_use]
    pub fn has_mqtt_definitions(&self, key: &MqttSessionKey) -> bool {
        mqtt_queue_names(&key.1)
            .iter()
            .any(|name| self.queue(&key.0, name).is_some())
            || self.mqtt.shared_subscriptions(key).next().is_some()
    }

    /// Returns a shard's client IDs with definitions that only the end of their session removes. O(queues).
    #[must_use]
    pub fn mqtt_client_ids(&self, shard: QueueId) -> BTreeSet<String> {
        let queues = self
            .queues()
            .filter(|queue| !queue.arguments.contains_key("x-expires"));
        let own = queues.filter_map(|queue| Some((&*queue.vhost, super::client_id_of(queue)?)));
        let shared = self
            .mqtt
            .shared
            .sessions()
            .map(|(vhost, client_id)| (vhost.as_str(), client_id.as_str()));
        own.chain(shared)
            .filter(|(vhost, client_id)| {
                self.mqtt
                    .shards(vhost)
                    .is_some_and(|shards| shards.of(client_id) == shard)
            })
            .map(|(_, client_id)| client_id.to_owned())
            .collect()
    }

    pub(crate) fn change_mqtt(
        &mut self,
        command: MqttCommand,
    ) -> Result<TopologyReply, BrokerError> {
        let ended = if self.has(Feature::MqttShards) {
            self.change_mqtt_definitions(command)?
        } else if self.has(Feature::Mqtt) {
            self.mqtt
                .legacy
                .change(command, &self.vhosts, &mut self.mqtt.shared, self.now)?
        } else {
            return Err(precondition("MQTT needs feature level 6".to_owned()));
        };
        let mut removed = Removed::default();
        for (vhost, name) in ended {
            if let Some(id) = self.queue(&vhost, &name).map(|record| record.id) {
                self.remove_queue(id, &mut removed);
            }
        }
        Ok(TopologyReply::Removed(removed))
    }

    /// Returns the vhosts and names of the queues that are no longer needed.
    fn change_mqtt_definitions(
        &mut self,
        command: MqttCommand,
    ) -> Result<Vec<(String, String)>, BrokerError> {
        let mut ended = Vec::new();
        match command {
            MqttCommand::CreateShards(vhost, sets) => self.create_shards(vhost, &sets)?,
            MqttCommand::OpenShards(vhost, first) => {
                if let Some(shards) = self
                    .mqtt
                    .shards
                    .get_mut(&vhost)
                    .filter(|shards| shards.first == first)
                {
                    shards.is_open = true;
                    let sessions = self.mqtt.legacy.sessions_of(&vhost);
                    for key in
                        Vec::from_iter(sessions.map(|(id, _)| (vhost.clone(), id.to_owned())))
                    {
                        self.add_client_id(&key);
                    }
                    self.mqtt.legacy.remove_vhost(&vhost);
                }
            }
            MqttCommand::Share(key, queue, Some(subscription)) => {
                self.vhosts.require(&key.0)?;
                self.mqtt
                    .shared
                    .join(&key, queue, subscription, self.queues.allocate_id());
            }
            MqttCommand::Share(key, queue, None) => {
                ended.extend(self.mqtt.shared.leave(&key, queue))
            }
            MqttCommand::AddClientId(key) => self.add_client_id(&key),
            MqttCommand::EndSession(key, before) => {
                ended = self.mqtt.shared.leave_all(&key, before);
                let own = mqtt_queue_names(&key.1).into_iter().filter(|name| {
                    self.queue(&key.0, name)
                        .is_some_and(|queue| queue.id < before)
                });
                ended.extend(own.map(|name| (key.0.clone(), name)));
            }
            MqttCommand::Session(..)
            | MqttCommand::Retain(..)
            | MqttCommand::Expire
            | MqttCommand::WillsPublished(_) => {
                return Err(precondition(
                    "the state of MQTT has moved to the broker sets".to_owned(),
                ));
            }
        }
        self.version.bump();
        Ok(ended)
    }

    /// Returns the queues of a session that need [`MqttCommand::AddClientId`].
    #[must_use]
    pub fn queues_without_client_id(&self, (vhost, client_id): &MqttSessionKey) -> Vec<QueueId> {
        let queues = mqtt_queue_names(client_id)
            .into_iter()
            .filter_map(|name| self.queue(vhost, &name));
        queues
            .filter(|queue| super::client_id_of(queue).is_none())
            .map(|queue| queue.id)
            .collect()
    }

    fn add_client_id(&mut self, key: &MqttSessionKey) {
        let Some((name, value)) = mqtt_client_id_argument(&key.1) else {
            return;
        };
        for id in self.queues_without_client_id(key) {
            self.queues.change(id, |queue| {
                Arc::make_mut(&mut queue.arguments).insert(name.into(), value.clone());
            });
        }
    }

    /// Removes a vhost's other shards, after its deletion has removed one. If that deletion was interrupted, the vhost gets new ones.
    pub(crate) fn remove_shards(&mut self, vhost: &str, removed: &mut Removed) {
        for shard in self
            .mqtt
            .shards
            .remove(vhost)
            .into_iter()
            .flat_map(MqttShards::all)
        {
            self.remove_queue(shard, removed);
        }
    }

    fn create_shards(&mut self, vhost: String, sets: &[SetId]) -> Result<(), BrokerError> {
        if self.mqtt.shards.contains_key(&vhost) || sets.is_empty() {
            return Ok(());
        }
        let first = self.queues.next_id();
        for (number, set) in sets.iter().enumerate() {
            // Only a missing vhost makes this fail, and so before the first shard.
            self.declare_queue(
                self.now,
                DeclareQueue {
                    vhost: vhost.clone(),
                    name: format!("{SHARD_PREFIX}{number}"),
                    relaxed: false,
                    is_client_local: false,
                    server_named: true,
                    durable: true,
                    exclusive: false,
                    auto_delete: false,
                    arguments: table([("x-queue-type", long_string("classic"))]),
                    session: SessionId(0),
                    node: NodeId(0),
                    incarnation: 0,
                    sets: vec![*set],
                    user: String::new(),
                },
            )?;
        }
        self.mqtt.shards.insert(
            vhost,
            MqttShards {
                first,
                count: sets.len() as u64,
                is_open: false,
            },
        );
        Ok(())
    }
}

fields!(MqttShards {
    first,
    count,
    is_open
});
