//! Newtypes for all IDs, so that numbers with different meanings cannot be mixed up.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

id!(
    /// Identifies a broker process and its data directory. Ranges from 1 to [`NodeId::MAX`], is assigned on joining, and is never reused.
    NodeId,
    u64
);
id!(
    /// Identifies a broker set (Raft group). 0 is the topology; [`SetId::local`] is a node's own unreplicated set.
    SetId,
    u32
);
id!(
    /// Identifies a queue. The topology assigns it and never reuses it, even after the queue is deleted.
    QueueId,
    u64
);

impl QueueId {
    /// The target of a direct reply that is published to its requester's local set. No queue has this ID.
    pub const DIRECT_REPLIES: Self = Self(u64::MAX);

    /// The IDs from this one on name the lists of [`Self::committed_for`].
    const FIRST_COMMITTED: u64 = 1 << 62;

    /// Returns the ID under which a broker set keeps the publishes of committed transactions for the set `target`. No queue has it.
    #[must_use]
    pub fn committed_for(target: SetId) -> Self {
        Self(Self::FIRST_COMMITTED + u64::from(target.0))
    }

    /// The reverse of [`Self::committed_for`]. Returns `None` for the ID of a queue.
    #[must_use]
    pub fn committed_target(self) -> Option<SetId> {
        let target = self.0.checked_sub(Self::FIRST_COMMITTED)?;
        u32::try_from(target).ok().map(SetId)
    }
}

id!(
    /// Identifies a consumer, or the holder of a channel's `basic.get` leases. Assigned by a node and unique in the cluster.
    ConsumerId,
    u64
);
id!(
    /// Identifies a client connection. Assigned by a node and unique in the cluster.
    SessionId,
    u64
);
id!(
    /// AMQP channel number, 1 to 65 535; 0 is the connection itself.
    ChannelId,
    u16
);

impl SetId {
    /// The topology's set.
    pub const TOPOLOGY: Self = Self(0);

    /// Returns the name of the broker set or the topology in findings and log messages.
    #[must_use]
    pub fn title(self) -> String {
        match self {
            Self::TOPOLOGY => "the topology".to_owned(),
            _ => format!("set {self}"),
        }
    }

    /// Returns the ID of a node's local set, which holds its exclusive and transient queues without Raft or disk.
    #[must_use]
    pub fn local(node: NodeId) -> Self {
        Self(u32::MAX - node.0.min(NodeId::MAX.0) as u32)
    }

    /// Returns the node that owns this local set, or `None` for a replicated set.
    #[must_use]
    pub fn local_node(self) -> Option<NodeId> {
        let node = NodeId(u64::from(u32::MAX - self.0));
        (node <= NodeId::MAX).then_some(node)
    }

    /// Whether this is a node's local set.
    #[must_use]
    pub fn is_local(self) -> bool {
        self.local_node().is_some()
    }
}

impl NodeId {
    /// The highest node ID, which is limited by its bits in consumer and session IDs.
    pub const MAX: Self = Self(130_000);
    /// The highest node ID that fits into ten bits. Higher ones are assigned from feature level 6 on.
    pub const NARROW_MAX: Self = Self(1023);
}

/// Identifies the ordered stream of commands from one node to one broker set. A restarted node uses a new incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PipeId {
    /// The sending node.
    pub node: NodeId,
    /// Counts the node's starts.
    pub incarnation: u64,
}

/// The location of a message: an entry index and a slot in that entry. It is the same on every replica of the broker set.
///
/// Packed as `index << 20 | slot`, so positions sort in log order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

impl Position {
    /// Maximum number of slots in one entry.
    pub const SLOTS_MAX: u32 = 1 << 20;

    /// The position of `slot` in the entry at `index`. `slot` is below [`Self::SLOTS_MAX`].
    #[must_use]
    #[inline]
    pub fn new(index: u64, slot: u32) -> Self {
        assert!(
            slot < Self::SLOTS_MAX && index < 1 << 44,
            "position out of range {index}/{slot}"
        );
        Self(index << 20 | u64::from(slot))
    }

    /// Raft log index of the entry.
    #[must_use]
    pub fn index(self) -> u64 {
        self.0 >> 20
    }

    /// Slot in the entry, from 0.
    #[must_use]
    pub fn slot(self) -> u32 {
        (self.0 & u64::from(Self::SLOTS_MAX - 1)) as u32
    }

    /// The position `count` slots further in the same entry.
    #[must_use]
    pub fn plus(self, count: u32) -> Self {
        Self(self.0 + u64::from(count))
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.index(), self.slot())
    }
}

/// Messages in consecutive slots of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionRun {
    /// The position of the first message.
    pub first: Position,
    /// The number of messages, at least 1.
    pub count: u32,
}

impl PositionRun {
    /// Returns the run of one message.
    #[must_use]
    pub fn single(first: Position) -> Self {
        Self { first, count: 1 }
    }

    /// Returns the position after the last message.
    #[must_use]
    pub fn end(self) -> Position {
        self.first.plus(self.count)
    }

    /// Returns the slots of the messages.
    #[must_use]
    pub fn slots(self) -> std::ops::Range<u32> {
        self.first.slot()..self.first.slot() + self.count
    }

    /// Returns whether every message of `other` is in this run.
    #[must_use]
    pub fn contains(self, other: Self) -> bool {
        self.first <= other.first && other.end() <= self.end()
    }
}

/// Messages that a broker set still needs, with hints for storing them in the order in which they will be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveRun {
    /// The messages.
    pub run: PositionRun,
    /// The size of each message's body.
    pub size: u32,
    /// Identifies the queues that hold the messages, and their priorities there.
    pub lane: u64,
    /// A lane's runs are delivered in the order of their ranks, and then of their positions.
    pub rank: u32,
}

/// The identity of a message at its source, which is the same in each delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceSequence {
    /// The source: a partition of a link's source queue, an MQTT session or a stream publisher.
    pub source: u128,
    /// The message's number in it.
    pub number: u64,
}

crate::fields!(SourceSequence { source, number });
