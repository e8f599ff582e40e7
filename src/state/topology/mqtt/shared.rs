//! The members of shared subscriptions. They are in the topology, because the sessions of one subscription are in different shards.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{MqttSessionKey, MqttState};
use leveret_base::QueueId;
use leveret_base::coding::{CodecError, Reader, Stored};

#[derive(Debug, Default)]
pub(crate) struct SharedSubscriptions {
    /// By session and queue: the subscription as its owner encodes it, and an unused queue ID that shows its age.
    all: BTreeMap<(MqttSessionKey, String), (Bytes, QueueId)>,
    /// The number of sessions in each subscription, by vhost and queue.
    members: BTreeMap<(String, String), u32>,
}

impl SharedSubscriptions {
    fn of<'a>(
        &'a self,
        key: &'a MqttSessionKey,
    ) -> impl Iterator<Item = (&'a String, &'a (Bytes, QueueId))> {
        self.all
            .range((key.clone(), String::new())..)
            .map_while(move |((of, queue), value)| (of == key).then_some((queue, value)))
    }

    pub fn join(
        &mut self,
        key: &MqttSessionKey,
        queue: String,
        subscription: Bytes,
        joined_at: QueueId,
    ) {
        if self
            .all
            .insert((key.clone(), queue.clone()), (subscription, joined_at))
            .is_none()
        {
            *self.members.entry((key.0.clone(), queue)).or_default() += 1;
        }
    }

    /// Returns the vhost and the queue, if this was its last member.
    pub fn leave(&mut self, key: &MqttSessionKey, queue: String) -> Option<(String, String)> {
        let (((vhost, _), queue), _) = self.all.remove_entry(&(key.clone(), queue))?;
        let (queue, members) = self.members.remove_entry(&(vhost, queue))?;
        if members == 1 {
            return Some(queue);
        }
        self.members.insert(queue, members - 1);
        None
    }

    /// Like [`Self::leave`], for all subscriptions that the session has joined before a queue ID was assigned.
    pub fn leave_all(&mut self, key: &MqttSessionKey, before: QueueId) -> Vec<(String, String)> {
        let old = self
            .of(key)
            .filter(|(_, (_, joined_at))| *joined_at < before);
        let queues: Vec<String> = old.map(|(queue, _)| queue.clone()).collect();
        queues
            .into_iter()
            .filter_map(|queue| self.leave(key, queue))
            .collect()
    }

    pub fn of_session<'a>(
        &'a self,
        key: &'a MqttSessionKey,
    ) -> impl Iterator<Item = (&'a String, &'a Bytes)> {
        self.of(key)
            .map(|(queue, (subscription, _))| (queue, subscription))
    }

    pub fn sessions(&self) -> impl Iterator<Item = &MqttSessionKey> {
        self.all.keys().map(|(key, _)| key)
    }

    pub fn remove_vhost(&mut self, name: &str) {
        self.all.retain(|((vhost, _), _), _| vhost != name);
        self.members.retain(|(vhost, _), _| vhost != name);
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        self.all.put(out);
    }

    pub fn decode(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        for ((key, queue), (subscription, joined_at)) in <Vec<_> as Stored>::get(reader)? {
            self.join(&key, queue, subscription, joined_at);
        }
        Ok(())
    }
}

impl MqttState {
    /// Returns the queues of a session's shared subscriptions, each with the subscription as its owner has encoded it.
    pub fn shared_subscriptions<'a>(
        &'a self,
        key: &'a MqttSessionKey,
    ) -> impl Iterator<Item = (&'a String, &'a Bytes)> {
        self.shared.of_session(key)
    }
}
