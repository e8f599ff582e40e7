//! The retained messages of each vhost, in the order of their topics.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use leveret_base::{BrokerError, ErrorCode, Timestamp};
use leveret_queue::set::mqtt::{MqttMessage, RetainedLimits};

#[derive(Debug, Default)]
struct VhostRetained {
    /// Each message has the time of its expiry.
    topics: BTreeMap<String, (MqttMessage, Option<Timestamp>)>,
    bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct RetainedMessages {
    vhosts: BTreeMap<String, VhostRetained>,
    expiries: BTreeSet<(Timestamp, String, String)>,
}

fn size(message: &MqttMessage) -> u64 {
    (message.topic.len() + message.properties.len() + message.body.len()) as u64
}

impl RetainedMessages {
    pub fn totals(&self) -> [u64; 2] {
        self.vhosts
            .values()
            .fold([0, 0], |[messages, bytes], vhost| {
                [messages + vhost.topics.len() as u64, bytes + vhost.bytes]
            })
    }

    pub fn all(&self) -> impl Iterator<Item = (&str, &MqttMessage, Option<Timestamp>)> {
        self.vhosts.iter().flat_map(|(name, vhost)| {
            vhost
                .topics
                .values()
                .map(move |(message, end)| (name.as_str(), message, *end))
        })
    }

    pub fn from<'a>(
        &'a self,
        vhost: &str,
        first: &str,
    ) -> impl Iterator<Item = (&'a MqttMessage, Option<Timestamp>)> + use<'a> {
        let range = self.vhosts.get(vhost).map(|vhost| {
            vhost
                .topics
                .range::<str, _>((Bound::Included(first), Bound::Unbounded))
        });
        range
            .into_iter()
            .flatten()
            .map(|(_, (message, end))| (message, *end))
    }

    pub fn vhosts(&self) -> impl Iterator<Item = &String> {
        self.vhosts.keys()
    }

    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(at, ..)| *at)
    }

    pub fn put(
        &mut self,
        vhost: String,
        message: MqttMessage,
        limits: RetainedLimits,
        now: Timestamp,
    ) -> Result<(), BrokerError> {
        self.remove(&vhost, &message.topic);
        if message.body.is_empty() {
            return Ok(());
        }
        let (messages, bytes) = self
            .vhosts
            .get(&vhost)
            .map_or((0, 0), |stored| (stored.topics.len() as u64, stored.bytes));
        if messages >= limits.messages || bytes + size(&message) > limits.bytes {
            let text =
                format!("vhost '{vhost}' already retains {messages} messages with {bytes} bytes");
            return Err(BrokerError::new(ErrorCode::ResourceError, text));
        }
        let expires_at = message
            .ttl
            .map(|ttl| Timestamp(now.0.saturating_add(ttl.0)));
        self.insert(vhost, message, expires_at);
        Ok(())
    }

    pub fn insert(&mut self, vhost: String, message: MqttMessage, expires_at: Option<Timestamp>) {
        self.expiries
            .extend(expires_at.map(|at| (at, vhost.clone(), message.topic.clone())));
        let stored = self.vhosts.entry(vhost).or_default();
        stored.bytes += size(&message);
        stored
            .topics
            .insert(message.topic.clone(), (message, expires_at));
    }

    fn remove(&mut self, vhost: &str, topic: &str) {
        if let Some(stored) = self.vhosts.get_mut(vhost)
            && let Some((message, expires_at)) = stored.topics.remove(topic)
        {
            stored.bytes -= size(&message);
            if let Some(at) = expires_at {
                self.expiries.remove(&(at, vhost.to_owned(), message.topic));
            }
        }
    }

    pub fn expire(&mut self, now: Timestamp, count_max: usize) {
        for (_, vhost, topic) in self
            .expiries
            .iter()
            .take_while(|(at, ..)| *at <= now)
            .take(count_max)
            .cloned()
            .collect::<Vec<_>>()
        {
            self.remove(&vhost, &topic);
        }
    }

    pub fn remove_vhost(&mut self, name: &str) {
        self.vhosts.remove(name);
        self.expiries.retain(|(_, vhost, _)| vhost != name);
    }
}
