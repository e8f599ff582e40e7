//! Cluster feature levels.
//!
//! During a rolling upgrade, nodes of two releases form one cluster, and any node may be downgraded until the upgrade is finalised. Each
//! build supports levels up to [`ClusterLevel::NEWEST`]. A cluster runs at the lowest level of its members, and a command in each state
//! machine's log increases it.
//!
//! Invariant: a state machine rule, command or snapshot version is never used below the level that introduces it, so replicas of different
//! builds reach the same state.

/// A feature level: the set of replicated features that all nodes of a cluster support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterLevel(pub u8);

impl ClusterLevel {
    /// The level of the first release.
    pub const FIRST: Self = Self(1);
    /// Unsent messages of no-ack consumers are requeued, and only the message that a crashed consumer was processing counts as a failed
    /// delivery. Adds message retention and deduplication.
    pub const SECOND: Self = Self(2);
    /// Adds consuming retained messages, leases that outlive their connection, settlement by receipt, and message tracing.
    pub const THIRD: Self = Self(3);
    /// Adds receiving without a connection, removing selected messages from a queue, and access keys.
    pub const FOURTH: Self = Self(4);
    /// Adds ordered delivery within message groups, and leases beyond the prefetch for fast consumers.
    pub const FIFTH: Self = Self(5);
    /// Abandoned commands expire, queues move in order and can be paused, and a refused message is not remembered as a duplicate.
    /// Adds fair queuing, SMS subscriptions, federation, lease pools, a purge that removes messages in every state, and the state that
    /// MQTT, AMQP 1.0 and the stream protocol need.
    pub const SIXTH: Self = Self(6);
    /// Delayed exchanges route when the delay ends, downtime does not count as disuse, and internal queues ignore policies.
    /// A delivery without acknowledgement is made at most once. A failed node's queues and consumers are released within seconds.
    pub const SEVENTH: Self = Self(7);
    /// A broker set keeps the results for a node without a replica until that node has acknowledged them.
    /// A limited queue prefers idle consumers and exempts an operator's moves, and the deduplication plugin's argument refuses duplicates.
    pub const EIGHTH: Self = Self(8);
    /// The highest level that this build supports.
    pub const NEWEST: Self = Self::EIGHTH;
    /// Every level above the first, with a description for operators.
    pub const ALL: [(Self, &'static str); 7] = [
        (
            Self::SECOND,
            "Unsent deliveries of a lost consumer are requeued without counting as redeliveries; x-rewind and x-deduplication",
        ),
        (
            Self::THIRD,
            "Consumers with x-rewind-to, leases that outlive their connection, receipt handles, traced messages",
        ),
        (
            Self::FOURTH,
            "Receiving messages over HTTP, selecting messages anywhere in a queue, and access keys",
        ),
        (
            Self::FIFTH,
            "Message groups, and read-ahead for fast consumers",
        ),
        (
            Self::SIXTH,
            "Expiry of abandoned commands, ordered moves, paused and fair queues, full SQS purges, SMS, MQTT, and safe membership changes",
        ),
        (
            Self::SEVENTH,
            "Delayed exchanges that route late, expiry that ignores downtime, at-most-once delivery, and internal queues without policies",
        ),
        (
            Self::EIGHTH,
            "Flow control for nodes without a replica, limits that prefer idle workers and exempt moves, and nacks for duplicates",
        ),
    ];
}

impl Default for ClusterLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl std::fmt::Display for ClusterLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
