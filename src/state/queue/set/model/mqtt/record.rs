//! The stored form of a session and its will.

use bytes::Bytes;

use leveret_base::{Millis, PipeId, SessionId, Timestamp, fields};

/// The number of earlier owners whose leases a new owner ends.
const EARLIER_OWNERS_MAX: usize = 3;

/// A node between two of its failures. Its connections own sessions only for that long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnerNode {
    /// The node and its incarnation.
    pub pipe: PipeId,
    /// The number of times that the cluster had declared this incarnation failed.
    pub closings: u64,
}

/// A will or a retained message, in the stored form of every message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MqttMessage {
    /// The MQTT topic.
    pub topic: String,
    /// The encoded properties.
    pub properties: Bytes,
    /// The payload.
    pub body: Bytes,
    /// The Message Expiry Interval.
    pub ttl: Option<Millis>,
}

/// The message that is published when a connection ends without a DISCONNECT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttWill {
    /// The message.
    pub message: MqttMessage,
    /// Its exchange.
    pub exchange: String,
    /// Its routing key.
    pub routing_key: String,
    /// Whether it is also retained.
    pub retain: bool,
    /// The Will Delay Interval.
    pub delay: Millis,
}

/// The state of one client ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MqttSessionRecord {
    /// The connection that uses the session, and its node.
    pub owner: Option<(SessionId, OwnerNode)>,
    /// Recent owners, which may still hold leases on the session's messages.
    pub earlier_owners: Vec<SessionId>,
    /// Whether the owner continued an existing session.
    pub is_resumed: bool,
    /// How long the session outlives its connection. `None` is for ever.
    pub expiry: Option<Millis>,
    /// The time at which the last owner left.
    pub offline_since: Timestamp,
    /// The will that is neither due nor discarded.
    pub will: Option<Box<MqttWill>>,
    /// The packet identifiers in flight at QoS 2, as the owner encodes them.
    pub flows: Bytes,
    /// The number of queues that it had when its last owner left (from feature level 7 on).
    pub queues: u32,
}

impl MqttSessionRecord {
    /// Takes the session from its owner, and returns that owner.
    pub fn release(&mut self, now: Timestamp) -> Option<SessionId> {
        let (owner, _) = self.owner.take()?;
        self.offline_since = now;
        self.earlier_owners.truncate(EARLIER_OWNERS_MAX - 1);
        self.earlier_owners.insert(0, owner);
        Some(owner)
    }

    /// Returns whether this connection owns the session.
    #[must_use]
    pub fn is_owned_by(&self, session: SessionId) -> bool {
        self.owner.is_some_and(|(owner, _)| owner == session)
    }

    /// Returns the time at which a session without an owner ends, if it ever does.
    #[must_use]
    pub fn ends_at(&self) -> Option<Timestamp> {
        self.expiry.map(|expiry| self.offline_since.plus(expiry))
    }

    /// Returns the next time at which the will is due or the session ends.
    #[must_use]
    pub fn deadline(&self) -> Option<Timestamp> {
        let will = self
            .will
            .as_ref()
            .map(|will| self.offline_since.plus(will.delay));
        will.into_iter()
            .chain(self.ends_at())
            .min()
            .filter(|_| self.owner.is_none())
    }
}

fields!(OwnerNode { pipe, closings });
fields!(MqttMessage {
    topic,
    properties,
    body,
    ttl
});
fields!(MqttWill {
    message,
    exchange,
    routing_key,
    retain,
    delay
});
fields!(MqttSessionRecord {
    owner,
    earlier_owners,
    is_resumed,
    expiry,
    offline_since,
    will,
    flows,
    queues
});
