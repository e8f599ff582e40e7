//! The index of a shard's retained messages, in the order of their topics. The messages stay in the store.

use std::sync::Arc;

use super::DEADLINES_MAX;
use crate::Meta;
use crate::set::index::{Keyed, LiveMap, PackedMap};
use crate::set::model::LateReason;
use crate::set::model::{MqttRetain, Reply, RetainedWriter};
use leveret_base::{Position, Timestamp, fields};

/// A topic that has a retained message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedTopic {
    /// The MQTT topic.
    pub topic: Arc<str>,
    /// The message.
    pub position: Position,
    /// The size of its payload.
    pub body_bytes: u32,
    /// The size of its encoded properties.
    pub properties_bytes: u32,
    /// The QoS with which it was published.
    pub qos: u8,
    /// The end of its Message Expiry Interval.
    pub expires_at: Option<Timestamp>,
    /// A number that changes whenever a client replaces the message. A topic without a message has version 0.
    pub version: u64,
}

impl RetainedTopic {
    /// Returns the size that counts towards the limit.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.topic.len() as u64 + u64::from(self.properties_bytes) + u64::from(self.body_bytes)
    }
}

impl Keyed for RetainedTopic {
    type Key = Arc<str>;
    fn key(&self) -> Arc<str> {
        Arc::clone(&self.topic)
    }
}

impl Keyed for (Timestamp, Arc<str>) {
    type Key = Self;
    fn key(&self) -> Self {
        self.clone()
    }
}

/// Some of the topics that match a filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetainedTopics {
    /// The topics, in order.
    pub found: Vec<RetainedTopic>,
    /// The text from which the search continues, unless it is complete.
    pub next: Option<String>,
}

#[derive(Default)]
pub(crate) struct RetainedIndex {
    topics: PackedMap<RetainedTopic>,
    expiries: PackedMap<(Timestamp, Arc<str>)>,
    bytes: u64,
    last_version: u64,
}

enum Comparison {
    Match,
    /// No later topic matches before this text.
    SkipTo(String),
    /// No later topic matches.
    End,
}

/// Compares a topic with a filter. The character `0` follows `/`, so `a0` is the first text after all topics below `a`.
fn compare(filter: &str, topic: &str) -> Comparison {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return Comparison::SkipTo("%".to_owned());
    }
    let (mut levels, mut start, mut has_wildcard) = (topic.split('/'), 0, false);
    for wanted in filter.split('/') {
        if wanted == "#" {
            return Comparison::Match;
        }
        let Some(level) = levels.next() else {
            return Comparison::SkipTo(String::new());
        };
        if wanted != "+" && wanted != level {
            let candidates = ["", "/"].map(|end| [&topic[..start], wanted, end].concat());
            match candidates
                .into_iter()
                .find(|candidate| **candidate > *topic)
            {
                Some(candidate) => return Comparison::SkipTo(candidate),
                None => break,
            }
        }
        has_wildcard |= wanted == "+";
        start += level.len() + 1;
    }
    if start > topic.len() {
        Comparison::Match
    } else if has_wildcard {
        Comparison::SkipTo([&topic[..start - 1], "0"].concat())
    } else {
        Comparison::End
    }
}

/// Returns whether a topic matches a filter. A filter that starts with a wildcard matches no topic that starts with `$`.
#[must_use]
pub fn mqtt_filter_matches(filter: &str, topic: &str) -> bool {
    matches!(compare(filter, topic), Comparison::Match)
}

impl RetainedIndex {
    /// Returns the number of messages and their size.
    pub fn totals(&self) -> [u64; 2] {
        [self.topics.len() as u64, self.bytes]
    }

    pub fn iter(&self) -> impl Iterator<Item = RetainedTopic> {
        self.topics.iter()
    }

    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.expiries.iter().next().map(|(at, _)| at)
    }

    pub fn retain(
        &mut self,
        retain: &MqttRetain,
        meta: Meta,
        live: &mut LiveMap,
    ) -> Result<(), Reply> {
        let topic = Arc::<str>::from(&*retain.topic);
        self.last_version += 1;
        let version = match retain.writer {
            RetainedWriter::Will(version)
                if version
                    == self
                        .topics
                        .find(Arc::clone(&topic))
                        .map_or(0, |old| old.version) =>
            {
                version
            }
            RetainedWriter::Will(_) => return Err(Reply::Late(LateReason::DutyIsObsolete)),
            RetainedWriter::Client | RetainedWriter::Import => self.last_version,
        };
        let old = self.remove(Arc::clone(&topic), live);
        if retain.body_bytes == 0 {
            return Ok(());
        }
        let new = RetainedTopic {
            topic,
            position: Position::new(meta.index, retain.slot),
            body_bytes: retain.body_bytes,
            properties_bytes: retain.properties_bytes,
            qos: retain.qos,
            expires_at: retain.ttl.map(|ttl| meta.now.plus(ttl)),
            version,
        };
        // Shards that grow at the same time can exceed a limit together. Their topics can still be updated.
        let has_too_many = old.is_none() && self.topics.len() as u64 >= retain.limits.messages;
        let is_too_large = old.is_none_or(|old| old.bytes() < new.bytes())
            && self.bytes + new.bytes() > retain.limits.bytes;
        if has_too_many || is_too_large {
            return Err(Reply::Full);
        }
        live.add(new.position, 1);
        self.bytes += new.bytes();
        self.expiries
            .extend(new.expires_at.map(|at| (at, new.key())));
        self.topics.insert(new);
        Ok(())
    }

    fn remove(&mut self, topic: Arc<str>, live: &mut LiveMap) -> Option<RetainedTopic> {
        let old = self.topics.remove(topic)?;
        live.remove(old.position, 1);
        self.bytes -= old.bytes();
        if let Some(at) = old.expires_at {
            self.expiries.remove((at, old.key()));
        }
        Some(old)
    }

    pub fn expire(&mut self, now: Timestamp, live: &mut LiveMap) {
        let due = self.expiries.iter().take_while(|(at, _)| *at <= now);
        for (_, topic) in due.take(DEADLINES_MAX.get()).collect::<Vec<_>>() {
            self.remove(topic, live);
        }
    }

    /// Finds up to `limit` matching topics from `first` on, and examines at most `budget`. The empty filter matches every topic.
    pub fn search(
        &self,
        filter: &str,
        first: &str,
        limit: usize,
        budget: &mut usize,
    ) -> RetainedTopics {
        let (mut result, mut skip_to) = (RetainedTopics::default(), String::new());
        let mut topics = self.topics.iter_from(first.into());
        while let Some(candidate) = topics.next() {
            if *candidate.topic < *skip_to {
                topics = self.topics.iter_from(skip_to.as_str().into());
                continue;
            }
            if *budget == 0 || result.found.len() >= limit {
                result.next = Some(candidate.topic.to_string());
                break;
            }
            *budget -= 1;
            match if filter.is_empty() {
                Comparison::Match
            } else {
                compare(filter, &candidate.topic)
            } {
                Comparison::Match => result.found.push(candidate),
                Comparison::SkipTo(text) => skip_to = text,
                Comparison::End => break,
            }
        }
        result
    }
}

fields!(RetainedTopic {
    topic,
    position,
    body_bytes,
    properties_bytes,
    qos,
    expires_at,
    version
});
fields!(RetainedTopics { found, next });
fields!(RetainedIndex {
    topics,
    expiries,
    bytes,
    last_version
});
